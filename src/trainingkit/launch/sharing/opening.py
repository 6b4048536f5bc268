"""In a worker, have the launcher fetch a file before Python opens its placeholder."""

from __future__ import annotations

import contextlib
import inspect
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import TypeAdapter

from trainingkit.cluster.network import Address
from trainingkit.launch.sharing.commands import CommandEffects
from trainingkit.launch.sharing.connection import Connection
from trainingkit.launch.sharing.same_program import MARKERS_VARIABLE

EXCHANGE_VARIABLE = "TRAININGKIT_FILE_EXCHANGE"
"""Holds the `ExchangeOffer` of a worker's own launcher, and that of the first host."""
_FILE_EVENTS = frozenset(("open", "os.link", "os.truncate", "os.utime", "os.chmod", "shutil.copyfile"))
_EVENTS = _FILE_EVENTS | {"os.rename", "os.remove", "os.system", "subprocess.Popen"}


class ExchangeOffer(NamedTuple):
    """The address of a launcher's `FileExchange`, and its absolute shared paths by name."""

    address: Address
    roots: dict[str, str]


def read_offers() -> tuple[ExchangeOffer, ExchangeOffer]:
    """Return the value of `EXCHANGE_VARIABLE`."""
    return TypeAdapter(tuple[ExchangeOffer, ExchangeOffer]).validate_json(os.environ[EXCHANGE_VARIABLE])


def marker_name(path: Any) -> str:
    """Return a name that identifies the file to which a path leads, or "" if there is none."""
    try:
        status = os.stat(path)  # noqa: PTH116  This runs whenever the script opens a file.
    except (OSError, ValueError):
        return ""
    return f"remote-{status.st_dev}-{status.st_ino}"


class FileOpener:
    """Asks the launcher about placeholders. Any other file costs two system calls."""

    def __init__(self) -> None:
        own, _ = read_offers()
        self._address = own.address
        self._markers = os.environ[MARKERS_VARIABLE]

    def install(self) -> None:
        """Intercept Python's file operations in this process and its forks."""
        audit = self._audit

        def hook(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _EVENTS:
                audit(event, arguments)
            elif event == "shutil.copytree":
                frame = inspect.currentframe()
                if frame and frame.f_back and frame.f_back.f_locals.get("symlinks"):  # Otherwise it opens the files.
                    self._prepare_tree(f"{os.fsdecode(arguments[0])}/")

        sys.addaudithook(hook)

    def prepare(self, path: object, *, overwrites: bool = False) -> None:
        """Make sure that a path is no placeholder. Values other than paths are ignored."""
        if not isinstance(path, str | bytes | os.PathLike):
            return
        if self._is_placeholder(path):
            self._ask("overwrite" if overwrites else "read", path)

    def resolve(self, realpath: Callable[..., Any], filename: Any, **options: Any) -> Any:
        """Call `realpath`, but do not follow a placeholder's link out of the shared paths."""
        resolved = realpath(filename, **options)
        if not (isinstance(resolved, str) and resolved.startswith(f"{self._markers}/placeholder-")):
            return resolved
        path = Path(filename)
        with contextlib.suppress(OSError):  # Another rank may have just fetched it.
            while (target := path.readlink()).name != Path(resolved).name:
                path = path.parent / target
        return str(Path(realpath(path.parent), path.name))

    def _is_placeholder(self, path: Any) -> bool:
        marker = marker_name(path)
        return bool(marker) and os.access(f"{self._markers}/{marker}", os.F_OK)

    def _prepare_tree(self, path: Any) -> None:
        if os.path.isdir(path) and not os.path.islink(path):  # noqa: PTH112, PTH114  It may be bytes.
            self._ask("read", path)
        else:
            self.prepare(path)

    def _ask(self, kind: str, path: Any) -> None:
        with contextlib.closing(Connection.to(self._address)) as launcher:
            launcher.request(kind, str(Path(os.fsdecode(path)).absolute()))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _FILE_EVENTS:
            self.prepare(arguments[0], overwrites=event == "open" and bool(arguments[2] & os.O_TRUNC))
        elif event == "os.rename":
            self._prepare_tree(arguments[0])
        elif event == "os.remove":
            self._announce_removal(*arguments)
        elif event == "os.system":
            self._prepare_command(["sh", "-c", arguments[0]], None)
        else:
            self._prepare_command(arguments[1], arguments[2])

    def _announce_removal(self, name: Any, descriptor: int) -> None:
        path = Path(f"/proc/self/fd/{descriptor}" if descriptor >= 0 else "", os.fsdecode(name))
        if self._is_placeholder(path):
            self._ask("delete", path.parent.resolve() / path.name)

    def _prepare_command(self, words: list[Any], folder: Any) -> None:
        effects = CommandEffects(list(map(os.fsdecode, words)), Path(os.fsdecode(folder or "")))
        # The script may still start programs after its launcher has ended, which removes the placeholders.
        with contextlib.suppress(ConnectionRefusedError):
            for path in effects.read:
                self._prepare_tree(f"{path}/" if path.is_dir() else path)
        with contextlib.suppress(OSError):
            for path in effects.deleted:
                if path.is_dir() or self._is_placeholder(path):
                    self._ask("delete", path)
            if effects.may_copy_others:
                self._ask("spawn", "")
