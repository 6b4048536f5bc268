"""Measure the steps of a run for the policy: their timings and the link's speed.

`StepTimer` measures a step that exchanges gradients, and `RoundTimer` the local steps of one sync round. Their times
are marks of the device's clock, which on a GPU are events. The timers never wait for them: if the host is ahead of the
GPU, a step reports the timings of the latest step that the GPU has finished.

The link's rate and latency are fitted to the transfers:

    seconds = latency + bytes / rate

A late peer or an overlapping transfer can only make a transfer look slower. The estimate therefore merges overlapping
transfers, and takes the upper quartile of the rates (weighted by bytes) and the lower quartile of the latencies.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.futures import Future

from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.device import Clock, device_clock
from trainingkit.exchange.timing import StageClock, Transfer, WireMeter
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.hooks import ModuleHook, call_uncompiled

UNKNOWN = -1.0
"""Marks a value that a rank could not measure. Measured values are not negative."""
RATE_QUANTILE = 0.75
LATENCY_QUANTILE = 0.25
MIN_TRANSFER_S = 1e-6
CODEC_TIME_SHARE = 0.5
"""The fraction of the codec's wall time during compute that delays training, since both threads share a processor."""
ReadWaits = Callable[[], float | None]
"""Returns the seconds that a script has waited for other ranks so far, or None if no script is timed."""


@dataclass(frozen=True)
class Measurement:
    """One rank's measurements of one step. Missing values are `UNKNOWN`.

    Args:
        window_s: Time from the start of forward to the last gradient, less the delay by the codec.
        hide_s: Time from the first bucket to the last.
        exposed_s: Time from the last gradient to the end of the exchange.
        code_s: The time by which encoding and decoding delayed training.
        rate: Link speed in bytes per second.
        latency_s: Latency of one collective.
        tokens: This rank's weight in the mean, which the trainer sets to its labeled tokens.
        committed: 1.0 if the step was applied.
        error: The level's relative error, in the steps that end a measurement of it (`quality_floor`).
        blocked_s: Time in a script's own collectives, which no compression level shortens.
        update_s: The mean time of recent steps that does not grow with the samples, if the loop reports it.
    """

    window_s: float = UNKNOWN
    hide_s: float = UNKNOWN
    exposed_s: float = UNKNOWN
    code_s: float = UNKNOWN
    rate: float = UNKNOWN
    latency_s: float = UNKNOWN
    tokens: float = UNKNOWN
    committed: float = 1.0
    error: float = UNKNOWN
    blocked_s: float = 0.0
    update_s: float = 0.0

    def row(self) -> list[float]:
        """Return the fields as a list, for sending."""
        return list(vars(self).values())

    @staticmethod
    def width() -> int:
        """Return the number of values that `row()` returns."""
        return len(fields(Measurement))


def combine_measurements(ranks: Sequence[Measurement]) -> Measurement:
    """Combine the measurements of all ranks, with a result that is bitwise equal on every rank.

    It takes the longest compute time and the total tokens. For the link it takes the highest rate, the lowest latency
    and the shortest wait, because only the last rank to arrive measures the network without waiting for peers.
    """

    def known(name: str) -> list[float]:
        return [value for rank in ranks if (value := getattr(rank, name)) != UNKNOWN]

    return Measurement(
        window_s=max(rank.window_s for rank in ranks),
        hide_s=_mean(known("hide_s")),
        exposed_s=min(known("exposed_s"), default=UNKNOWN),
        code_s=max(rank.code_s for rank in ranks),
        rate=max(rank.rate for rank in ranks),
        latency_s=min(known("latency_s"), default=UNKNOWN),
        tokens=math.fsum(known("tokens")),
        committed=min(rank.committed for rank in ranks),
        error=max(rank.error for rank in ranks),
        blocked_s=min(rank.blocked_s for rank in ranks),
        update_s=max(rank.update_s for rank in ranks),
    )


def _mean(values: Sequence[float]) -> float:
    return math.fsum(values) / len(values) if values else UNKNOWN


def fit_link(transfers: Sequence[Transfer], known: Link | None = None) -> Link | None:
    """Estimate the link from a step's transfers. Return None if none of them shows its rate.

    Args:
        known: The link as measured before. Transfers of one size cannot separate delay from rate, so its latency is
            the lowest that is assumed. A transfer that takes under twice that latency cannot show a lower rate.
    """
    known = known or Link(0.0)
    busy = [period for period in busy_periods(transfers) if not _is_slowed_by_latency(period, known)]
    if not busy:
        return None
    latency_s = known.latency_s
    rate = _estimate_rate(busy, latency_s)
    for _ in range(2):
        latencies = sorted(
            max(0.0, end - begin - sent / rate) for begin, end, sent in _select_unqueued_transfers(transfers)
        )
        latency_s = max(known.latency_s, latencies[int(LATENCY_QUANTILE * (len(latencies) - 1))])
        rate = _estimate_rate(busy, latency_s)
    return Link(rate, latency_s)


