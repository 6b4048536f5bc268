"""The text form of one part of a spec: `name`, `name(value)` or `name(value, key=value)`."""

from __future__ import annotations

import re
from typing import Any

from pydantic import BaseModel

from trainingkit.core.errors import ConfigError

_NORMALISED = re.compile(r"(.*?)[\s,+]+normalised\s*")
_PART = re.compile(r"\s*([A-Za-z][A-Za-z0-9_]*)\s*(?:\(([^()]*)\))?\s*")


def split_part(text: str, *, field: str) -> tuple[str, list[str]]:
    """Split one part of a spec into its name and raw arguments.

    Raises:
        ConfigError: If the text is malformed.
    """
    match = _PART.fullmatch(text)
    if match is None and (suffixed := _NORMALISED.fullmatch(text)):
        raise _normalised_error(text, suffixed[1], field)
    if match is None:
        raise ConfigError(
            "This part of a codec cannot be read.",
            field=field,
            found=repr(text),
            expected="name, name(value) or name(key=value), for example int4(block=64)",
            next_step="Look for a missing parenthesis or a stray character.",
        )
    inside = (match[2] or "").strip()
    return match[1], [argument.strip() for argument in inside.split(",")] if inside else []


def bind(section: type[BaseModel], arguments: list[str], *, field: str) -> dict[str, Any]:
    """Map positional and keyword arguments to setting names.

    Raises:
        ConfigError: If there are too many values, a positional value follows a keyword, or a setting is given twice.
    """
    names, values = list(section.model_fields), dict[str, Any]()
    for position, argument in enumerate(arguments):
        key, equals, raw = (text.strip() for text in argument.partition("="))
        if not equals:
            in_order = position < len(names) and names[:position] == list(values)
            if not in_order:
                raise _positional_error(argument, names, field)
            key, raw = names[position], key
        if key in values:
            raise ConfigError(
                "A setting of a codec is given twice.",
                field=f"{field}.{key}",
                found=repr(argument),
                expected="each setting once",
                next_step="Remove one of them.",
            )
        values[key] = _parse_value(raw)
    return values


def show(name: str, section: BaseModel) -> str:
    """Format a part with all settings as keywords, in a form that can be parsed again."""
    inside = ", ".join(f"{key}={value}" for key, value in section.model_dump().items())
    return f"{name}({inside})" if inside else name


def _parse_value(raw: str) -> int | float | str:
    for convert in (int, float):
        try:
            return convert(raw)
        except ValueError:
            continue
    return raw


def _normalised_error(text: str, without: str, field: str) -> ConfigError:
    """Reject the "normalised" suffix that result tables show, and point to the flag."""
    setting = field.removesuffix("codec") + "normalise" if field.endswith("codec") else "normalise"
    return ConfigError(
        "Normalization is a flag or a separate setting, not a part of the quantizer.",
        field=field,
        found=repr(text),
        expected=repr(without),
        next_step=f"Remove 'normalised' from the codec. Unless the codec starts with every(...), append '+normalise' "
        f"or set {setting} to true.",
    )


def _positional_error(argument: str, names: list[str], field: str) -> ConfigError:
    return ConfigError(
        "This part of the codec has an unexpected positional value.",
        field=field,
        found=repr(argument),
        expected="in this order, or by name: " + ", ".join(names) if names else "no settings",
        next_step="Pass it as key=value, or remove it.",
    )
