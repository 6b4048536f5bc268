"""Estimate each rank's speed from its recent steps, and split a batch so that the slowest finishes soonest.

A rank is timed up to its own last gradient, because the all-reduce would add the wait for slower ranks. The estimate is
the median over the longest window that is consistent with the newest steps (intersection of confidence intervals,
Goldenshluger and Nemirovski 1997). It is therefore precise for a steady speed and adapts quickly to a new one.

Forward and backward also have a fixed overhead, which becomes measurable when a rank's batch size changes. It is
expressed as an equivalent number of samples, so that one value applies to fast and slow ranks alike.

In the split, each sample goes to the rank that would finish it first. This greedy rule is optimal when time increases
with batch size. To save work, the search starts from the fractional optimum, rounded down.

The arithmetic is deterministic, so ranks that see the same timings compute the same speeds and the same split.
"""

from __future__ import annotations

import heapq
import math
import statistics
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import pairwise

from trainingkit.core.plainsum import plain_sum

SCALING_PHASES = ("input", "forward", "backward")
"""The phases of a step whose duration scales with the batch size."""
MIN_STEPS = 4
"""The number of steps at one batch size that an estimate requires."""
HISTORY_STEPS = 63
"""The number of recent steps that are kept."""
MIN_BATCH_CHANGE = 0.2
"""The smallest relative change in batch size from which the overhead is estimated."""
MAX_OVERHEAD = 8.0
"""Upper bound on the overhead, as a multiple of the smaller batch size."""
OVERHEAD_PRIOR = 0.1
"""Standard deviation of the overhead's zero-mean prior, as a fraction of the larger batch size."""
TIMING_NOISE = 0.05
"""The assumed relative noise when comparing the timings of two batch sizes."""
SAME_SPEED_RATIO = 1.25
"""Times per sample that differ by less than this factor count as the same speed."""
MEDIAN_ERROR_FACTOR = 1.31
"""The standard error of a median of n normal values is this factor times median(|x[i+1] - x[i]|) / sqrt(n).

Successive differences are used because a lasting change of speed barely affects them.
"""
SIGNIFICANCE = 2.0
"""Two medians count as different speeds if they are more than this many standard errors apart."""
MIN_SECONDS = 1e-7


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