def _is_slowed_by_latency(transfer: Transfer, known: Link) -> bool:
    seconds = transfer.end_s - transfer.begin_s
    return seconds < 2 * known.latency_s and transfer.sent_bytes < seconds * known.bytes_per_s


def _select_unqueued_transfers(transfers: Sequence[Transfer]) -> list[Transfer]:
    """Return the transfers that began on an idle link, so that their durations include no queueing."""
    unqueued, busy_until_s = list[Transfer](), -math.inf
    for each in sorted(transfers):
        if each.begin_s >= busy_until_s:
            unqueued.append(each)
        busy_until_s = max(busy_until_s, each.end_s)
    return unqueued


def busy_periods(transfers: Sequence[Transfer]) -> list[Transfer]:
    """Merge overlapping transfers, and drop empty ones."""
    periods: list[Transfer] = []
    for each in sorted(transfers):
        if periods and each.begin_s < periods[-1].end_s:
            last = periods[-1]
            joined = last.sent_bytes + each.sent_bytes
            periods[-1] = Transfer(last.begin_s, max(last.end_s, each.end_s), joined)
        else:
            periods.append(each)
    return [each for each in periods if each.sent_bytes > 0]


def _estimate_rate(busy: Sequence[Transfer], latency_s: float) -> float:
    """Return the byte-weighted `RATE_QUANTILE` quantile of the transfer rates, in bytes per second."""
    rates = sorted(
        (sent / max(end - begin - latency_s, (end - begin) / 4, MIN_TRANSFER_S), sent) for begin, end, sent in busy
    )
    quantile_bytes = RATE_QUANTILE * sum(sent for _, sent in rates)
    cumulative_bytes = 0.0
    for rate, sent in rates:
        cumulative_bytes += sent
        if cumulative_bytes >= quantile_bytes:
            return rate
    return rates[-1][0]


class _ScriptWaits:
    """Separates a script's own collectives from its computation and from the exchange."""

    def __init__(self, read_waits: ReadWaits | None) -> None:
        self._read_waits = read_waits
        self._read_at_s: float | None = None
        self._waited_s = 0.0

    def add_to(self, timings: Measurement, steps: int) -> Measurement:
        """Return the mean timings of the `steps` since the previous call, with `blocked_s` if a script is timed."""
        total_s = None if self._read_waits is None else self._read_waits()
        if total_s is None:
            return timings
        began_s = self._read_at_s
        self._read_at_s = time.perf_counter()
        waited_s = total_s - self._waited_s
        self._waited_s += waited_s
        if began_s is None or timings.window_s <= 0:
            return timings
        busy_s = (self._read_at_s - began_s - waited_s) / steps
        window_s = min(timings.window_s, busy_s) if busy_s > 0 else timings.window_s  # A forward pass may wait too.
        return replace(timings, window_s=window_s, blocked_s=max(0.0, waited_s / steps - timings.exposed_s))


@dataclass
class _StepMarks:
    """The timestamps (events on a GPU) recorded during one step.

    Args:
        ready, done: For each bucket, when its gradients were computed and when its exchange finished.
        on_device: The start mark, end mark and sent bytes of each collective that ran on the GPU.
        on_host: The other collectives.
        code_s, stolen_s: The delay by the codec in total, and before the last gradient.
        steps: The number of steps that share the exchange. Only the last one is timed.
        waited_s: The wait for the previous exchange before a forward pass.
        are_interleaved: Whether overlapping collectives delay even the first of them, so that it shows no latency.
    """

    began: Any = None
    ready: list[Any] = field(default_factory=list)
    done: list[Any] = field(default_factory=list)
    on_device: list[tuple[Any, Any, int]] = field(default_factory=list)
    on_host: list[Transfer] = field(default_factory=list)
    code_s: float = 0.0
    stolen_s: float = 0.0
    tokens: float = UNKNOWN
    steps: int = 1
    waited_s: float = 0.0
    are_interleaved: bool = False


