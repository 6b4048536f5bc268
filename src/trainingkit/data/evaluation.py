"""Evaluation batches: a fixed, evenly spaced subset of a source, divided among the ranks."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from trainingkit.data.batch import Batch, gather
from trainingkit.data.contract import Source


def eval_batches(
    source: Source, batch_size: int, rank: int = 0, world_size: int = 1, limit: int | None = None
) -> Iterator[Batch]:
    """Yield this rank's batches without shuffling. The last one may be smaller, and a rank may get none.

    Args:
        limit: The total number of samples over all ranks, or None for all. The subset is the same for any world size.
    """
    own = select_indices(len(source), limit)[rank::world_size]
    for start in range(0, len(own), batch_size):
        yield gather(source, own[start : start + batch_size])


def select_indices(n: int, limit: int | None) -> np.ndarray:
    """Return min(n, limit) evenly spaced, increasing int64 indices."""
    count = n if limit is None else min(n, limit)
    return np.arange(count, dtype=np.int64) * n // max(count, 1)
