"""Convert values such as `steps = "1k"` or `grace_s = "2 min"` to the type of their setting.

Ambiguous values are left unchanged, so that validation rejects them.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Callable
from datetime import date, datetime
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from trainingkit.core import units
from trainingkit.core.choices import match_choice, parse_bool
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path

_BY_SUFFIX: dict[str, tuple[Callable[..., float], float]] = {
    "_s": (units.parse_seconds, 1.0),
    "_ms": (units.parse_seconds, 1e-3),
    "_us": (units.parse_seconds, 1e-6),
    "_mb": (units.parse_bytes, 1e6),
    "_gb": (units.parse_bytes, 1e9),
    "_gib": (units.parse_bytes, 2**30),
    "_gbit": (units.parse_rate, 1e9),
    "_mbit": (units.parse_rate, 1e6),
}
"""The parser and unit size for settings whose name ends in a unit."""

_HOME = re.compile(r"~[\w.-]*(/|$)")
"""Matches a leading `~` or `~user`, which only paths have."""


class SpelledInt(int):
    """An integer that remembers its original `spelling`, in case the setting expects a string."""

    spelling: str

    def __new__(cls, value: int, spelling: str = "") -> SpelledInt:
        """Create the integer with its spelling."""
        self = super().__new__(cls, value)
        self.spelling = spelling or str(value)
        return self


class SpelledFloat(float):
    """A float that remembers its original `spelling`, like `SpelledInt`."""

    spelling: str

    def __new__(cls, value: float, spelling: str = "") -> SpelledFloat:
        """Create the float with its spelling."""
        self = super().__new__(cls, value)
        self.spelling = spelling or str(value)
        return self


def coerce(value: Any, wanted: Any, *, name: str) -> Any:
    """Convert `value` to the type `wanted` if that is unambiguous, and otherwise return it unchanged.

    Args:
        wanted: The type annotation of the setting.
        name: The setting's name. If it ends in a unit, as `grace_s` does, other units are converted.
    """
    kinds = get_args(wanted) if get_origin(wanted) in (Union, UnionType) else (wanted,)
    kinds = tuple(get_args(kind)[0] if get_origin(kind) is Annotated else kind for kind in kinds)
    if isinstance(value, str):
        converted = _from_text(value, kinds, name)
        is_url = "://" in value and Path in kinds  # It is refused later, with its own message.
        if str(converted).lower() != value.lower() and not _is_plain_number(value) and not is_url:
            units.report_reading(f"{name} {value!r}".strip(), converted)
        return converted
    if isinstance(value, bool):
        return _to_text(value) if str in kinds and bool not in kinds else value
    if isinstance(value, (int, float)):
        return _from_number(value, kinds)
    if isinstance(value, (date, datetime)) and str in kinds:
        return value.isoformat()
    if isinstance(value, list) and any(get_origin(kind) is tuple for kind in kinds):
        return tuple(value)  # TOML and JSON have lists only
    return value


def _is_plain_number(text: str) -> bool:
    """Return whether `text` is a standard numeric literal such as '7e9', '.001' or '0x10'."""
    return re.fullmatch(r"[+-]?(([0-9]*\.)?[0-9]+(e[+-]?[0-9]+)?|0x[0-9a-f]+)", text, re.IGNORECASE) is not None


def _from_number(value: float, kinds: tuple[Any, ...]) -> Any:
    if isinstance(value, int) and value.bit_length() > 1000:  # float() would overflow
        return math.inf
    if int in kinds and float(value).is_integer():
        return int(value)
    if bool in kinds and value in (0, 1):
        return bool(value)
    if float in kinds:
        return float(value)
    return _to_text(value) if str in kinds else value


def _to_text(value: Any) -> str:
    return getattr(value, "spelling", str(value).lower() if isinstance(value, bool) else str(value))


def _from_text(text: str, kinds: tuple[Any, ...], name: str) -> Any:
    """Convert a string to the first of `kinds` that accepts it. String settings stay strings."""
    if NoneType in kinds and text in ("None", "null"):
        return None
    if str in kinds and int in kinds and units.parse_number(text) is not None:
        return _parse_as(text, int, name) or text
    if str in kinds:
        return str(user_path(text)) if _HOME.match(text) else text
    for kind in kinds:
        converted = _parse_as(text, kind, name)
        if converted is not None:
            return converted
    return text


def _parse_as(text: str, kind: Any, name: str) -> Any:
    if get_origin(kind) is Literal:
        return match_choice(text, [choice for choice in get_args(kind) if isinstance(choice, str)])
    if kind is bool:
        return parse_bool(text)
    if kind is Path:
        return user_path(text)
    if kind in (int, float):
        number = _parse_setting_number(text, name)
        return None if number is None or (kind is int and not float(number).is_integer()) else kind(number)
    return None


def _parse_setting_number(text: str, name: str) -> float | None:
    """Parse a count, a fraction, or a quantity in the unit that ends the setting's name."""
    plain = units.parse_number(text)
    if plain is not None:
        return float(plain) if plain % 1 else int(plain)
    quantity = next((entry for end, entry in _BY_SUFFIX.items() if name.endswith(end)), None)
    for read, size in [quantity] if quantity else [(units.parse_count, 1.0), (units.parse_share, 1.0)]:
        with contextlib.suppress(ConfigError):
            return read(text, field=name) / size
    return None
