"""Model each rank's step time from its recent steps, and split a batch so that the slowest finishes soonest.

    seconds = update + sample_s * (overhead + samples + label * extra labels + attention * extra attention)

A rank is timed up to its own last gradient, because the all-reduce would add the wait for slower ranks. `sample_s` is
the median over the longest window that is consistent with the newest steps (intersection of confidence intervals,
Goldenshluger and Nemirovski 1997). It is therefore precise for a steady speed and adapts quickly to a new one. The
three coefficients in parentheses are fitted to the ratios between nearby steps, which a change of speed leaves intact.

In the split, each sample goes to the rank that would finish it first. This greedy rule is optimal when time increases
with batch size. To save work, the search starts from the fractional optimum, rounded down.

The arithmetic uses only correctly rounded operations, so ranks that see the same timings compute the same speeds and
the same split on any hardware.
"""

from __future__ import annotations

import heapq
import math
import statistics
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import astuple, dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np

SCALING_PHASES = ("input", "forward", "backward")
"""The phases of a step whose duration scales with the batch size."""
MIN_STEPS = 4
"""The number of steps that an estimate requires."""
HISTORY_STEPS = 63
"""The number of recent steps that are kept."""
MIN_BATCH_CHANGE = 0.1
"""Two steps inform the fit if their work differs by at least this fraction."""
MAX_OVERHEAD = 8.0
"""Upper bound on the overhead, as a multiple of the smaller batch size."""
OVERHEAD_PRIOR = 0.15
"""Standard deviation of the overhead's prior, as a fraction of the larger batch size."""
MIX_PRIOR, MIX_BOUNDS = 0.5, (-0.8, 4.0)
"""Standard deviation of the zero-mean prior of the label and attention coefficients, and their range."""
MIN_WEIGHT = 0.1
"""No sample is predicted to take less than this fraction of the time that its FLOPs suggest."""
TIMING_NOISE = 0.05
"""The assumed relative noise when comparing two timings. Larger deviations get less weight (Huber's loss)."""
MAX_PAIRS, FIT_SWEEPS = 192, 3
MEDIAN_ERROR_FACTOR = 1.31
"""The standard error of a median of n normal values is this factor times median(|x[i+1] - x[i]|) / sqrt(n).

Successive differences are used because a lasting change of speed barely affects them.
"""
SIGNIFICANCE = 2.0
"""Two medians count as different speeds if they are more than this many standard errors apart."""
MIN_SECONDS = 1e-7
BATCH_NORM_SAMPLES = 4
"""With BatchNorm, balancing gives a rank this many samples or none. Fewer give noisy statistics, and one may fail."""
MAX_GROUP_RANKS = 32
"""Up to this many ranks each deal the whole batch and fit all speeds. In a larger job, a rank does only its part."""


class Work(NamedTuple):
    """The matmul FLOPs of one or more samples, in multiples of the mean sample's.

    Attributes:
        samples: All FLOPs.
        labels, attention: The FLOPs in the head and in attention beyond their share in the mean sample.
    """

    samples: float
    labels: float = 0.0
    attention: float = 0.0


@dataclass(frozen=True)
class Speed:
    """A linear model of a rank's compute time per step.

    Args:
        sample_s: Seconds per mean sample. Must be positive.
        fixed_s: Seconds that do not depend on the batch size.
        error: The relative uncertainty of the estimate.
        pass_s: The part of `fixed_s` that belongs to forward and backward, which a rank without samples skips.
        label, attention: How much longer than other FLOPs those of the head and of attention take. 0 means equal.
    """

    sample_s: float
    fixed_s: float = 0.0
    error: float = 0.0
    pass_s: float = 0.0
    label: float = 0.0
    attention: float = 0.0

    def seconds(self, samples: float) -> float:
        """Return the predicted time for a batch of `samples`."""
        return self.fixed_s + self.sample_s * samples if samples else self.fixed_s - self.pass_s


