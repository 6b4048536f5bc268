"""Parse choices and booleans case-insensitively and in common spellings, and suggest corrections for typos."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable

_SYNONYMS = (
    {"bf16", "bfloat16", "bfloat"},
    {"fp16", "float16", "f16", "half"},
    {"fp32", "float32", "f32", "single", "float"},
    {"fp8", "float8"},
    {"cuda", "gpu"},
    {"off", "none", "no", "false", "disabled"},
    {"on", "yes", "true", "enabled"},
)
"""Groups of synonyms. A word matches a choice if exactly one choice is in its group."""

_YES, _NO = {"true", "yes", "on", "y", "1"}, {"false", "no", "off", "n", "0"}


def match_choice(text: str, choices: Iterable[str]) -> str | None:
    """Return the choice that matches `text`, ignoring case, '-', '_' and spaces, or None without a unique match."""
    known = list(choices)
    if text in known:
        return text
    word = _normalize(text)
    matches = [choice for choice in known if _normalize(choice) == word]
    if not matches:
        matches = [choice for group in _SYNONYMS if word in group for choice in known if _normalize(choice) in group]
    return matches[0] if len(matches) == 1 else None


def parse_bool(text: str) -> bool | None:
    """Parse 'True', 'yes', 'on', '1' and their opposites. Return None for anything else."""
    word = text.strip().lower()
    return True if word in _YES else False if word in _NO else None


def _normalize(text: str) -> str:
    return re.sub(r"[\s_-]", "", text).casefold()


def nearest(name: str, valid: Iterable[str]) -> str | None:
    """Return the valid name closest to `name`, ignoring case, or None if none is close."""
    known = {word.casefold(): word for word in valid}
    matches = difflib.get_close_matches(name[:200].casefold(), known, n=1, cutoff=0.5)
    return known[matches[0]] if matches else None
