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
    for candidate in valid:
        correct = _RUNS.findall(candidate.lower())
        if len(typed) == len(correct) and all(_is_typo(a, b) for a, b in zip(typed, correct, strict=True)):
            return candidate
    return None


def _is_typo(typed: str, correct: str) -> bool:
    if typed == correct:
        return True
    if correct[0].isdigit():
        return len(typed) == len(correct) >= 3 and correct[-1] == "0" and typed[:-1] == correct[:-1]
    swapped = len(correct) >= 3 and typed[0] == correct[0] and sorted(typed) == sorted(correct)
    return swapped or _collapse_repeats(typed) == _collapse_repeats(correct)


def _collapse_repeats(letters: str) -> str:
    """Replace each run of one letter with that letter, as 'llama' with 'lama'."""
    return re.sub(r"(.)\1+", r"\1", letters)
