"""Time the parts of a script's own loop that it would not need on one host, without blocking a GPU.

These are DDP's wait at the end of backward, the script's blocking collectives, and the functions that are marked with
`counts_as_wait`. They may nest, and a wait for one model also delays the others, so a process has one `WaitClock`.
"""

from __future__ import annotations

import contextlib
import functools
import math
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

import torch
from torch import nn

from trainingkit.cluster.star import StarWork
from trainingkit.compat.ddp import after_backward, before_ddp_waits
from trainingkit.compat.distributed import BLOCKING_CALLS
from trainingkit.compat.tensors import current_backward
from trainingkit.device import device_clock
from trainingkit.sync.alignment import BufferBroadcast
from trainingkit.sync.hooks import weak_hook

MAX_UNREAD = 1024


def counts_as_wait[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Mark a function whose time is a cost of training on several hosts. Calls from background threads are ignored."""

    @functools.wraps(function)
    def timed(*arguments: P.args, **keywords: P.kwargs) -> T:
        clock = None if torch.compiler.is_compiling() else WaitClock.current()
        if clock is None or (threading.get_ident() != clock.thread and current_backward() < 0):
            return function(*arguments, **keywords)
        began = clock.mark()
        result = function(*arguments, **keywords)
        clock.add(began)
        return result

    return timed


def read_waits() -> float | None:
    """Return this process's total waiting time in seconds, or None if no loop is being timed."""
    clock = WaitClock.current()
    return None if clock is None else clock.read_seconds()


class WaitClock:
    """Sums the waits of the thread that creates it. PyTorch's blocking calls are wrapped for as long as it lives."""

    _current: ClassVar[weakref.ref[WaitClock] | None] = None

    def __init__(self, device: torch.device) -> None:
        self._clock = device_clock(device)
        self.mark = self._clock.mark
        self.thread = threading.get_ident()
        self._unread: list[tuple[Any, Any]] = []
        self._total_s = 0.0
        self._counted_until_s = -math.inf
        self._backward_id = -1
        WaitClock._current = weakref.ref(self)
        for owner, name in (*BLOCKING_CALLS, (StarWork, "wait"), (BufferBroadcast, "__call__")):
            weakref.finalize(self, setattr, owner, name, vars(owner)[name])
            setattr(owner, name, counts_as_wait(getattr(owner, name)))

    @classmethod
    def current(cls) -> WaitClock | None:
        """Return this process's clock, if any loop is being timed."""
        return None if cls._current is None else cls._current()

    def watch_backward(self, parameters: Sequence[nn.Parameter], hooks: contextlib.ExitStack) -> None:
        """Time DDP's wait in each backward pass of a model, until `hooks` closes."""
        # One hook in each pass is enough, but any parameter may be unused.
        for parameter in {parameters[0], parameters[len(parameters) // 2], parameters[-1]}:
            if parameter.requires_grad:
                hooks.enter_context(parameter.register_hook(weak_hook(self._on_gradient)))

    def add(self, began: Any) -> None:
        """Record a wait from an earlier `mark` until now."""
        self._unread.append((began, self.mark()))
        if len(self._unread) > MAX_UNREAD:
            self.read_seconds()

    def read_seconds(self) -> float:
        """Return the total duration of the waits that have ended on the device."""
        times_s = self._clock.read([mark for marks in self._unread for mark in marks])
        intervals = list(zip(times_s[::2], times_s[1::2], strict=True))
        self._unread = [marks for marks, times in zip(self._unread, intervals, strict=True) if math.inf in times]
        for begin_s, end_s in sorted(times for times in intervals if math.inf not in times):
            self._total_s += max(0.0, end_s - max(begin_s, self._counted_until_s))
            self._counted_until_s = max(end_s, self._counted_until_s)
        return self._total_s

    def _on_gradient(self, _gradient: torch.Tensor) -> None:
        if self._backward_id == current_backward():
            return
        self._backward_id = current_backward()
        marks: list[Any] = []
        before_ddp_waits(lambda: marks.append(self.mark()))
        after_backward(lambda: self.add(marks[0]))
