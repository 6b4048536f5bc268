"""Registries that discover their entries, so that adding an entry takes only one decorator.

The first lookup imports the place where the entries live, which runs their `@registry.register("name")` decorators.
That place is a package with one file per entry or, for a family of small entries, a single module.
"""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Callable, Sequence
from typing import cast

from trainingkit.core.choices import match_choice, nearest
from trainingkit.core.errors import ConfigError

_USER_ENTRIES: list[str] = []


class Registry[T]:
    """Maps names to the entries of one kind.

    Args:
        kind: What error messages call an entry, for example "data source".
        package: Dotted name of the module that registers the entries, or of a package whose modules do.
    """

    def __init__(self, kind: str, package: str) -> None:
        self.kind = kind
        self.package = package
        self._entries: dict[str, T] = {}
        self._scanned = False

    def register[Entry](self, name: str) -> Callable[[Entry], Entry]:
        """Return a decorator that registers an object under the unique name `name`."""

        def decorator(entry: Entry) -> Entry:
            assert name not in self._entries, f"{self.kind} {name!r} is registered twice"
            self._entries[name] = cast(T, entry)
            defined = getattr(entry, "func", entry)  # the function inside a `functools.partial`
            if not getattr(defined, "__module__", "").startswith("trainingkit."):
                _USER_ENTRIES.append(name)
            return entry

        return decorator

    def names(self) -> list[str]:
        """Return all registered names, sorted."""
        self._import_entries()
        return sorted(self._entries)

    def get(self, name: str, *, field: str | None = None) -> T:
        """Return the entry called `name`, ignoring case.

        Raises:
            ConfigError: If there is no such entry. The message lists the valid names and suggests the closest.
        """
        known = self.find(name)
        if known is None:
            raise unknown_name_error(self.kind, name, sorted(self._entries), field)
        return self._entries[known]

    def find(self, name: str) -> str | None:
        """Return the registered spelling of `name`, or None if no entry matches."""
        self._import_entries()
        return name if name in self._entries else match_choice(name, self._entries)

    def _import_entries(self) -> None:
        if self._scanned:
            return
        folders = getattr(importlib.import_module(self.package), "__path__", [])  # a plain module has none
        for module in pkgutil.iter_modules(folders, prefix=f"{self.package}."):
            importlib.import_module(module.name)
        self._scanned = True


def has_user_entries() -> bool:
    """Return whether this program has registered entries of its own, which a new process would not know."""
    return bool(_USER_ENTRIES)


def unknown_name_error(kind: str, name: str, valid: Sequence[str], field: str | None) -> ConfigError:
    """Build the error that lists the valid names of one kind and suggests the closest."""
    close = nearest(name, valid)
    return ConfigError(
        f"There is no {kind} called {name!r}.",
        field=field,
        found=repr(name),
        expected="one of " + ", ".join(valid),
        next_step=f"Did you mean {close!r}?" if close else "Choose one of these.",
    )
