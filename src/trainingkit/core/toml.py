"""Recipes as TOML: `extends` chains, dotted overrides, and writing the resolved file."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import tomli_w

from trainingkit.core.choices import match_choice, nearest
from trainingkit.core.coerce import SpelledFloat, SpelledInt
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path
from trainingkit.core.textfile import read_text
from trainingkit.core.urls import is_url

Table = dict[str, Any]
MAX_BYTES = 16 * 10**6
MAX_DEPTH = 64
MAX_DIGITS = 100
_STRING_OR_COMMENT = re.compile(
    r'"{3}(?:[^"\\]++|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]++|\\.)*+"?'
    r"|'{3}(?:[^']++|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*+",
    re.DOTALL,
)
_DEEP_KEY = re.compile(rf"(?:\.[\w \t-]++){{{MAX_DEPTH}}}")
RECIPE_REMEDY = "See `trainingkit train --help`, which lists the bundled recipes."
EXTENDS_REMEDY = "Give the path relative to the file that contains `extends`."
ALTERNATIVES = {
    "run": {"steps", "epochs"},
    "schedule": {"warmup_steps", "warmup_share"},
    "batch": {"size", "global"},
    "data": {"path", "sources"},
}
"""Keys that express one setting in different ways, by table. Setting one discards an inherited value of the other."""


def load(
    path: Path,
    *,
    field: str = "recipe",
    remedy: str = RECIPE_REMEDY,
    named: Mapping[str, Path] | None = None,
    _seen: tuple[Path, ...] = (),
) -> Table:
    """Read a TOML file and merge it over the file that its top-level `extends` names.

    Args:
        named: Files that `extends` may refer to by name, if no file exists at that relative path.
        field: The option or argument that named the file, for messages.
        remedy: The advice to give if the file is missing.

    Raises:
        ConfigError: If a file is missing, unreadable or invalid, or `extends` forms a cycle.
    """
    path = path if is_url(path) else path.resolve()
    if len(_seen) > MAX_DEPTH:
        raise _too_deep_error("extends", str(path))
    if path in _seen:
        cycle = " -> ".join(p.name for p in (*_seen, path))
        raise ConfigError(
            "The `extends` chain of these recipes forms a cycle.",
            field="extends",
            found=cycle,
            expected="an `extends` chain without cycles",
            next_step="Remove one of these `extends` lines.",
        )
    try:
        table = read(path, field=field)
    except OSError as error:
        raise ConfigError(
            f"This file cannot be read: {error.strerror}.",
            field=field,
            found=str(path),
            expected="a TOML file",
            next_step=remedy,
        ) from error
    return extend(table, path, named=named, _seen=(*_seen, path))


def extend(
    table: Mapping[str, Any], path: Path, *, named: Mapping[str, Path] | None = None, _seen: tuple[Path, ...] = ()
) -> Table:
    """Merge `table` over the file that its `extends` names, if any.

    Args:
        path: The file that holds the table. `extends` is relative to its folder.
        named: See `load`.
    """
    own = dict(table)
    parent = own.pop("extends", None)
    if parent is None:
        return own
    if not isinstance(parent, str):
        raise ConfigError(
            "`extends` must name exactly one file.",
            field="extends",
            found=repr(parent),
            expected="a file name",
            next_step='Write it as text: extends = "other.toml".',
        )
    base = _resolve_extends(path, parent, named or {})
    return overlay(load(base, field="extends", remedy=EXTENDS_REMEDY, named=named, _seen=_seen), own)


def list_extended(path: Path, named: Mapping[str, Path]) -> list[Path]:
    """Return a file that `load` accepts, followed by the files that it extends."""
    path = path.resolve()
    parent = read(path).get("extends")
    return [path] if parent is None else [path, *list_extended(_resolve_extends(path, parent, named), named)]


def _resolve_extends(path: Path, name: str, named: Mapping[str, Path]) -> Path:
    """Resolve `extends` to a file next to `path` or to one of `named`."""
    if is_url(name):
        return Path(name)
    beside = path.parent / user_path(name)
    if is_url(beside) and name not in named:
        return Path(os.path.normpath(beside))
    if os.path.isfile(beside) or not named:  # noqa: PTH113 - Path.is_file raises for an overlong name
        return beside
    if name in named:
        return named[name]
    close = nearest(name, named)
    raise ConfigError(
        f"There is no recipe {name!r} that {path.name} could extend.",
        field="extends",
        found=str(beside),
        expected=f"a path relative to {path.name}, or one of: {', '.join(sorted(named))}",
        next_step=f'Did you mean extends = "{close}"?' if close else "Choose one of these, or correct the path.",
    )


def read(path: Path, *, field: str = "recipe") -> Table:
    """Read one TOML file in any common encoding, without resolving `extends`.

    Raises:
        OSError: If the file cannot be read.
        ConfigError: If it is not valid TOML, or exceeds `MAX_BYTES`, `MAX_DEPTH` or `MAX_DIGITS`.
    """
    from trainingkit.core.url_files import cached_copy  # `--help` does not need it.

    file = cached_copy(path, field=field) if is_url(path) else path
    text = read_text(file, field=field, max_bytes=MAX_BYTES)
    try:
        return _parse(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(
            "This file is not valid TOML.",
            field=field,
            found=f"{path}: {error}",
            expected="TOML",
            next_step="Correct that line.",
        ) from error
    except RecursionError:
        raise _too_deep_error(field, str(path)) from None
    except ValueError:
        raise ConfigError(
            "A number in this file has too many digits.",
            field=field,
            found=str(path),
            expected=f"integers of at most {MAX_DIGITS} digits",
            next_step="Correct the number, or put it in quotes if it is text.",
        ) from None


def _parse(text: str) -> Table:
    """Parse TOML. Raise RecursionError beyond `MAX_DEPTH` and ValueError beyond `MAX_DIGITS`."""
    # tomllib needs memory quadratic in the number of parts of a dotted key, so those are checked first.
    if _DEEP_KEY.search(_STRING_OR_COMMENT.sub("s", text)):
        raise RecursionError
    table = tomllib.loads(text)
    _check_limits(table, 0)
    return table


def _check_limits(value: Any, depth: int) -> None:
    if depth > MAX_DEPTH:
        raise RecursionError
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _check_limits(item, depth + 1)
    elif isinstance(value, int) and abs(value) >= 10**MAX_DIGITS:
        raise ValueError("too many digits")


def _too_deep_error(field: str, found: str) -> ConfigError:
    return ConfigError(
        "The settings are nested too deeply.",
        field=field,
        found=found,
        expected=f"at most {MAX_DEPTH} levels of tables, arrays, dotted keys or `extends`",
        next_step="Reduce the nesting.",
    )


def overlay(below: Mapping[str, Any], above: Mapping[str, Any]) -> Table:
    """Merge `above` into `below` recursively. A table whose `kind` changes is replaced instead of merged."""
    merged = dict(below)
    for key, value in above.items():
        old = merged.get(key)
        if isinstance(old, dict) and isinstance(value, dict) and _same_kind(old, value):
            alternatives = ALTERNATIVES.get(key, set())
            replaced = alternatives if alternatives & value.keys() else set()
            merged[key] = overlay({name: old[name] for name in old if name not in replaced}, value)
        else:
            merged[key] = value
    return merged


def _same_kind(old: Table, new: Table) -> bool:
    """Return whether the table `new` leaves the `kind` of `old` unchanged, ignoring differences in spelling."""
    before, after = old.get("kind"), new.get("kind", old.get("kind"))
    return before == after or match_choice(str(after), [str(before)]) is not None


def apply_overrides(table: Table, overrides: Iterable[str]) -> Table:
    """Apply `section.key=value` overrides. A value that is not valid TOML is taken as a string.

    The overrides are combined first, so a setting may come before the `kind` that it belongs to. For repeated keys, the
    last wins.

    Raises:
        ConfigError: If an override is malformed, or treats a plain value as a section.
    """
    changes: Table = {}
    for text in overrides:
        keys, change = _parse_override(text)
        _check_parents_are_tables(table, keys)
        for key in reversed(keys):
            change = {key: change}
        changes = _merge(changes, change)
    return overlay(table, changes)


def _parse_override(text: str) -> tuple[list[str], Any]:
    name, equals, raw = text.partition("=")
    keys = [key.strip() for key in name.split(".")]
    if len(keys) > MAX_DEPTH:
        raise _too_deep_error("--set", name)
    if not equals or not all(keys):
        raise ConfigError(
            "An override must name a setting and a value.",
            field="--set",
            found=repr(text),
            expected="section.key=value, for example optimizer.lr=0.001",
            next_step="Write both, with '=' between them.",
        )
    return keys, parse_value(raw)


def _check_parents_are_tables(table: Mapping[str, Any], keys: list[str]) -> None:
    place: Any = table
    for depth, key in enumerate(keys[:-1], start=1):
        place = place.get(key, {})
        if not isinstance(place, dict):
            raise ConfigError(
                f"{'.'.join(keys[:depth])!r} is a value, not a section with settings.",
                field=".".join(keys),
                found=repr(place),
                expected="section.key=value",
                next_step=f"Set it as a whole: --set {'.'.join(keys[:depth])}=...",
            )


def _merge(below: Table, above: Table) -> Table:
    """Merge tables recursively, with `above` taking precedence."""
    merged = dict(below)
    for key, value in above.items():
        old = merged.get(key)
        merged[key] = _merge(old, value) if isinstance(old, dict) and isinstance(value, dict) else value
    return merged


def parse_value(raw: str) -> Any:
    """Parse a TOML value, falling back to the string itself. Numbers remember their spelling for `coerce`."""
    try:
        table = _parse(f"value = {raw}")
    except ValueError, RecursionError:
        return raw
    value = table["value"] if len(table) == 1 else raw
    if type(value) is int:
        return SpelledInt(value, raw.strip())
    return SpelledFloat(value, raw.strip()) if isinstance(value, float) else value


def dump(table: Mapping[str, Any]) -> str:
    """Serialize a table. Keys set to None are omitted, because TOML has no null and None is their default."""
    return tomli_w.dumps(_without_none(table))


def _without_none(table: Mapping[str, Any]) -> Table:
    return {k: _without_none(v) if isinstance(v, Mapping) else v for k, v in table.items() if v is not None}