class StepTimer:
    """Times one step, starting at its first forward pass with gradients enabled.

    Args:
        meter: Times the transfers of host tensors.
        clock: Times encoding and decoding.
        device_clock: The clock of the model's device.
    """

    def __init__(
        self,
        module: nn.Module,
        meter: WireMeter,
        clock: StageClock,
        device_clock: Clock,
        read_waits: ReadWaits | None = None,
    ) -> None:
        self._meter = meter
        self._clock = clock
        self._device_clock = device_clock
        self._hook = module.register_forward_pre_hook(ModuleHook(self._on_forward))
        self._next_began: Any = None
        self._unread: deque[_StepMarks] = deque()
        self._script_waits = _ScriptWaits(read_waits)
        self.reset()

    @property
    def ready_s(self) -> float:
        """The `time.perf_counter` value at which this rank's latest bucket became ready. Infinite while pending."""
        return max(self._device_clock.read(self._marks.ready[-1:]), default=0.0)

    def reset(self) -> None:
        """Start timing the next step. If its forward pass has already begun, that start time is kept."""
        self._marks = _StepMarks(self._next_began)
        self._next_began = None
        self._meter.take()

    def add_wait(self, seconds: float) -> None:
        """Record that the step waited for the previous exchange before its forward pass."""
        self._marks.waited_s += seconds

    def skip_step(self) -> None:
        """Forget the timings of a step that only accumulated its gradient, but keep those of the exchange in flight."""
        marks = self._marks
        marks.began, marks.ready, self._next_began = None, [], None
        marks.steps += 1

    def discard_unread(self) -> None:
        """Drop the timings of earlier steps, which do not apply after a change of the compression level."""
        self._unread.clear()

    def mark_forward(self) -> None:
        """Record that a forward pass begins. After the last gradient, it belongs to the next step."""
        if self._marks.began is None:
            self._marks.began = self._device_clock.mark()
        elif self._marks.ready and self._next_began is None:
            self._next_began = self._device_clock.mark()

    def bucket_ready(self) -> None:
        """Record that a bucket's gradients have been computed."""
        self._marks.ready.append(self._device_clock.mark())

    def bucket_done(self) -> None:
        """Record that a bucket's exchange has finished."""
        self._marks.done.append(self._device_clock.mark())

    def all_reduce(self, buffer: torch.Tensor, group: dist.ProcessGroup, sent_bytes: int) -> Future[torch.Tensor]:
        """Start summing a bucket over ranks, and time the transfer."""
        marks, begin = self._marks, self._device_clock.mark()
        marks.are_interleaved = group.size() == 2 and active_agent() is not None  # see `PAIR_THREADS`
        work = dist.all_reduce(buffer, group=group, async_op=True)
        assert work is not None
        if buffer.is_cpu:
            self._meter.watch(work, sent_bytes)
            GROUP_SOCKETS.track(work, group)

        def finish(done: Future[list[torch.Tensor]]) -> torch.Tensor:
            if not buffer.is_cpu:  # NCCL calls back at launch, but in a stream that waits for the collective
                marks.on_device.append((begin, self._device_clock.mark(), sent_bytes))
            return done.value()[0]

        return work.get_future().then(finish)

    def measurement(self, *, tokens: float, committed: bool, known: Link | None = None) -> Measurement:
        """Return the measurements of the finished step. See `fit_link` for `known`."""
        marks = self._marks
        if marks.began is None or not marks.ready:
            return Measurement(committed=float(committed))
        during_s, after_s = (kind["encode"] + kind["decode"] for kind in self._clock.split(self.ready_s))
        marks.stolen_s = CODEC_TIME_SHARE * during_s
        marks.code_s, marks.tokens = marks.stolen_s + after_s, float(tokens)
        marks.on_host = self._meter.take()
        self._unread.append(marks)
        timings = Measurement()
        while self._unread and (finished := self._timings(self._unread[0], known)) is not None:
            timings = finished
            self._unread.popleft()
        return replace(self._script_waits.add_to(timings, marks.steps), committed=float(committed))

    def close(self) -> None:
        """Remove the forward hook."""
        self._hook.remove()

    def _timings(self, marks: _StepMarks, known: Link | None) -> Measurement | None:
        """Return a step's timings, or None if the device has not finished it."""
        read = self._device_clock.read
        times = read([marks.began, marks.ready[0], marks.ready[-1], *marks.done])
        if math.inf in times:
            return None
        began_s, first_s, ready_s, *done_s = times
        ends = iter(read([mark for begin, end, _ in marks.on_device for mark in (begin, end)]))
        transfers = [*marks.on_host, *(Transfer(next(ends), next(ends), sent) for _, _, sent in marks.on_device)]
        link = fit_link(busy_periods(transfers) if marks.are_interleaved else transfers, known)
        return Measurement(
            window_s=max(ready_s - began_s - marks.stolen_s / marks.steps, (ready_s - began_s) / 2),
            hide_s=ready_s - first_s if len(marks.ready) > 1 else UNKNOWN,
            exposed_s=max([ready_s, *done_s]) - ready_s + marks.waited_s,
            code_s=marks.code_s,
            rate=link.bytes_per_s if link else UNKNOWN,
            latency_s=link.latency_s if link else UNKNOWN,
            tokens=marks.tokens,
        )

    def _on_forward(self, _module: nn.Module, _args: Any) -> None:
        if not torch.is_grad_enabled():
            return
        mark: Any = torch.compiler.disable(self.mark_forward) if torch.compiler.is_compiling() else self.mark_forward
        mark()


