"""Parse and format codec strings of the form `selection|quantizer`, with an optional `|packing`.

    parse("topk(0.05)|int4")  ->  topk(density=0.05, chunk=4096)|int4(block=64)|elias_fano

Each part is `name`, `name(value)` or `name(value, key=value)`. If indices are sent and no packing is given, the
smallest packing for a full chunk is chosen. The formatted spec always names it.

A string may end with flags, as in `all|int2+normalise+embeddings`. A flag turns on the setting of the same name, so
that one string describes all of the compression.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel

from trainingkit.codec.packings import PACKINGS, Packing, smallest_packing
from trainingkit.codec.quantizers import QUANTIZERS, Quantizer
from trainingkit.codec.selections import FACTOR_QUANTIZERS, SELECTIONS, LowRank, Selection
from trainingkit.core.choices import nearest
from trainingkit.core.errors import ConfigError
from trainingkit.core.registry import Registry
from trainingkit.core.section import check

_NORMALIZED_SUFFIX = re.compile(r"(.*?)[\s,+]+normalised\s*")
_PART = re.compile(r"\s*([A-Za-z][A-Za-z0-9_]*)\s*(?:\(([^()]*)\))?\s*")

EXPECTED = "'selection|quantizer' or 'selection|quantizer|packing', for example 'all|int4(block=64)'"

FLAGS = ("embeddings", "normalise", "synchronous")
_WORD = re.compile(r"[A-Za-z_]+")


@dataclass(frozen=True)
class Spec:
    """A parsed codec. Parsing its string form gives an equal spec.

    Args:
        selection, quantiser, packing: The three parts. `packing` is None if no indices are sent.
        names: Their registered names.
    """

    selection: Selection
    quantiser: Quantizer
    packing: Packing | None
    names: tuple[str, ...]

    def __str__(self) -> str:
        parts = [self.selection, self.quantiser, *([self.packing] if self.packing else [])]
        return "|".join(format_part(name, part) for name, part in zip(self.names, parts, strict=True))


def parse(text: str | Spec, *, field: str = "codec") -> Spec:
    """Parse a codec string. A `Spec` is returned unchanged.

    Raises:
        ConfigError: If the text is malformed, a name is unknown, a setting is unknown, missing or out of range, or a
            packing is given for a selection that sends no indices. For an unknown name, the error suggests the closest
            match.
    """
    if isinstance(text, Spec):
        return text
    parts = text.split("|")
    if len(parts) not in (2, 3):
        raise ConfigError(
            "This is not a valid codec string.",
            field=field,
            found=repr(text),
            expected=EXPECTED,
            next_step="Put '|' between its parts; docs/reference/recipes.md lists them.",
        )
    selection_name, selection = _parse_part(SELECTIONS, parts[0], field)
    quantizer_name, quantizer = _parse_part(QUANTIZERS, parts[1], field)
    names = (selection_name, quantizer_name)
    if isinstance(selection, LowRank) and quantizer_name not in FACTOR_QUANTIZERS:
        raise ConfigError(
            "Low-rank factors cannot be sent in this format.",
            field=field,
            found=repr(text),
            expected=" or ".join(FACTOR_QUANTIZERS),
            next_step="Use int4, and raise the rank for more accuracy.",
        )
    if not selection.indexed and parts[2:]:
        raise ConfigError(
            f"The selection {selection_name!r} sends no indices, so there is nothing to pack.",
            field=field,
            found=repr(text),
            expected="two parts, for example 'all|int4(block=64)'",
            next_step=f"Remove '|{parts[2]}'.",
        )
    if not selection.indexed:
        return Spec(selection, quantizer, None, names)
    packing_name, packing = _parse_part(PACKINGS, parts[2] if parts[2:] else _default_packing(selection), field)
    return Spec(selection, quantizer, packing, (*names, packing_name))


def split_flags(text: str, *, field: str = "codec") -> tuple[str, frozenset[str]]:
    """Return a codec string without its flags, and the flags.

    >>> codec, flags = split_flags("all|int2+normalise")
    >>> codec, sorted(flags)
    ('all|int2', ['normalise'])

    Raises:
        ConfigError: If a flag is unknown.
    """
    parts, flags = text.split("+"), set[str]()
    while len(parts) > 1 and _WORD.fullmatch(flag := parts[-1].strip()):  # the plus in "1e+0" starts no flag
        if flag not in FLAGS:
            meant = nearest(flag, FLAGS)
            raise ConfigError(
                f"There is no codec flag called {flag[:40]!r}.",
                field=field,
                found=repr(text),
                expected=" or ".join(f"+{name}" for name in FLAGS),
                next_step=f"Did you mean '+{meant}'?" if meant else "Remove it.",
            )
        flags.add(flag)
        parts.pop()
    return "+".join(parts).strip(), frozenset(flags)


def _parse_part(registry: Registry[Any], text: str, field: str) -> tuple[str, Any]:
    name, arguments = split_part(text, field=field)
    section = registry.get(name, field=field)
    return name, check(section, bind_arguments(section, arguments, field=f"{field}.{name}"), field=f"{field}.{name}")


def _default_packing(selection: Selection) -> str:
    chunk = selection.rows(selection.granule(1))[0]
    return smallest_packing(chunk.keep, selection.index_range())


def split_part(text: str, *, field: str) -> tuple[str, list[str]]:
    """Split one part of a spec into its name and raw arguments.

    Raises:
        ConfigError: If the text is malformed.
    """
    match = _PART.fullmatch(text)
    if match is None and (suffixed := _NORMALIZED_SUFFIX.fullmatch(text)):
        raise _normalized_suffix_error(text, suffixed[1], field)
    if match is None:
        raise ConfigError(
            "A part of the codec string has invalid syntax.",
            field=field,
            found=repr(text),
            expected="name, name(value) or name(key=value), for example int4(block=64)",
            next_step="Look for a missing parenthesis or a stray character.",
        )
    inside = (match[2] or "").strip()
    return match[1], [argument.strip() for argument in inside.split(",")] if inside else []


def bind_arguments(section: type[BaseModel], arguments: list[str], *, field: str) -> dict[str, Any]:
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


def format_part(name: str, section: BaseModel) -> str:
    """Format one part of a codec string as `name(key=value, ...)`, listing all of its settings."""
    inside = ", ".join(f"{key}={value}" for key, value in section.model_dump().items())
    return f"{name}({inside})" if inside else name


def _parse_value(raw: str) -> int | float | str:
    for convert in (int, float):
        try:
            return convert(raw)
        except ValueError:
            continue
    return raw


def _normalized_suffix_error(text: str, without: str, field: str) -> ConfigError:
    """Build the error for a codec string that ends in "normalised" instead of the flag "+normalise"."""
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
