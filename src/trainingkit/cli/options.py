"""Parse option values leniently, as recipes do: `1,024`, `7B`, `~/runs`, `BF16`. Integers cannot be fractional."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal, get_origin

import cyclopts

from trainingkit.core.coerce import coerce


def convert_option(kind: Any, tokens: Sequence[cyclopts.Token]) -> Any:
    """Convert an option to `kind` with the recipe's rules, falling back to those of cyclopts. Raises ValueError."""
    if get_origin(kind) is Literal and len(tokens) == 1:
        tokens = [tokens[0].evolve(value=str(_convert(kind, tokens[0].value)))]
        return cyclopts.convert(kind, tokens)
    if kind is int and len(tokens) == 1:
        return _convert(kind, tokens[0].value)  # cyclopts would replace the error message
    return cyclopts.convert(kind, tokens, converter=_convert)


def _convert(kind: Any, text: str) -> Any:
    if kind in (int, float, Path) or get_origin(kind) is Literal:
        value = coerce(text, kind, name="")
        if value is not text or get_origin(kind) is Literal:
            return value
    if kind is int:
        try:
            return int(text, 0)  # 0xff
        except ValueError:
            raise ValueError("a whole number is expected") from None
    return cyclopts.convert(kind, [text])