@dataclass
class _RoundTotals:
    """The timings and network transfers accumulated since the last sync round began."""

    steps: int = 0
    window_s: float = 0.0
    exposed_s: float = 0.0
    tokens: float = 0.0
    transfers: list[Transfer] = field(default_factory=list)


class RoundTimer:
    """Accumulates the timings of local steps, and reports their means once per sync round.

    As in `StepTimer`, a step's window runs from its first forward pass to its last gradient. Time that the training
    thread spends on a round between two steps counts as exposed communication.
    """

    def __init__(self, module: nn.Module, read_waits: ReadWaits | None = None) -> None:
        self._read_waits = read_waits
        self._clock = device_clock(next(module.parameters()).device)
        self._handles = [module.register_forward_pre_hook(ModuleHook(self._on_forward))]
        self._handles += [
            p.register_post_accumulate_grad_hook(self._on_gradient) for p in module.parameters() if p.requires_grad
        ]
        self.restart()

    def restart(self) -> None:
        """Discard the accumulated timings."""
        self._sums = _RoundTotals()
        self._began: Any = None
        self._last_gradient: Any = None
        self._busy_until_s = -math.inf
        self._script_waits = _ScriptWaits(self._read_waits)

    def mark_forward(self) -> None:
        """Record that a forward pass begins."""
        if self._began is None:
            self._began = self._clock.mark()

    def mark_gradient(self) -> None:
        """Record that a gradient has been computed."""
        self._last_gradient = self._clock.mark(self._last_gradient)

    def add(self, tokens: float, spent_s: float, transfers: Sequence[Transfer]) -> None:
        """Record a finished step.

        Args:
            tokens: This rank's weight in the mean.
            spent_s: Seconds that the training thread spent in `commit` or `abort`.
            transfers: The transfers that finished during the step.
        """
        sums = self._sums
        if self._began is not None and self._last_gradient is not None:
            began_s, ready_s = self._clock.read([self._began, self._last_gradient])
            if began_s <= ready_s < math.inf:
                sums.steps += 1
                sums.window_s += ready_s - began_s
                sums.tokens += tokens
        sums.exposed_s += spent_s
        sums.transfers += transfers
        self._began = None

    def measurement(self, *, ends_round: bool, committed: bool, known: Link | None = None) -> Measurement:
        """Return a step's measurement, which includes timings only at the end of a sync round.

        Times and tokens are means over its steps. The link is unknown until a transfer has finished.
        """
        step = Measurement(committed=float(committed))
        if not ends_round:
            return step
        sums, self._sums = self._sums, _RoundTotals()
        if not sums.steps:
            return step
        link = fit_link(self._without_queueing(sums.transfers, known), known)
        timings = replace(
            step,
            window_s=sums.window_s / sums.steps,
            exposed_s=sums.exposed_s / sums.steps,
            tokens=sums.tokens / sums.steps,
            rate=link.bytes_per_s if link is not None else UNKNOWN,
            latency_s=link.latency_s if link is not None else UNKNOWN,
        )
        return self._script_waits.add_to(timings, sums.steps)

    def _without_queueing(self, transfers: Sequence[Transfer], known: Link | None) -> list[Transfer]:
        """Remove the time that transfers have waited behind those of the previous measurement."""
        free_s = self._busy_until_s - (known.latency_s if known else 0.0)
        self._busy_until_s = max((transfer.end_s for transfer in transfers), default=self._busy_until_s)
        return [
            transfer._replace(begin_s=free_s) if transfer.begin_s < free_s < transfer.end_s else transfer
            for transfer in transfers
        ]

    def close(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()

    def _on_forward(self, _module: nn.Module, _args: Any) -> None:
        if torch.is_grad_enabled():
            call_uncompiled(self.mark_forward)

    def _on_gradient(self, _parameter: torch.Tensor) -> None:
        self.mark_gradient()
