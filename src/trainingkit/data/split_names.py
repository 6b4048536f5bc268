"""Recognize the training and validation splits by names such as training_set, dev or test_sft."""

from __future__ import annotations

import re
from collections.abc import Iterable

TRAIN = ("train", "training")
HELD_OUT = (
    ("validation", "valid", "val"),
    ("dev", "devel", "development"),
    ("eval", "evaluation"),
    ("test", "testing"),
)
"""Names of validation splits in order of preference. `test` is the last resort."""
_ENDINGS = re.compile(r"(sets?|data|images?|imgs?|splits?)$")


def find_splits(names: Iterable[str]) -> tuple[str | None, str | None]:
    """Return the names of the training and validation splits, with None for a split that is absent.

    If several names match a split, an exact name (`train` rather than `train_sft`) is preferred, and then the first.
    Splits with the same suffix are paired: `train_sft` selects `test_sft` rather than `test_gen`.
    """
    every = list(names)
    own = [
        (not _is_exact_name(name, TRAIN), place)
        for place, name in enumerate(every)
        if _group_index(name, (TRAIN,)) == 0
    ]
    train = every[min(own)[1]] if own else None
    held = [
        (rank, _suffix_words(name) != _suffix_words(train or ""), not _is_exact_name(name, HELD_OUT[rank]), place)
        for place, name in enumerate(every)
        if name != train and (rank := _group_index(name, HELD_OUT)) is not None
    ]
    return train, every[min(held)[-1]] if held else None


def _words(name: str) -> list[str]:
    return re.findall(r"[a-z]+", name.lower())


def _group_index(name: str, groups: tuple[tuple[str, ...], ...]) -> int | None:
    """Return the index of the group that contains the first or last word of `name`."""
    words = _words(name)
    for word in (*words[:1], *words[-1:]):
        for number, group in enumerate(groups):
            if word in group or _ENDINGS.sub("", word) in group:
                return number
    return None


def _is_exact_name(name: str, group: tuple[str, ...]) -> bool:
    return name.lower() in group


def _suffix_words(name: str) -> list[str]:
    return _words(name)[1:]
