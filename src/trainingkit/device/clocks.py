"""Time a device's work without synchronizing with it.

CPU operations are synchronous, so a mark is a timestamp. GPU kernels are asynchronous, so a mark is a CUDA event.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any, Protocol

import torch

from trainingkit.device.streams import is_gpu

MAX_DRIFT = 1e-4
"""The assumed bound on the relative difference between the rates of the GPU's clock and the host's."""


class Clock(Protocol):
    """Records timing events (marks) in a device's work queue, and reports their times without blocking."""

    def now(self) -> float:
        """Return the host's `time.perf_counter`, which is the time base of all clocks."""
        ...

    def mark(self, again: Any = None) -> Any:
        """Record a timing event (mark) after all work that this thread has queued on the device.

        Args:
            again: An earlier mark to reuse.
        """
        ...

    def read(self, marks: Sequence[Any]) -> list[float]:
        """Return the time at which each mark was reached, or infinity if it is still pending."""
        ...


class HostClock:
    """The clock of a synchronous device, such as the CPU."""

    def now(self) -> float:
        """Return the host's current time."""
        return time.perf_counter()

    def mark(self, again: float | None = None) -> float:
        """Return the current time as a mark."""
        return time.perf_counter()

    def read(self, marks: Sequence[float]) -> list[float]:
        """Return `marks` unchanged, because on a CPU they are already timestamps."""
        return list(marks)


class CudaClock:
    """The clock of a CUDA device, based on events in the thread's current stream.

    Event times are converted to host time through a reference event on an idle stream, which the GPU reaches as soon
    as it is recorded. Each `read` renews the reference, because elapsed times are only fp32 and the two clocks drift.
    Only the constructor blocks.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._idle = torch.Stream(device)
        self._reference, _ = self._record_reference()
        self._reference.synchronize()
        self._reference_s = self.now()
        self._next = self._record_reference()

    def now(self) -> float:
        """Return the host's current time."""
        return time.perf_counter()

    def mark(self, again: torch.Event | None = None) -> torch.Event:
        """Record an event in this thread's current stream."""
        event = again or torch.Event(self._device, enable_timing=True)
        event.record(torch.accelerator.current_stream(self._device))
        return event

    def read(self, marks: Sequence[torch.Event]) -> list[float]:
        """Return the host time of each event, or infinity if it is still pending."""
        self._update_reference_event()
        return [
            min(self._reference_s + self._reference.elapsed_time(mark) / 1e3, self.now()) if mark.query() else math.inf
            for mark in marks
        ]

    def _record_reference(self) -> tuple[torch.Event, float]:
        event, recorded_s = torch.Event(self._device, enable_timing=True), self.now()
        event.record(self._idle)
        return event, recorded_s

    def _update_reference_event(self) -> None:
        event, recorded_s = self._next
        if not event.query():
            return
        # Both are lower bounds. The first is too early if the event had to wait, as with CUDA_DEVICE_MAX_CONNECTIONS=1.
        elapsed_s = self._reference.elapsed_time(event) / 1e3
        self._reference_s = max(recorded_s, self._reference_s + elapsed_s * (1 - MAX_DRIFT))
        self._reference, self._next = event, self._record_reference()


def device_clock(device: torch.device) -> Clock:
    """Return a new clock for a device. Any thread may call `mark`, but only one may call `read`."""
    return CudaClock(device) if is_gpu(device) else HostClock()
