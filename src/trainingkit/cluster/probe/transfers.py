"""Measure a link's rate by timing transfers of growing size, until one is long enough to show it.

The caller supplies the transfer, because the rate that matters is that of the path which its own data will take: an
NCCL all-to-all, an exchange between pipeline stages, a joiner's download, or the store before any process group exists.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple


class Transfer(NamedTuple):
    """The last transfer of a probe. `is_long` says whether it took long enough, or the sizes ran out first."""

    n_bytes: int
    seconds: float
    is_long: bool


def time_transfers(
    time_s: Callable[[int], float], sizes: Sequence[int], *, empty_s: float, enough_s: float, trials: int = 1
) -> Transfer:
    """Time transfers until one takes `enough_s` longer than an empty one, and return the last.

    Args:
        time_s: Transfers a number of bytes, and returns the seconds. Ranks that transfer together must get equal times.
        sizes: The bytes of successive transfers, in increasing order. There must be at least one.
        empty_s: The seconds of a transfer without data.
        trials: The transfers of each size. The fastest counts, because noise only adds time.
    """
    remaining = list(sizes)
    while True:
        n_bytes = remaining.pop(0)
        seconds = min(time_s(n_bytes) for _ in range(trials))
        data_s = seconds - empty_s
        if data_s > enough_s or not remaining:
            return Transfer(n_bytes, seconds, is_long=data_s > enough_s)
        if len(remaining) > 1 and data_s * remaining[0] / n_bytes < enough_s:
            del remaining[0]  # It would be too short as well.


def transfer_rate(n_bytes: int, seconds: float, empty_s: float) -> float:
    """Return the bytes per second of a transfer, given the time that one without data takes."""
    return n_bytes / max(seconds - empty_s, seconds / 2)
