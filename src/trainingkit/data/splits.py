"""Divide a dataset into a training and a validation split.

Existing splits are recognized by names such as training_set, dev or test_sft. Without a validation split, one is chosen
deterministically, by the hash of a file's name or by row number. A test split never serves for validation, because
choosing a snapshot or stopping early by it would spoil it as a test.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence

import numpy as np

from trainingkit.core.datainfo import UNUSED_TEST_SPLIT
from trainingkit.core.units import format_names
from trainingkit.data.order import SampleOrder

MIN_FILES_TO_SPLIT = 20
"""A corpus with at least this many files is split by file. Otherwise, its files are cut."""

TRAIN_NAMES = ("train", "training")
VALIDATION_NAMES = (
    ("validation", "valid", "val"),
    ("dev", "devel", "development"),
    ("eval", "evaluation"),
)
"""Names of validation splits in order of preference."""
TEST_NAMES = ("test", "testing")
_NAME_SUFFIXES = re.compile(r"(sets?|data|images?|imgs?|splits?)$")


def hold_out_by_name(names: Sequence[str], share: float) -> list[bool]:
    """Return whether each name is held out for validation: True if its hash, scaled to [0, 1), is below `share`.

    With two or more names, neither split is left empty: the name with the lowest or highest hash is moved.
    """
    hashes = [_hash_to_unit_interval(name) for name in names]
    held_out = [value < share for value in hashes]
    if len(names) > 1 and not any(held_out):
        held_out[hashes.index(min(hashes))] = True
    if len(names) > 1 and all(held_out):
        held_out[hashes.index(max(hashes))] = False
    return held_out


def split_by_name[T](items: Sequence[T], names: Sequence[str], share: float) -> tuple[list[T], list[T]]:
    """Split `items` into training and validation lists by the hashes of their `names`, preserving order."""
    pairs = list(zip(items, hold_out_by_name(names, share), strict=True))
    return [item for item, held_out in pairs if not held_out], [item for item, held_out in pairs if held_out]


def split_rows(n: int, share: float) -> tuple[np.ndarray, np.ndarray]:
    """Return sorted (train, validation) row indices, drawn with a fixed seed in case the rows are sorted by class.

    Both splits get at least one row if n >= 2.
    """
    validation_size = min(max(round(n * share), 1), n - 1) if n > 1 else 0
    shuffled = SampleOrder(n, seed=0).indices(0, n) if n else np.zeros(0, np.int64)
    return np.sort(shuffled[validation_size:]), np.sort(shuffled[:validation_size])


def _hash_to_unit_interval(name: str) -> float:
    """Hash a name to a number in [0, 1)."""
    digest = hashlib.sha256(name.encode("utf-8", "surrogateescape")).digest()
    return (int.from_bytes(digest[:8], "big") >> 11) / (1 << 53)


def find_splits(names: Iterable[str]) -> tuple[str | None, str | None]:
    """Return the names of the training and validation splits, with None for a split that is absent.

    If several names match a split, an exact name (`train` rather than `train_sft`) is preferred, and then the first.
    Splits with the same suffix are paired: `train_sft` selects `dev_sft` rather than `dev_gen`.
    """
    ordered = list(names)
    train_candidates = [
        (name.lower() not in TRAIN_NAMES, index)
        for index, name in enumerate(ordered)
        if _group_index(name, (TRAIN_NAMES,)) == 0
    ]
    train = ordered[min(train_candidates)[1]] if train_candidates else None
    validation_candidates = [
        (rank, _words(name)[1:] != _words(train or "")[1:], name.lower() not in VALIDATION_NAMES[rank], index)
        for index, name in enumerate(ordered)
        if name != train and not is_test_split(name) and (rank := _group_index(name, VALIDATION_NAMES)) is not None
    ]
    return train, ordered[min(validation_candidates)[-1]] if validation_candidates else None


def is_test_split(name: str) -> bool:
    """Return whether a name, such as `test` or `test_sft`, denotes a test split."""
    return _group_index(name, (TEST_NAMES, TRAIN_NAMES, *VALIDATION_NAMES)) == 0


def is_held_out_split(name: str) -> bool:
    """Return whether a name denotes a validation or a test split."""
    return is_test_split(name) or find_splits([name])[1] is not None


def is_split_name(name: str) -> bool:
    """Return whether a name denotes a training, validation or test split."""
    return is_test_split(name) or any(find_splits([name]))


def unused_test_notes(names: Iterable[str]) -> tuple[str, ...]:
    """Return the note about the files or folders of a test split, if there are any."""
    quoted = sorted(map(repr, names))
    if not quoted:
        return ()
    return (f"{UNUSED_TEST_SPLIT}: {format_names(quoted, 5)}. To validate on it, name it in data.validation_path.",)


def _words(name: str) -> list[str]:
    return re.findall(r"[a-z]+", name.lower())


def _group_index(name: str, groups: tuple[tuple[str, ...], ...]) -> int | None:
    """Return the index of the group of split names that matches the first or last word of `name`, or None."""
    words = _words(name)
    for word in (*words[:1], *words[-1:]):
        for number, group in enumerate(groups):
            if word in group or _NAME_SUFFIXES.sub("", word) in group:
                return number
    return None
