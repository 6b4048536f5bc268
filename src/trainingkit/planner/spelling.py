"""Suggest corrections for misspelled model and device names.

A different number or letter often names a different product ("bart", "bert"). So only typing slips are recognized:
swapped letters, wrongly doubled or undoubled letters, and a slip in the last digit of a round number.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

_RUNS = re.compile(r"\d+(?:\.\d+)?|[a-z]+")


def correct_spelling(name: str, valid: Iterable[str]) -> str | None:
    """Return the entry of `valid` that `name` is a misspelling of, or None."""
    typed = _RUNS.findall(name.lower())
    for one in valid:
        right = _RUNS.findall(one.lower())
        if len(typed) == len(right) and all(_is_typo(a, b) for a, b in zip(typed, right, strict=True)):
            return one
    return None


def _is_typo(typed: str, right: str) -> bool:
    if typed == right:
        return True
    if right[0].isdigit():
        return len(typed) == len(right) >= 3 and right[-1] == "0" and typed[:-1] == right[:-1]
    swapped = len(right) >= 3 and typed[0] == right[0] and sorted(typed) == sorted(right)
    return swapped or _collapse_repeats(typed) == _collapse_repeats(right)


def _collapse_repeats(letters: str) -> str:
    """Collapse repeated letters."""
    return re.sub(r"(.)\1+", r"\1", letters)
