"""Split a batch across ranks of unequal speed so that the slowest rank finishes as early as possible.

Each sample goes to the rank that would finish it first. This greedy rule is optimal when time increases with batch
size. To save work, the search starts from the fractional optimum, rounded down.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from trainingkit.core.plainsum import plain_sum


@dataclass(frozen=True)
class Speed:
    """A linear model of a rank's compute time per step.

    Args:
        sample_s: Seconds per sample. Must be positive.
        fixed_s: Seconds that do not depend on the batch size.
        error: The relative uncertainty of the estimate.
        pass_s: The part of `fixed_s` that belongs to forward and backward, which a rank without samples skips.
    """

    sample_s: float
    fixed_s: float = 0.0
    error: float = 0.0
    pass_s: float = 0.0

    def seconds(self, samples: int) -> float:
        """Return the predicted time for a batch of `samples`."""
        return self.fixed_s + self.sample_s * samples if samples else self.fixed_s - self.pass_s


def deal(
    samples: int, speeds: Sequence[Speed], most: Sequence[float] | None = None, *, optional: Collection[int] = ()
) -> tuple[int, ...]:
    """Return per-rank batch sizes that sum to `samples`, by default with at least one sample per rank.

    The arithmetic is deterministic, so every rank computes the same split.

    Args:
        samples: The global batch size. Must be at least the number of ranks.
        most: Each rank's memory limit in samples. Samples beyond the sum of the limits are assigned by speed.
        optional: Ranks that get no sample if the others would finish it sooner.

    >>> deal(32, [Speed(1 / 4), Speed(1 / 4), Speed(1 / 4), Speed(1.0)])
    (10, 10, 10, 2)
    >>> deal(8, [Speed(1.0), Speed(20.0)], optional=[1])
    (8, 0)
    """
    assert samples >= len(speeds), (samples, speeds)
    limits = [max(1.0, limit) for limit in most] if most is not None else [math.inf] * len(speeds)
    fewest = [0 if rank in optional else 1 for rank in range(len(speeds))]
    end_s = ideal_step_seconds(samples, speeds)
    counts = [
        int(min(max(least, (end_s - speed.fixed_s) // speed.sample_s), limit))
        for speed, least, limit in zip(speeds, fewest, limits, strict=True)
    ]
    if sum(counts) > samples:
        counts = fewest
    _assign_greedily(samples - sum(counts), counts, speeds, limits)
    _assign_greedily(samples - sum(counts), counts, speeds, [math.inf] * len(speeds))
    return tuple(counts)


def with_a_sample(counts: Sequence[int], ranks: Collection[int]) -> tuple[int, ...]:
    """Move one sample from the largest batch to each of `ranks` that has none.

    >>> with_a_sample((5, 3, 0, 0), [2])
    (4, 3, 1, 0)
    """
    new = list(counts)
    for rank in ranks:
        if not new[rank]:
            new[new.index(max(new))] -= 1
            new[rank] = 1
    return tuple(new)


def ideal_step_seconds(samples: int, speeds: Sequence[Speed]) -> float:
    """Return the step time that a perfect split with fractional batch sizes would achieve."""
    busy = plain_sum([speed.fixed_s / speed.sample_s for speed in speeds])
    return (samples + busy) / plain_sum([1.0 / speed.sample_s for speed in speeds])


def step_s(counts: Sequence[int], speeds: Sequence[Speed]) -> float:
    """Return the time until the slowest rank finishes."""
    return max(speed.seconds(count) for count, speed in zip(counts, speeds, strict=True))


def _assign_greedily(samples: int, counts: list[int], speeds: Sequence[Speed], limits: Sequence[float]) -> None:
    """Add up to `samples` samples to `counts` one at a time, stopping when every rank is at its limit."""
    free = [
        (speed.seconds(count + 1), rank)
        for rank, (count, speed, limit) in enumerate(zip(counts, speeds, limits, strict=True))
        if count < limit
    ]
    heapq.heapify(free)
    for _ in range(samples):
        if not free:
            return
        _, rank = free[0]
        counts[rank] += 1
        if counts[rank] < limits[rank]:
            heapq.heapreplace(free, (speeds[rank].seconds(counts[rank] + 1), rank))
        else:
            heapq.heappop(free)
