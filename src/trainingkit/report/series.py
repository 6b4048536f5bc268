"""Downsample long series for plotting while preserving their extremes."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
MAX_POINTS = 2000


def edges(length: int, most: int) -> NDArray[np.int64]:
    """Return the [bins + 1] boundaries of at most `most` nearly equal bins over `length` rows."""
    if length == 0:
        return np.zeros(1, dtype=np.int64)
    size = -(-length // most)
    return np.append(np.arange(0, length, size, dtype=np.int64), length)


def bin_mean(values: Floats, borders: NDArray[np.int64]) -> Floats:
    """Return the mean of each bin's finite values, or NaN for a bin without any."""
    if len(borders) < 2:
        return np.zeros(0)
    finite = np.isfinite(values)
    total = np.add.reduceat(np.where(finite, values, 0.0), borders[:-1])
    count = np.add.reduceat(finite.astype(np.float64), borders[:-1])
    return np.where(count > 0, total / np.maximum(count, 1), np.nan)


def keep_extremes(values: Floats, most: int = MAX_POINTS) -> NDArray[np.int64]:
    """Return up to `most` ascending row indices: all if they fit, otherwise each bin's minimum and maximum.

    A bin without finite values keeps its first row, so that the gap stays visible.
    """
    if len(values) <= most:
        return np.arange(len(values))
    borders = edges(len(values), most // 2)
    low = np.where(np.isfinite(values), values, np.inf)
    high = np.where(np.isfinite(values), values, -np.inf)
    rows = [
        start + pick
        for start, end in pairwise(borders.tolist())
        for pick in (int(np.argmin(low[start:end])), int(np.argmax(high[start:end])))
    ]
    return np.unique(np.array(rows, dtype=np.int64))


def smooth(values: Floats, window: int) -> Floats:
    """Return the centered moving average over `window` rows, ignoring NaN. The window shrinks at the ends."""
    finite = np.isfinite(values)
    total = np.concatenate([[0.0], np.cumsum(np.where(finite, values, 0.0))])
    count = np.concatenate([[0], np.cumsum(finite)])
    rows = np.arange(len(values))
    begin = np.maximum(rows - window // 2, 0)
    end = np.minimum(rows + window // 2 + 1, len(values))
    seen = count[end] - count[begin]
    return np.where(seen > 0, (total[end] - total[begin]) / np.maximum(seen, 1), np.nan)
