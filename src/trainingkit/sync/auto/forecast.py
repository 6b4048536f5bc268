"""Forecast the step time at a compression level from its bytes, the link and the compute time.

Buckets become ready at even intervals during backward, and are sent one at a time:

    stolen    = shared x code                                        compute time lost to the codec
    free_i    = max(free_{i-1}, ready_i) + stretch x sent_i / rate   the time at which bucket i has been sent
    exposed   = max(0, free_last + trips x latency + tail - hide)    the wait after the last gradient
    step      = window + stolen + exposed

A hidden exchange has the next K steps, which include a trial step:

    busy      = K x compute + shared x code + trial
    wire      = trips x latency + stretch x sent / rate
    exposed   = max(0, wire - FIT_SHARE x busy) + drained x min(wire, busy)
    step      = (busy + exposed) / K

With local steps, a round overlaps with `lag` steps, and its cost is spread over H steps:

    spent     = compute + (shared x code + apply) / H
    exposed   = max(0, trips x latency + stretch x sent / rate + tail - lag x spent) / H
    step      = spent + exposed

Streaming sends one H-th of a round in each step, and has `lag` steps for it:

    link      = stretch x sent / rate / H + buffers / rate
    fragment  = trips x latency + link + code / H
    exposed   = max(0, max(link, fragment / lag) - FIT_SHARE x spent) + uneven

If their steps are unequal, the lead of one rank over another is a random walk. A rank waits whenever its lead exceeds
the slack that the delay leaves. Other levels are not charged for that, so only the excess over `LONG_DELAY` counts:

    wait(lag) = spread x spread / 4 / (max(0, lag x spent - fragment) + OVERSHOOT x spread)
    uneven    = wait(lag) - wait(LONG_DELAY)

`window` runs from the start of forward to the last gradient, and `hide` from the first bucket to the last. The stolen
time lengthens both. `shared` is 1 in a run, where the codec competes with training for the CPU or the GPU.

These pure functions use only sums, products and comparisons, so that every rank gets the same bits.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from trainingkit.sync.auto.levels import LONG_DELAY, Level

ASSUMED_OVERLAP = 0.15
"""The assumed fraction of a step during which buckets become ready, until a synchronous exchange has measured it."""
FIT_SHARE = 0.9
"""The fraction of a mean step that a hidden exchange can count on, since some batches are shorter."""
DRAINED_SHARE = 0.1
"""The assumed fraction of hidden exchanges that are exposed: the last, and those before snapshots or evaluations."""
OVERSHOOT = 0.58
"""A random walk with normal steps acts like a continuous one whose limits are this many deviations further away."""
CPU_ROUND_S_PER_ELEMENT = 5e-9
GPU_ROUND_S_PER_ELEMENT = 1e-9
GPU_ROUND_LAUNCHES_S = 0.04
"""What a sync round takes from training, apart from its wait for the link (docs/design/auto.md)."""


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
        stretch: Slowdown factor for a traffic pattern that does not saturate the link, or that loads another more.
        every: Steps between exchanges.
        lag: Steps between starting and applying a sync round.
        apply_s: Seconds per round that the training thread spends computing and applying updates.
        ddp_trips: The delays of the all-reduce in which DDP finds unused parameters. A hidden exchange has none.
        buffer_bytes: The bytes of buffers that share the link with each streamed fragment.
    """

    bucket_bytes: tuple[float, ...]
    trips: int
    code_s: float
    stretch: float = 1.0
    every: int = 1
    lag: int = 0
    apply_s: float = 0.0
    ddp_trips: int = 0
    buffer_bytes: int = 0

    @property
    def sent_bytes(self) -> float:
        """The bytes sent per exchange."""
        return math.fsum(self.bucket_bytes)

    @property
    def step_bytes(self) -> float:
        """The mean bytes sent per step."""
        return self.sent_bytes / self.every

    def scaled(self, factor: float) -> ExchangeLoad:
        """Return the load that sends `factor` times the bytes."""
        return replace(self, bucket_bytes=tuple(factor * sent for sent in self.bucket_bytes))

    def wire_s(self, link: Link) -> float:
        """Return the seconds that the link needs for one exchange."""
        return self.trips * link.latency_s + self.transfer_s(link)

    def transfer_s(self, link: Link) -> float:
        """Return the part of `wire_s` that does not depend on the latency."""
        return self.sent_bytes * self.stretch / link.bytes_per_s


PredictLoad = Callable[[Level], ExchangeLoad]
"""Returns a level's traffic, without its codec time. This is slow for a large model, so it is done on demand."""


@dataclass(frozen=True)
class ComputeWindow:
    """The compute times of a step, which do not depend on the compression level.

    Args:
        compute_s: Time from the start of forward to the last gradient, excluding delays from codec threads.
        hide_s: Time from the first bucket to the last, during which communication can overlap.
        shared: Fraction of codec time that delays training, from 0 to 1.
        drained: Fraction of hidden exchanges that are exposed, if every step has one.
        fit_share: See `FIT_SHARE`.
        spread_s: The standard deviation of the difference between two ranks' compute times in one step.
    """

    compute_s: float
    hide_s: float
    shared: float
    drained: float = DRAINED_SHARE
    fit_share: float = FIT_SHARE
    spread_s: float = 0.0

    def scaled(self, factor: float) -> ComputeWindow:
        """Return the times of a step that computes `factor` times as long."""
        return replace(
            self, compute_s=factor * self.compute_s, hide_s=factor * self.hide_s, spread_s=factor * self.spread_s
        )