def split_batch(
    samples: int, speeds: Sequence[Speed], limits: Sequence[float] | None = None, *, optional: Collection[int] = ()
) -> tuple[int, ...]:
    """Return per-rank batch sizes that sum to `samples`, by default with at least one sample per rank.

    The arithmetic is deterministic, so every rank computes the same split.

    Args:
        samples: The global batch size. Must be at least the number of ranks that are not `optional`.
        limits: Each rank's memory limit in samples. Samples beyond the sum of the limits are assigned by speed.
        optional: Ranks that get no sample if the others would finish it sooner.

    >>> split_batch(32, [Speed(1 / 4), Speed(1 / 4), Speed(1 / 4), Speed(1.0)])
    (10, 10, 10, 2)
    >>> split_batch(8, [Speed(1.0), Speed(20.0)], optional=[1])
    (8, 0)
    """
    assert samples >= len(speeds) - len(optional), (samples, speeds)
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


def without_tiny_shares(
    counts: Sequence[int], speeds: Sequence[Speed], required: Collection[int], limits: Sequence[float] | None = None
) -> tuple[int, ...]:
    """Return batch sizes with the same sum, in which each rank has enough samples for BatchNorm, or none.

    That is `BATCH_NORM_SAMPLES`, or in a small batch half of an equal share, but at least two. A rank with fewer gives
    them away, unless it is `required` or no other has room. It then gets more, as far as the others can spare them.

    >>> without_tiny_shares([1, 31], [Speed(31.0), Speed(1.0)], required=[])
    (0, 32)
    >>> without_tiny_shares([1, 31], [Speed(31.0), Speed(1.0)], required=[0])
    (4, 28)
    """
    ranks = range(len(counts))
    counts = list(counts)
    limits = limits or [math.inf] * len(counts)
    fewest = max(2, min(BATCH_NORM_SAMPLES, sum(counts) // (2 * len(counts))))
    for rank in sorted(ranks, key=lambda each: (each in required, counts[each], -speeds[each].sample_s)):
        if not 0 < counts[rank] < fewest:
            continue
        room = [limits[each] if counts[each] and each != rank else 0 for each in ranks]
        free = math.fsum([max(0, limit - count) for limit, count in zip(room, counts, strict=True)])
        if rank not in required and free >= counts[rank]:
            _assign_greedily(counts[rank], counts, speeds, room)
            counts[rank] = 0
            continue
        while counts[rank] < min(fewest, limits[rank]) and max(counts) > fewest:
            donors = (each for each in ranks if counts[each] > fewest)
            counts[max(donors, key=lambda each: speeds[each].seconds(counts[each]))] -= 1
            counts[rank] += 1
        optional = [each for each in ranks if counts[each] and each != rank and each not in required]
        if counts[rank] < fewest and optional and counts[rank] + counts[optional[0]] <= limits[rank]:
            counts[rank] += counts[optional[0]]  # That rank has none to spare, so it gives up all of them.
            counts[optional[0]] = 0
    return tuple(counts)


def ideal_step_seconds(samples: int, speeds: Sequence[Speed]) -> float:
    """Return the step time that a perfect split with fractional batch sizes would achieve."""
    busy = math.fsum([speed.fixed_s / speed.sample_s for speed in speeds])
    return (samples + busy) / math.fsum([1.0 / speed.sample_s for speed in speeds])


def ideal_shares(samples: int, speeds: Sequence[Speed]) -> list[float]:
    """Return the fractional batch sizes with which all ranks finish together, and 0 for those that cannot.

    >>> ideal_shares(8, [Speed(1.0), Speed(3.0), Speed(1.0, fixed_s=7.0)])
    [6.0, 2.0, 0.0]
    """
    active = sorted(speeds, key=lambda speed: speed.fixed_s)
    while (end_s := ideal_step_seconds(samples, active)) < active[-1].fixed_s and len(active) > 1:
        active.pop()
    return [round(max(0.0, end_s - speed.fixed_s) / speed.sample_s, 9) for speed in speeds]


def step_s(counts: Sequence[float], speeds: Sequence[Speed]) -> float:
    """Return the time until the slowest rank finishes."""
    return max(speed.seconds(count) for count, speed in zip(counts, speeds, strict=True))


class SpeedFit(NamedTuple):
    """The results of a `SpeedEstimate`, which a rank of a large job computes for itself and sends to the others."""

    steps: int = 0
    speed: Speed | None = None

    def to_row(self) -> list[float]:
        """Convert to the values that `from_row` reads. An unknown speed becomes zero."""
        return [self.steps, *astuple(self.speed or Speed(0.0))]

    @staticmethod
    def from_row(row: Sequence[float]) -> SpeedFit:
        """Read the result of `to_row`."""
        speed = Speed(*row[1:])
        return SpeedFit(int(row[0]), speed if speed.sample_s else None)


@dataclass(frozen=True)
class StepTiming:
    """One rank's compute time in one step, excluding time spent waiting.

    Args:
        step: The step number.
        samples: 1 if the rank had samples, and otherwise 0.
        growing_s: Seconds in each phase of `SCALING_PHASES`.
        fixed_s: Seconds in the optimizer update and other phases that do not depend on the batch size.
        dealt: The FLOPs that the rank computed, in multiples of the mean sample's.
        fit: In a large job, the rank's own estimate of its speed up to this step.
    """

    step: int
    samples: int
    growing_s: tuple[float, ...]
    fixed_s: float
    dealt: Work
    fit: SpeedFit | None = None

    @property
    def samples_s(self) -> float:
        """Total seconds in the phases that scale with the batch size."""
        total = 0.0
        for seconds in self.growing_s:
            total += seconds
        return total


class Overhead:
    """Estimates the part of a rank's compute time that FLOPs do not explain, by robust regression on pairs of steps.

    Args:
        samples: The expected fixed cost.

    Attributes:
        samples: The fixed cost, expressed as an equivalent number of samples.
        label, attention: See `Speed`.
    """

    def __init__(self, samples: float = 0.0) -> None:
        self.samples, self.label, self.attention = samples, 0.0, 0.0
        self._expected = samples
        self._pairs: deque[tuple[float, ...]] = deque(maxlen=MAX_PAIRS)

    def weigh(self, work: Work) -> float:
        """Return the time of a pass over `work`, as a multiple of the time for an average sample."""
        weighted = work.samples + self.label * work.labels + self.attention * work.attention
        return self.samples + max(weighted, MIN_WEIGHT * work.samples)

    def compare(self, one: tuple[Work, float], other: tuple[Work, float]) -> bool:
        """Store two steps' (work, seconds) for `fit` if their work differs enough. Return whether they were stored."""
        (work, seconds), (other_work, other_s) = one, other
        change = max(abs(each - theirs) for each, theirs in zip(work, other_work, strict=True))
        if change < MIN_BATCH_CHANGE * max(work.samples, other_work.samples) or min(seconds, other_s) <= 0:
            return False
        self._pairs.append((*work, seconds, *other_work, other_s))
        return True

    def fit(self) -> None:
        """Fit the coefficients by coordinate-wise Gauss-Newton, so that both steps of a pair imply the same speed."""
        samples, labels, attention, seconds = np.array(self._pairs, np.float64).reshape(-1, 2, 4).T  # [2, pairs] each
        largest, smaller = float(samples.max()), math.fsum(samples.min(0).tolist()) / len(self._pairs)
        values = [self.samples, self.label, self.attention]
        terms = [(0, np.ones_like(samples), self._expected, OVERHEAD_PRIOR * largest, (0.0, MAX_OVERHEAD * smaller))]
        terms += [(at, each, 0.0, MIX_PRIOR, MIX_BOUNDS) for at, each in ((1, labels), (2, attention)) if each.any()]
        for at, feature, mean, spread, (lowest, highest) in terms * FIT_SWEEPS:
            size = values[0] + np.maximum(samples + values[1] * labels + values[2] * attention, MIN_WEIGHT * samples)
            rates, shares = seconds / size, feature / size
            residual, slope = 2 * (rates[0] - rates[1]) / (rates[0] + rates[1]), shares[0] - shares[1]
            # Each step is part of MIN_STEPS pairs with earlier ones.
            pull = slope / (MIN_STEPS * TIMING_NOISE * np.maximum(TIMING_NOISE, np.abs(residual)))
            prior = 1.0 / (spread * spread)
            gradient = math.fsum((pull * residual).tolist()) - prior * (values[at] - mean)
            values[at] = min(max(lowest, values[at] + gradient / (math.fsum((pull * slope).tolist()) + prior)), highest)
        self.samples, self.label, self.attention = values


class SpeedEstimate:
    """A running estimate of one rank's speed.

    Args:
        overhead: What is already known about this rank. It is updated.

    Attributes:
        steps: The number of recorded steps.
    """

    def __init__(self, overhead: Overhead | None = None) -> None:
        self.overhead = overhead or Overhead()
        self.steps = 0
        self._recent: deque[StepTiming] = deque(maxlen=HISTORY_STEPS)
        self._sample_s: deque[float] = deque(maxlen=HISTORY_STEPS)
        self._unfitted = 0

    def add(self, timing: StepTiming) -> None:
        """Record the timing of the next step."""
        latest = timing.dealt, timing.samples_s
        earlier = [(each.dealt, each.samples_s) for each in list(self._recent)[-MIN_STEPS:]]
        self._unfitted += sum(self.overhead.compare(latest, each) for each in earlier)
        self._recent.append(timing)
        self._sample_s.append(latest[1] / self.overhead.weigh(latest[0]))
        self.steps += 1
        if self._unfitted and not self.steps % MIN_STEPS:
            self.overhead.fit()
            self._sample_s.clear()
            self._sample_s.extend(each.samples_s / self.overhead.weigh(each.dealt) for each in self._recent)
            self._unfitted = 0

    def speed(self, steps: int) -> Speed | None:
        """Estimate the speed over a window of `steps` or more. Returns None until `MIN_STEPS` steps are recorded."""
        if self.steps < MIN_STEPS:
            return None
        times = list(self._sample_s)
        length, noise_s = self._steady_window(times, steps)
        sample_s = max(statistics.median(times[-length:]), MIN_SECONDS)
        fixed_s = statistics.median([timing.fixed_s for timing in list(self._recent)[-length:]])
        fitted, error = self.overhead, noise_s / math.sqrt(length) / sample_s
        pass_s = fitted.samples * sample_s
        return Speed(sample_s, fixed_s + pass_s, error, pass_s, fitted.label, fitted.attention)

    def early_speed(self, steps: int) -> Speed | None:
        """Return `speed`, or until that is known the best of the first timings, which may include warming up."""
        if self.steps >= MIN_STEPS or not self._sample_s:
            return self.speed(steps)
        return Speed(max(min(self._sample_s), MIN_SECONDS))

    def summarize(self, steps: int) -> SpeedFit:
        """Return the `speed` for this window, and the number of recorded steps."""
        return SpeedFit(self.steps, self.speed(steps))

    def _steady_window(self, times: Sequence[float], steps: int) -> tuple[int, float]:
        """Return how many recent steps match the current speed, and the noise of a single step."""
        noise_s = MEDIAN_ERROR_FACTOR * statistics.median([abs(after - before) for before, after in pairwise(times)])
        length = min(steps, len(times))
        usual_s, away_s = statistics.median(times[-length:]), SIGNIFICANCE * noise_s / math.sqrt(length)
        while length < len(times) and abs(statistics.median(times[-2 * length :]) - usual_s) <= away_s:
            length = min(2 * length, len(times))
        return length, noise_s


class ReportedEstimate:
    """Stands in for a rank's `SpeedEstimate` with the latest `SpeedFit` that it has sent, whatever the window."""

    def __init__(self) -> None:
        self._fit = SpeedFit()

    @property
    def steps(self) -> int:
        """See `SpeedEstimate`."""
        return self._fit.steps

    def add(self, timing: StepTiming) -> None:
        """Keep the fit that came with a timing."""
        assert timing.fit is not None
        self._fit = timing.fit

    def speed(self, _steps: int) -> Speed | None:
        """See `SpeedEstimate.speed`."""
        return self._fit.speed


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


def split_own_time(step_s: float, phases: Mapping[str, float]) -> tuple[float, float]:
    """Return the seconds of a rank's step that grow with its samples, and the fixed ones. Waiting counts as neither."""
    compute_s = sum(phases.get(name, 0.0) for name in SCALING_PHASES)
    return compute_s, max(0.0, step_s - compute_s - phases.get("stall", 0.0) - phases.get("wire", 0.0))
