"""What the controller learns from the measurements of past steps.

    Observations       collects the measurements, and detects changes in link or compute speed
    Estimates          forecasts the step time of every level from them
    FirstSteps         stands in for a full measurement at the start on a slow link
    TrustedRate        keeps small messages from overstating the speed of the link
    StabilityGuards    detect harmful compression

Codec times and the fraction of a step available for overlap carry over between levels. Everything else is estimated
from the steps since the last change.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from operator import attrgetter
from typing import Any

from trainingkit.sync.auto.forecast import (
    SLACK,
    ComputeWindow,
    ExchangeLoad,
    Forecast,
    Link,
    forecast,
    pick_least_lossy,
    weight_step_times,
)
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.auto.measurement import UNKNOWN, Measurement

TRIAL_STEPS = 4
"""Number of steps needed to measure a level."""
RECENT_STEPS = 9
OUTLIER_FACTOR = 1.5
OUTLIER_STEPS = 3
"""This many consecutive steps that differ by the factor `OUTLIER_FACTOR` count as a change in conditions."""
MIN_SLOWDOWN = 0.15
ASSUMED_OVERLAP = 0.5
"""The assumed fraction of a step available for overlap, until a gradient exchange has measured it."""

ASSUMED_STEP = ComputeWindow(compute_s=1.0, hide_s=0.5, shared=0.0)
FIRST_STEPS = 5
"""The number of steps after each of which the level may change at once."""
STEPS_BEFORE_FINAL = 3
"""The steps that are measured before a switch that cannot be corrected later."""
CLEAR_GAIN = 0.15
"""Such a change must be forecast to gain this fraction. Smaller gains are left to the regular search."""
MIN_FIRST_WAIT = 0.25
"""The very first step is used only if it waited for the network for this fraction of its compute time."""

TRUSTED_BYTES = 1 << 20
"""The minimum size of a compressed exchange whose rate is trusted. An all-reduce waits for a reply, and always is."""
TRUSTED_SAMPLES = 3
"""The number of trusted measurements that are kept, so that one outlier cannot set the limit."""
MAX_UNTRUSTED_STEPS = 500
"""After this many steps without a trusted measurement the limit is dropped, so that a faster link is noticed."""

SPIKE_DEVIATIONS = 6.0
SPIKE_FACTOR = 1.1
LOSS_DECAY = 0.98
MIN_STEPS_FOR_SPIKES = 20
MIN_COSINE = 0.3
LOW_COSINE_SAMPLES = 3

_step_s, _rate, _window_s, _code_s = map(attrgetter, ("step_s", "rate", "window_s", "code_s"))


@dataclass
class Observations:
    """Measurements taken under the same link and compute conditions.

    Outliers are kept separately, because a baseline that absorbed them would never detect a change.

    Args:
        samples: The latest `RECENT_STEPS` steps at the current level.
        measured: The step time of each level that has been tried.
        trials: Number of trials so far.
        settled: Whether the search has finished.
        outliers: The current run of consecutive outliers.
    """

    samples: list[Measurement] = field(default_factory=list)
    measured: dict[int, float] = field(default_factory=dict)
    trials: int = 0
    settled: bool = False
    outliers: list[Measurement] = field(default_factory=list)

    def record(self, sample: Measurement) -> bool:
        """Record a step, and return whether it is an outlier."""
        if self._is_outlier(sample):
            self.outliers = [*self.outliers, sample][-RECENT_STEPS:]
            return True
        self.outliers = []
        self.samples = [*self.samples, sample][-RECENT_STEPS:]
        return False

    @property
    def has_changed(self) -> bool:
        """Whether enough consecutive steps were outliers to indicate a change in link or compute speed."""
        return len(self.outliers) >= OUTLIER_STEPS

    @property
    def is_slower(self) -> bool:
        """Whether the outliers are clearly slower than the earlier steps."""
        return median(self.outliers, _step_s) > median(self.samples, _step_s) * (1.0 + MIN_SLOWDOWN)

    def describe_change(self) -> str:
        """Describe the change in link or compute speed for the user."""
        rate, new_rate = median(self.samples, _rate), median(self.outliers, _rate)
        if _differ(new_rate, rate):
            return f"the link went from {format_rate(rate)} to {format_rate(new_rate)}"
        window_s, new_s = median(self.samples, _window_s), median(self.outliers, _window_s)
        return f"compute time went from {window_s:.3g} to {new_s:.3g} s per step"

    def step_s(self) -> float:
        """Return the median step time at the current compression level."""
        return median(self.samples, _step_s)

    def link(self) -> Link | None:
        """Return the median link speed and latency, or None without samples."""
        if not self.samples:
            return None
        return Link(median(self.samples, _rate), max(0.0, median(self.samples, lambda sample: sample.latency_s)))

    def _is_outlier(self, sample: Measurement) -> bool:
        if len(self.samples) < TRIAL_STEPS:
            return False
        rate, window_s = median(self.samples, _rate), median(self.samples, _window_s)
        return _differ(sample.rate, rate) or _differ(sample.window_s, window_s)


class Estimates:
    """Forecasts the step time of every compression level.

    Args:
        shared: Fraction of codec time that delays training.
        host_rate: The highest rate, in bytes per second, that forecasts from plain DDP assume for compressed messages.

    Attributes:
        loads: Returns the traffic at each level, once that is known.
    """

    def __init__(self, levels: Sequence[Level], *, shared: float, host_rate: float = math.inf) -> None:
        self.loads: Callable[[], Sequence[ExchangeLoad] | None] = lambda: None
        self._levels = tuple(levels)
        self._shared = shared
        self._host_rate = host_rate
        self.forget()

    def forget(self) -> None:
        """Discard all earlier measurements."""
        self._code_s: dict[int, float] = {}
        self._hide_share = ASSUMED_OVERLAP
        self._last_window: ComputeWindow | None = None

    def forecasts(self, observations: Observations, index: int) -> list[Forecast] | None:
        """Forecast each compression level from observations of level `index`. Returns None if there are too few."""
        link = observations.link()
        return None if link is None else self.forecasts_on(link, observations, index)

    def forecasts_on(self, link: Link, observations: Observations, index: int) -> list[Forecast] | None:
        """Forecast each level on the given link, using the last known compute times if there are no samples."""
        loads, window = self.loads(), self._compute_window(observations, index) or self._last_window
        if loads is None or window is None:
            return None
        limit = self._host_rate if self._levels[index].codec == PLAIN else math.inf
        via_host = replace(link, bytes_per_s=min(link.bytes_per_s, limit))
        return [
            forecast(window, link if level.codec == PLAIN else via_host, self._load(at, observations, index, loads))
            for at, level in enumerate(self._levels)
        ]

    def leave(self, observations: Observations, index: int) -> None:
        """Save the codec time and overlap measured at level `index`, before switching away from it."""
        self._last_window = self._compute_window(observations, index) or self._last_window
        if not observations.samples:
            return
        self._code_s[index] = median(observations.samples, _code_s)
        if not self._levels[index].local_steps:
            self._hide_share = median(observations.samples, lambda sample: sample.hide_s / sample.window_s)

    def _load(self, at: int, observations: Observations, index: int, loads: Sequence[ExchangeLoad]) -> ExchangeLoad:
        """Return the traffic and codec time of level `at`. An unmeasured time is scaled from level `index`."""
        load = loads[at]
        if self._levels[at].codec == PLAIN:
            return replace(load, code_s=0.0)
        samples = [sample for sample in observations.samples if sample.code_s != UNKNOWN]
        has_codec_time = samples and (self._levels[index].codec != PLAIN or median(samples, _code_s) > 0.0)
        cost_ratio = self._levels[at].code_cost / self._levels[index].code_cost
        code_s = self._code_s.get(at) or (median(samples, _code_s) * cost_ratio if has_codec_time else load.code_s)
        return replace(load, code_s=code_s)

    def _compute_window(self, observations: Observations, index: int) -> ComputeWindow | None:
        """Return the sampled compute times, excluding delays caused by the codec."""
        level, samples = self._levels[index], observations.samples
        if not samples:
            return None
        code_s = 0.0 if level.codec == PLAIN else max(0.0, median(samples, _code_s)) / level.every
        window_s = median(samples, _window_s)
        compute_s = max(window_s / 2, window_s - self._shared * code_s)
        hide_s = self._hide_share * window_s if level.local_steps else median(samples, lambda sample: sample.hide_s)
        return ComputeWindow(compute_s, hide_s * compute_s / window_s, self._shared)


def first_level(levels: Sequence[Level], allowed: Sequence[bool], link: Link, plain_bytes: float) -> int:
    """Return the index of the best level for the first step. `plain_bytes` is the size of an uncompressed exchange."""
    times = [
        forecast(ASSUMED_STEP, link, ExchangeLoad((plain_bytes / level.ratio,), 1, 0.0)).step_s if usable else None
        for level, usable in zip(levels, allowed, strict=True)
    ]
    return pick_least_lossy(weight_step_times(levels, times), slack=SLACK)


@dataclass
class FirstSteps:
    """Estimates steady-state timings from the first training steps, which warm-up makes slower than later ones.

    On a slow link, waiting for a full measurement would take minutes. The first step therefore uses the best gradient
    level for the probed link and an assumed step time (`first_level`). Each of the next steps can then move straight to
    the best level for the shortest step time so far. A run never starts with local steps, because entering them is free
    and leaving them is not.

    Args:
        link: The probed link. Small messages understate the rate, so the higher of both measurements counts.
    """

    link: Link
    steps: int = 0
    window_s: float = math.inf
    code_s: float = 0.0

    @property
    def is_cold(self) -> bool:
        """Whether only the first step has run, whose compute time is inflated by warm-up."""
        return self.steps == 1

    @property
    def is_over(self) -> bool:
        """Whether the startup phase has ended, so that the regular search for a compression level can begin."""
        return self.steps >= FIRST_STEPS

    def sample(self, measurement: Measurement, level: Level) -> Measurement | None:
        """Return a step's measurement with the best compute time and link rate seen, or None if it is unusable."""
        self.steps += 1
        if measurement.window_s <= 0 or (
            self.is_cold and measurement.exposed_s < MIN_FIRST_WAIT * measurement.window_s
        ):
            return None
        self.window_s = min(self.window_s, measurement.window_s)
        if not level.local_steps:  # local steps encode only once per round
            self.code_s = measurement.code_s / level.code_cost
        return replace(
            measurement,
            window_s=self.window_s,
            hide_s=measurement.hide_s * self.window_s / measurement.window_s,
            code_s=self.code_s * level.code_cost,
            rate=max(measurement.rate, self.link.bytes_per_s),
            latency_s=self.link.latency_s,
        )


