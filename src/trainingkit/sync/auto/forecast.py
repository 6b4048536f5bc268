"""Forecast the step time at each compression level, and choose a level from those times.

Buckets become ready during backward and are sent one at a time:

    stolen    = shared x (code + byte x hidden)                      compute time lost to the codec and the network
    free_i    = max(free_{i-1}, ready_i) + stretch x sent_i / rate   the time at which bucket i has been sent
    exposed   = max(0, free_last + trips x latency + tail - hide)    the wait after the last gradient
    step      = window + stolen + exposed

With local steps, a round overlaps with `lag` steps, and its cost is spread over H steps:

    spent     = compute + (shared x (code + byte x sent) + apply) / H
    exposed   = max(0, trips x latency + stretch x sent / rate + tail - lag x spent) / H
    step      = spent + exposed

`window` runs from the start of forward to the last gradient, and `hide` from the first bucket to the last. The stolen
time lengthens both. `shared` is 1 in a run, where the codec competes with training for the CPU or the GPU. `byte` is
the CPU time for sending one byte, which applies to the overlapped bytes, `hidden` = min(sent, rate x hide).

These pure functions use only sums, products and comparisons, so that every rank gets the same bits.
"""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from dataclasses import dataclass

from trainingkit.core.plainsum import plain_sum
from trainingkit.sync.auto.levels import PLAIN, Level

SLACK = 0.02
"""A level counts as fast enough if its step time is within this fraction of the shortest."""
TRIAL_MARGIN = 0.15
"""A less lossy level is measured if its forecast is within this fraction of the best step time."""
PLAIN_TRIAL_MARGIN = 0.35
"""The wider trial margin for plain DDP, since codecs can slow compute in ways that the timers miss."""


@dataclass(frozen=True)
class Link:
    """The speed of a rank's network link.

    Args:
        bytes_per_s: The send rate while receiving at the same rate.
        latency_s: Duration of an empty collective.
    """

    bytes_per_s: float
    latency_s: float = 0.0


@dataclass(frozen=True)
class ExchangeLoad:
    """The network traffic and CPU time of one exchange at a compression level.

    Args:
        bucket_bytes: Bytes that one rank sends for each bucket, in order.
        trips: Number of sequential collectives per bucket.
        code_s: Seconds of encoding and decoding.
        ready: When each bucket is ready, as a fraction of `ComputeWindow.hide_s`. Evenly spaced by default.
        stretch: Slowdown factor for a traffic pattern that does not saturate the link.
        every: Steps between exchanges.
        lag: Steps between starting and applying a sync round.
        apply_s: Seconds per round that the training thread spends computing and applying updates.
    """

    bucket_bytes: tuple[float, ...]
    trips: int
    code_s: float
    ready: tuple[float, ...] = ()
    stretch: float = 1.0
    every: int = 1
    lag: int = 0
    apply_s: float = 0.0

    @property
    def sent_bytes(self) -> float:
        """The bytes sent per exchange."""
        return plain_sum(self.bucket_bytes)

    @property
    def step_bytes(self) -> float:
        """The mean bytes sent per step."""
        return self.sent_bytes / self.every


@dataclass(frozen=True)
class ComputeWindow:
    """The compute times of a step, which do not depend on the compression level.

    Args:
        compute_s: Time from the start of forward to the last gradient, excluding delays from codec threads.
        hide_s: Time from the first bucket to the last, during which communication can overlap.
        shared: Fraction of codec time that delays training, from 0 to 1.
        byte_s: CPU seconds per byte sent, if measured.
    """

    compute_s: float
    hide_s: float
    shared: float
    byte_s: float = 0.0


@dataclass(frozen=True)
class Forecast:
    """The predicted step time, and the part of it spent waiting after the last gradient."""

    step_s: float
    exposed_s: float


def forecast(window: ComputeWindow, link: Link, load: ExchangeLoad) -> Forecast:
    """Predict the step time for a compression level's traffic, using the formulas in the module docstring."""
    return _forecast_local_steps(window, link, load) if load.every > 1 else _forecast_every_step(window, link, load)


def _forecast_every_step(window: ComputeWindow, link: Link, load: ExchangeLoad) -> Forecast:
    last = max(1, len(load.bucket_bytes) - 1)
    rate = link.bytes_per_s / load.stretch
    hidden = min(load.sent_bytes, rate * window.hide_s)
    stolen_s = window.shared * (load.code_s + window.byte_s * hidden)
    hide_s = window.hide_s + stolen_s * (window.hide_s / window.compute_s if window.compute_s > 0 else 0.0)
    free_s = 0.0
    for index, sent in enumerate(load.bucket_bytes):
        ready_s = hide_s * (load.ready[index] if load.ready else index / last)
        free_s = max(free_s, ready_s) + sent / rate
    tail_s = load.code_s / max(1, len(load.bucket_bytes))
    exposed_s = max(0.0, free_s + load.trips * link.latency_s + tail_s - hide_s)
    return Forecast(window.compute_s + stolen_s + exposed_s, exposed_s)


