"""Choose a validation split deterministically, by name hash or by row number."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import numpy as np

from trainingkit.data.order import SampleOrder

FILES_FOR_SPLIT = 20
"""A corpus with at least this many files is split by file. Otherwise, the end of its text is held out."""


def hold_out_by_name(names: Sequence[str], share: float) -> list[bool]:
    """Return whether each name is held out, which it is if its hash falls in the lowest `share` of the range.

    With two or more names, neither split is left empty: the name with the lowest or highest hash is moved.
    """
    hashes = [_hash_to_unit_interval(name) for name in names]
    held_out = [place < share for place in hashes]
    if len(names) > 1 and not any(held_out):
        held_out[hashes.index(min(hashes))] = True
    if len(names) > 1 and all(held_out):
        held_out[hashes.index(max(hashes))] = False
    return held_out


def rows(n: int, share: float) -> tuple[np.ndarray, np.ndarray]:
    """Return sorted (train, validation) row indices. A fixed random draw keeps sorted classes in both splits.

    Both splits get at least one row if n >= 2.
    """
    wanted = min(max(round(n * share), 1), n - 1) if n > 1 else 0
    drawn = SampleOrder(n, seed=0).indices(0, n) if n else np.zeros(0, np.int64)
    return np.sort(drawn[wanted:]), np.sort(drawn[:wanted])


def _hash_to_unit_interval(name: str) -> float:
    """Hash a name to a number in [0, 1)."""
    digest = hashlib.sha256(name.encode("utf-8", "surrogateescape")).digest()
    return (int.from_bytes(digest[:8], "big") >> 11) / (1 << 53)