class TrustedRate:
    """Caps the link rate measured with small messages at the median rate of recent large transfers.

    A message that fits into the socket buffers, or into a traffic shaper's burst, appears to arrive instantly. Without
    a limit, the controller would return to plain DDP on a slow link once its messages became small.

    Args:
        probed: The link that was probed before the first step, if it was slow.
    """

    def __init__(self, probed: Link | None) -> None:
        self._rates = deque([probed.bytes_per_s] if probed else [], maxlen=TRUSTED_SAMPLES)
        self._steps = 0

    def limit(self, sample: Measurement, *, trusted: bool) -> Measurement:
        """Return `sample` with its link rate capped. A `trusted` sample updates the cap instead."""
        self._steps += 1
        if trusted and sample.rate > 0:
            self._rates.append(sample.rate)
            self._steps = 0
            return sample
        if self._steps > MAX_UNTRUSTED_STEPS:
            self._rates.clear()
        return replace(sample, rate=min(sample.rate, statistics.median(self._rates))) if self._rates else sample


@dataclass
class StabilityGuards:
    """Detects harmful compression, so that the controller can step back one level.

    A loss is a spike if it exceeds both mean + 6 standard deviations and 1.1 times the mean, using moving averages over
    about 50 committed steps. Compression is too lossy if the cosine similarity between gradients and decoded messages
    stays below 0.3. All ranks feed the guards the same combined measurements.
    """

    mean: float = 0.0
    square: float = 0.0
    steps: int = 0
    low: int = 0

    def check_step(self, sample: Measurement) -> str | None:
        """Update the averages, and return a description of the step's problem, or None."""
        return self._check_loss_spike(sample) or self._check_cosine_similarity(sample)

    def state_dict(self) -> dict[str, Any]:
        """Return JSON-serializable state."""
        return asdict(self)

    def _check_loss_spike(self, sample: Measurement) -> str | None:
        if sample.loss == UNKNOWN or not math.isfinite(sample.loss):
            return None
        deviation = math.sqrt(max(0.0, self.square - self.mean * self.mean))
        limit = max(self.mean + SPIKE_DEVIATIONS * deviation, SPIKE_FACTOR * self.mean)
        if self.steps >= MIN_STEPS_FOR_SPIKES and sample.loss > limit:
            return f"the loss jumped to {sample.loss:.4g}, where {self.mean:.4g} was usual"
        share = max(1.0 - LOSS_DECAY, 1.0 / (self.steps + 1))
        self.mean += share * (sample.loss - self.mean)
        self.square += share * (sample.loss * sample.loss - self.square)
        self.steps += 1
        return None

    def _check_cosine_similarity(self, sample: Measurement) -> str | None:
        if sample.cosine == UNKNOWN:
            return None
        self.low = self.low + 1 if sample.cosine < MIN_COSINE else 0
        if self.low < LOW_COSINE_SAMPLES:
            return None
        self.low = 0
        return (
            f"compression distorts the gradients too much (cosine {sample.cosine:.2f}, energy kept {sample.kept:.2f})"
        )


def median(samples: Sequence[Measurement], quantity: Callable[[Measurement], float]) -> float:
    """Return the median of one quantity over several steps."""
    return float(statistics.median(quantity(sample) for sample in samples))


def format_rate(bytes_per_s: float) -> str:
    """Format a rate in Mbit/s or Gbit/s.

    >>> format_rate(12.5e6), format_rate(5.8e9)
    ('100 Mbit/s', '46.4 Gbit/s')
    """
    rate = bytes_per_s * 8e-6
    return f"{rate:.3g} Mbit/s" if rate < 999.5 else f"{rate / 1000:.3g} Gbit/s"


def _differ(one: float, other: float) -> bool:
    """Return whether two positive values differ by more than the factor `OUTLIER_FACTOR`."""
    return one > OUTLIER_FACTOR * other or other > OUTLIER_FACTOR * one