def split_batch(
    samples: int, speeds: Sequence[Speed], limits: Sequence[float] | None = None, *, optional: Collection[int] = ()
) -> tuple[int, ...]:
    """Return per-rank batch sizes that sum to `samples`, by default with at least one sample per rank.

    The arithmetic is deterministic, so every rank computes the same split.

    Args:
        samples: The global batch size. Must be at least the number of ranks.
        limits: Each rank's memory limit in samples. Samples beyond the sum of the limits are assigned by speed.
        optional: Ranks that get no sample if the others would finish it sooner.

    >>> split_batch(32, [Speed(1 / 4), Speed(1 / 4), Speed(1 / 4), Speed(1.0)])
    (10, 10, 10, 2)
    >>> split_batch(8, [Speed(1.0), Speed(20.0)], optional=[1])
    (8, 0)
    """
    assert samples >= len(speeds), (samples, speeds)
    limits = [max(1.0, limit) for limit in limits] if limits is not None else [math.inf] * len(speeds)
    min_counts = [0 if rank in optional else 1 for rank in range(len(speeds))]
    end_s = ideal_step_seconds(samples, speeds)
    counts = [
        int(min(max(min_count, (end_s - speed.fixed_s) // speed.sample_s), limit))
        for speed, min_count, limit in zip(speeds, min_counts, limits, strict=True)
    ]
    if sum(counts) > samples:
        counts = min_counts
    _assign_greedily(samples - sum(counts), counts, speeds, limits)
    _assign_greedily(samples - sum(counts), counts, speeds, [math.inf] * len(speeds))
    return tuple(counts)


def give_one_sample(counts: Sequence[int], ranks: Collection[int]) -> tuple[int, ...]:
    """Move one sample from the largest batch to each of `ranks` that has none.

    >>> give_one_sample((5, 3, 0, 0), [2])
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


@dataclass(frozen=True)
class StepTiming:
    """One rank's compute time in one step, excluding time spent waiting.

    Args:
        step: The step number.
        samples: The rank's micro-batch size.
        growing_s: Seconds in each phase of `SCALING_PHASES`.
        fixed_s: Seconds in the optimizer update and other phases that do not depend on the batch size.
    """

    step: int
    samples: int
    growing_s: tuple[float, ...]
    fixed_s: float

    @property
    def samples_s(self) -> float:
        """Total seconds in the phases that scale with the batch size."""
        total = 0.0
        for seconds in self.growing_s:
            total += seconds
        return total


class Overhead:
    """The fixed cost of forward and backward, expressed as an equivalent number of samples.

    Attributes:
        samples: The mean estimate over all batch size changes so far, weighted by their precision.
    """

    def __init__(self) -> None:
        self.samples = 0.0
        self._weight = 0.0

    def learn(self, one: tuple[int, float], other: tuple[int, float]) -> None:
        """Update the overhead h from one rank's (samples n, seconds t) at two batch sizes: (n1+h)/(n2+h) = t1/t2."""
        (fewer, shorter_s), (more, longer_s) = min(one, other), max(one, other)
        if more - fewer < MIN_BATCH_CHANGE * more or longer_s <= shorter_s:
            return  # The batch size barely changed, or the speed changed as well.
        estimate = (more * shorter_s - fewer * longer_s) / (longer_s - shorter_s)
        estimate = min(max(0.0, estimate), MAX_OVERHEAD * fewer)
        times = longer_s / max(shorter_s, MIN_SECONDS)
        precision = (times - 1.0) * (times - 1.0) / (times * (more - fewer))  # Inverse sensitivity to noise.
        weight = precision * precision
        if not self._weight:
            self._weight = (TIMING_NOISE / (OVERHEAD_PRIOR * more)) ** 2
        self._weight += weight
        self.samples += (estimate - self.samples) * (weight / self._weight)


class SpeedEstimate:
    """A running estimate of one rank's speed.

    Args:
        overhead: The overhead estimate that all ranks share and update.
    """

    def __init__(self, overhead: Overhead | None = None) -> None:
        self._overhead = overhead or Overhead()
        self._recent: deque[StepTiming] = deque(maxlen=HISTORY_STEPS)
        self._before: tuple[int, float] | None = None
        self._since: int | None = None
        self.steps = 0
        """The number of steps recorded at the current batch size."""

    def add(self, timing: StepTiming) -> None:
        """Record the timing of the next step."""
        if self._recent and timing.samples != self._recent[-1].samples:
            self._before = (
                self._recent[-1].samples,
                _median_seconds(list(self._recent)[-min(MIN_STEPS, self.steps) :]),
            )
            self.steps = 0
        self._recent.append(timing)
        self.steps += 1
        if self.steps == MIN_STEPS and self._before is not None:
            self._overhead.learn(self._before, (timing.samples, _median_seconds(list(self._recent)[-MIN_STEPS:])))

    def speed(self, steps: int) -> Speed | None:
        """Estimate the speed over a window of `steps` or more. Returns None until `MIN_STEPS` steps are recorded."""
        if self.steps < MIN_STEPS:
            return None
        times = self._seconds_per_sample()
        length, noise_s = self._steady_window(times, steps)
        sample_s = max(statistics.median(times[-length:]), MIN_SECONDS)
        fixed_s = statistics.median([timing.fixed_s for timing in list(self._recent)[-length:]])
        pass_s = self._overhead.samples * sample_s
        return Speed(sample_s, fixed_s + pass_s, error=noise_s / math.sqrt(length) / sample_s, pass_s=pass_s)

    def phases(self, steps: int) -> tuple[float, ...]:
        """Return the seconds per sample in each phase of `SCALING_PHASES`."""
        seen = list(self._recent)[-self._steady_window(self._seconds_per_sample(), steps)[0] :]
        return tuple(
            statistics.median([timing.growing_s[kind] / (timing.samples + self._overhead.samples) for timing in seen])
            for kind in range(len(SCALING_PHASES))
        )

    def since(self, steps: int) -> int | None:
        """Return the step at which the current speed began, or None if the speed never changed."""
        times = self._seconds_per_sample()
        usual_s = statistics.median(times[-steps:])
        same = [usual_s / SAME_SPEED_RATIO <= seconds <= usual_s * SAME_SPEED_RATIO for seconds in times]
        if not all(same) and same[-1]:
            self._since = self._recent[len(same) - same[::-1].index(False)].step
        return self._since

    def _seconds_per_sample(self) -> list[float]:
        """Return the seconds per sample of each recent step."""
        overhead = self._overhead.samples
        return [timing.samples_s / (timing.samples + overhead) for timing in self._recent]

    def _steady_window(self, times: Sequence[float], steps: int) -> tuple[int, float]:
        """Return how many recent steps match the current speed, and the noise of a single step."""
        noise_s = MEDIAN_ERROR_FACTOR * statistics.median([abs(after - before) for before, after in pairwise(times)])
        length = min(steps, len(times))
        usual_s, away_s = statistics.median(times[-length:]), SIGNIFICANCE * noise_s / math.sqrt(length)
        while length < len(times) and abs(statistics.median(times[-2 * length :]) - usual_s) <= away_s:
            length = min(2 * length, len(times))
        return length, noise_s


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


def _median_seconds(timings: Sequence[StepTiming]) -> float:
    return statistics.median([timing.samples_s for timing in timings])