def _forecast_local_steps(window: ComputeWindow, link: Link, load: ExchangeLoad) -> Forecast:
    stolen_s = window.shared * (load.code_s + window.byte_s * load.sent_bytes) + load.apply_s
    spent_s = window.compute_s + stolen_s / load.every
    tail_s = load.code_s / max(1, len(load.bucket_bytes))
    wire_s = load.trips * link.latency_s + load.sent_bytes * load.stretch / link.bytes_per_s
    exposed_s = max(0.0, wire_s + tail_s - load.lag * spent_s) / load.every
    return Forecast(spent_s + exposed_s, exposed_s)


@dataclass(frozen=True)
class LevelTimes:
    """The measured or forecast step time of each compression level.

    Args:
        index: Index of the current level.
        times: The result of `weight_step_times` for each level, or None if the level is not allowed.
        measured: Indices of the levels that have been measured.
    """

    levels: Sequence[Level]
    index: int
    times: Sequence[float | None]
    measured: Container[int]


def weight_step_times(levels: Sequence[Level], step_s: Sequence[float | None]) -> list[float | None]:
    """Scale each compression level's step time by the extra steps that it needs to reach the same loss as plain DDP."""
    return [None if each is None else each * level.time_factor for level, each in zip(levels, step_s, strict=True)]


def level_to_try(known: LevelTimes, target: int, *, local_steps: bool) -> int:
    """Return the least lossy unmeasured compression level that may be as fast as `target`, or else `target`.

    A candidate must be faster than all less lossy levels. A run never leaves local steps just for a trial.

    Args:
        local_steps: Whether levels with local steps are candidates. Their trials take several sync rounds.
    """
    best = min(seconds for seconds in known.times if seconds is not None)
    shortest = math.inf
    for index, seconds in enumerate(known.times[: target + 1]):
        if seconds is None:
            continue
        level = known.levels[index]
        margin = PLAIN_TRIAL_MARGIN if level.codec == PLAIN else TRIAL_MARGIN
        is_candidate = local_steps if level.local_steps else not known.levels[known.index].local_steps
        gains = is_candidate and seconds * (1.0 + SLACK) <= shortest
        shortest = min(shortest, seconds)
        if gains and index not in known.measured and seconds <= best * (1.0 + margin):
            return index
    return target


def local_steps_to_try(known: LevelTimes, target: int, forecasts: Sequence[Forecast]) -> int:
    """Return the next local-step level to time, or `target` if none is left. Used only with `sync.max_every`.

    The first trial is the least lossy such level that is nearly the fastest, provided that it may match `target`. After
    that, every level with a shorter forecast is tried, because forecasts underestimate the cost of traffic.
    """
    allowed = [
        index for index, level in enumerate(known.levels) if level.local_steps and known.times[index] is not None
    ]
    new = [index for index in allowed if index not in known.measured]
    if not new:
        return target
    step_s = forecasts[target].step_s
    if len(new) < len(allowed):
        return next((index for index in new if forecasts[index].step_s < step_s and index > target), target)
    best_s = min(forecasts[index].step_s for index in new)
    if best_s > step_s * (1.0 + TRIAL_MARGIN):
        return target
    return next(index for index in new if forecasts[index].step_s <= best_s * (1.0 + SLACK))


def pick_level(step_s: Sequence[float | None], local_steps: Sequence[bool], *, slack: float, worth: float) -> int:
    """Return the least lossy level that is nearly the fastest. Local steps must win by the fraction `worth`.

    Args:
        local_steps: Whether each level takes local steps.
    """
    gradients = [
        None if is_local_steps else seconds for seconds, is_local_steps in zip(step_s, local_steps, strict=True)
    ]
    shortest = min(seconds for seconds in step_s if seconds is not None)
    near = min((seconds for seconds in gradients if seconds is not None), default=math.inf) <= shortest * (1.0 + worth)
    return pick_least_lossy(gradients if near else step_s, slack=slack)


def pick_least_lossy(step_s: Sequence[float | None], *, slack: float) -> int:
    """Return the index of the least lossy level whose step time is within `slack` of the shortest.

    Args:
        step_s: Seconds per step at each level, least lossy first. None marks a level that is not allowed.
    """
    known = [seconds for seconds in step_s if seconds is not None]
    best = min(known)
    return next(i for i, seconds in enumerate(step_s) if seconds is not None and seconds <= best * (1.0 + slack))
