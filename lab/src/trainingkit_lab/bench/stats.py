"""Percentile bootstrap intervals for medians (Efron and Tibshirani, "An Introduction to the Bootstrap", 1993).

An interval costs `RESAMPLES` medians, a few milliseconds. Resampling is seeded, so all ranks compute the same bounds
from the same values.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import astuple, dataclass
from typing import Any

CONFIDENCE = 0.90
"""The confidence level of the intervals."""
RESAMPLES = 2000
MIN_SAMPLES = 5
"""The minimum sample size. With fewer values, even their full range covers the true median less than 90 % of the
time.
"""
T_95 = (6.314, 2.920, 2.353, 2.132, 2.015, 1.943, 1.895, 1.860, 1.833, 1.812)
"""The 0.95 quantile of Student's t for 1, 2, ... degrees of freedom. Larger samples conservatively use the last."""


@dataclass(frozen=True)
class Interval:
    """An estimate with its 90 % confidence interval. The bounds are NaN if there are too few samples."""

    value: float
    low: float
    high: float

    @classmethod
    def exact(cls, value: float) -> Interval:
        """Return the interval of a value that has no sampling error."""
        return cls(value, value, value)

    @classmethod
    def spanning(cls, values: Sequence[float], center: Callable[[Sequence[float]], float]) -> Interval:
        """Return `center(values)` with the minimum and maximum as bounds, for samples too small to bootstrap."""
        return cls(center(values), min(values), max(values))

    def within(self, low: float, high: float) -> bool:
        """Return whether both bounds are known and lie in [low, high]."""
        return self.low >= low and self.high <= high


def median_interval(samples: Sequence[float], *, seed: int = 0) -> Interval:
    """Return the median of independent, finite samples with its bootstrap interval.

    The bounds are NaN with fewer than `MIN_SAMPLES` samples, and the median is NaN with none.
    """
    return figure_interval([samples], lambda median: median, seed=seed)


def figure_interval(
    columns: Sequence[Sequence[float]],
    figure: Callable[..., Any],
    *,
    seed: int = 0,
    statistic: Callable[..., Any] | None = None,
) -> Interval:
    """Apply the function `figure` to the medians of `columns`, and return its value with a bootstrap interval.

    Args:
        columns: The samples of each quantity. Samples at the same index are paired and resampled together.
        figure: Takes one median per column. It must accept both scalars and arrays.
        statistic: Replaces the median, as `np.mean` does for a ratio of totals.
    """
    import numpy as np

    statistic = statistic or np.median
    values = np.asarray(columns, dtype=np.float64)
    count = values.shape[1]
    if count == 0:
        return Interval(math.nan, math.nan, math.nan)
    value = float(figure(*statistic(values, axis=1)))
    if count < MIN_SAMPLES:
        return Interval(value, math.nan, math.nan)
    picks = np.random.default_rng(seed).integers(0, count, size=(RESAMPLES, count))
    estimates = figure(*statistic(values[:, picks], axis=2))
    tail = (1.0 - CONFIDENCE) / 2
    low, high = np.quantile(estimates, [tail, 1.0 - tail])
    return Interval(value, float(low), float(high))


def mean_interval(samples: Sequence[float]) -> Interval:
    """Return the mean with its 90 % interval. The bounds are NaN with fewer than two samples.

    This is for samples that are too few for a bootstrap. The interval is Student's, mean +- t(0.95, n - 1) s / sqrt(n),
    which assumes a normal distribution.
    """
    value = statistics.fmean(samples) if samples else math.nan
    if len(samples) < 2:
        return Interval(value, math.nan, math.nan)
    t = T_95[min(len(samples) - 1, len(T_95)) - 1]
    half = t * statistics.stdev(samples) / math.sqrt(len(samples))
    return Interval(value, value - half, value + half)


def total_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> Interval:
    """Return sum(numerators) / sum(denominators) for paired samples, with a t interval from the delta method."""
    ratio, scale = sum(numerators) / sum(denominators), statistics.fmean(denominators)
    pairs = zip(numerators, denominators, strict=True)
    return mean_interval([ratio + (one - ratio * other) / scale for one, other in pairs])


def median_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> Interval:
    """Return the median ratio of paired samples with its bootstrap interval."""
    return median_interval([one / other for one, other in zip(numerators, denominators, strict=True)])


def prediction_error(predicted_s: float, measured_s: list[float]) -> Interval:
    """Return a prediction's relative error against the median of repeated measurements, with bounds."""
    median = median_interval(measured_s)
    ends = [abs(predicted_s / each - 1) for each in (median.value, median.low, median.high)]
    low = 0.0 if median.low <= predicted_s <= median.high else min(ends)
    return Interval(ends[0], low, max(ends) if all(map(math.isfinite, ends)) else math.nan)


def worst_prediction_error(pairs: Iterable[tuple[float, list[float]]]) -> Interval:
    """Return the largest relative error over (prediction, measurements) pairs."""
    return largest_of([prediction_error(*pair) for pair in pairs])


def largest_of(intervals: Sequence[Interval]) -> Interval:
    """Return the largest value and the largest bounds of several intervals."""
    return Interval(*map(max, zip(*map(astuple, intervals), strict=True)))


def first_crossing(losses: Sequence[Sequence[float]], target: float) -> float | None:
    """Interpolate the first step at which the loss is at most `target`, or return None if it never is.

    >>> first_crossing([[0, 5.0], [10, 3.0], [20, 2.0]], 2.5), first_crossing([[0, 5.0], [10, 3.0]], 2.5)
    (15.0, None)
    """
    for number, (step, loss) in enumerate(losses):
        if loss <= target:
            if number == 0:
                return float(step)
            earlier_step, earlier_loss = losses[number - 1]
            return earlier_step + (earlier_loss - target) / (earlier_loss - loss) * (step - earlier_step)
    return None