@dataclass(frozen=True)
class Forecast:
    """The predicted step time, and the part of it spent waiting after the last gradient."""

    step_s: float
    exposed_s: float

    @property
    def fits(self) -> bool:
        """Whether the exchange fits into a step: the wait is at most `FIT_SHARE * DRAINED_SHARE` of compute time."""
        return self.exposed_s <= FIT_SHARE * DRAINED_SHARE * (self.step_s - self.exposed_s)


def estimate_apply_s(level: Level, elements: int, *, on_gpu: bool) -> float:
    """Return `ExchangeLoad.apply_s` for a model with this many trainable elements."""
    if not level.local_steps:
        return 0.0
    if on_gpu:
        return GPU_ROUND_LAUNCHES_S + GPU_ROUND_S_PER_ELEMENT * elements
    return CPU_ROUND_S_PER_ELEMENT * elements


def forecast(window: ComputeWindow, link: Link, load: ExchangeLoad) -> Forecast:
    """Predict the step time for a compression level's traffic, using the formulas in the module docstring."""
    return _forecast_local_steps(window, link, load) if load.every > 1 else _forecast_every_step(window, link, load)


def forecast_hidden(window: ComputeWindow, link: Link, load: ExchangeLoad, trial_s: float, steps: int = 1) -> Forecast:
    """Predict the step time if the exchange overlaps with the next `steps`, at an extra optimizer cost of `trial_s`."""
    busy_s = steps * window.compute_s + window.shared * load.code_s + trial_s
    wire_s = load.wire_s(link)
    drained = min(DRAINED_SHARE, steps * window.drained)
    exposed_s = max(0.0, wire_s - window.fit_share * busy_s) + drained * min(wire_s, busy_s)
    return Forecast((busy_s + exposed_s) / steps, exposed_s / steps)


def forecast_level(level: Level, window: ComputeWindow, link: Link, load: ExchangeLoad, trial_s: float) -> Forecast:
    """Predict the step time of any compression level. `load` is that of its synchronous form."""
    if level.streams:
        return _forecast_streaming(window, link, load)
    if level.is_stale:
        trial_s = 0.0 if level.lookahead == "corrected" else trial_s
        stale = forecast_hidden(window, link, load, trial_s, level.stale_steps)
        share = level.stale_steps / level.accumulate
        return Forecast(share * stale.step_s + (1.0 - share) * window.compute_s, share * stale.exposed_s)
    if level.hidden:
        exposed_s = (load.wire_s(link) + load.code_s) / level.accumulate
        return Forecast(window.compute_s + exposed_s, exposed_s)
    return forecast(window, link, load)


def _forecast_every_step(window: ComputeWindow, link: Link, load: ExchangeLoad) -> Forecast:
    last = len(load.bucket_bytes) - 1
    rate = link.bytes_per_s / load.stretch
    stolen_s = window.shared * load.code_s
    hide_s = window.hide_s + stolen_s * (window.hide_s / window.compute_s if window.compute_s > 0 else 0.0)
    free_s = 0.0
    for index, sent in enumerate(load.bucket_bytes):
        ready_s = hide_s * (index / last if last else 1.0)
        free_s = max(free_s, ready_s) + sent / rate
    tail_s = load.code_s / max(1, len(load.bucket_bytes))
    exposed_s = max(load.ddp_trips * link.latency_s, free_s + load.trips * link.latency_s + tail_s - hide_s)
    return Forecast(window.compute_s + stolen_s + exposed_s, exposed_s)


def _local_step_s(window: ComputeWindow, load: ExchangeLoad) -> float:
    """Return the seconds of a local step that does not wait, including its part of a round's computation."""
    stolen_s = window.shared * load.code_s + load.apply_s
    return window.compute_s + stolen_s / load.every


def _forecast_streaming(window: ComputeWindow, link: Link, load: ExchangeLoad) -> Forecast:
    spent_s = _local_step_s(window, load)
    link_s = load.transfer_s(link) / load.every + load.buffer_bytes / link.bytes_per_s
    fragment_s = load.trips * link.latency_s + link_s + load.code_s / load.every
    needed_s = max(link_s, fragment_s / max(1, load.lag))
    exposed_s = max(0.0, needed_s - window.fit_share * spent_s)
    if window.spread_s > 0 and load.lag < LONG_DELAY:
        exposed_s += _uneven_s(window.spread_s, load.lag * spent_s - fragment_s)
        exposed_s -= _uneven_s(window.spread_s, LONG_DELAY * spent_s - fragment_s)
    return Forecast(spent_s + exposed_s, exposed_s)


def _uneven_s(spread_s: float, slack_s: float) -> float:
    """Return the mean wait per step of two ranks, one of which may be `slack_s` ahead of the other."""
    return spread_s * spread_s / 4 / (max(0.0, slack_s) + OVERSHOOT * spread_s)


def _forecast_local_steps(window: ComputeWindow, link: Link, load: ExchangeLoad) -> Forecast:
    spent_s = _local_step_s(window, load)
    tail_s = load.code_s / max(1, len(load.bucket_bytes))
    exposed_s = max(0.0, load.wire_s(link) + tail_s - load.lag * spent_s) / load.every
    return Forecast(spent_s + exposed_s, exposed_s)
