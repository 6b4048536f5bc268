"""How ranks agree on anything other than gradients, such as the loss and requests to stop.

There is one small all-reduce per step (`ControlChannel`), and occasional blocking ones (`Collectives`).
"""

from __future__ import annotations

import math
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import torch
from torch.distributed import ProcessGroup

from trainingkit.cluster.deadline import Deadline
from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.membership.leave_request import is_leave_requested
from trainingkit.core.outcome import read_stop_requester
from trainingkit.device import HostCopy
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.sync.control import ControlSum, max_over_ranks, round_timings
from trainingkit.trainer.loss import mean_loss

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1)
STOP_FILE_POLL_S = 0.25
"""Seconds between checks for the stop file, which can be slow on a network file system."""
STOP_FILE_REASON = "a stop request"
LEAVE_REASON = "`trainingkit leave`"


class Control(NamedTuple):
    """The slots of the per-step control all-reduce. To add a slot, add a field before `speeds`.

    Each rank fills in its own values and receives the sums, so a flag is nonzero if any rank has set it. A rank
    repeats a request until it is served. Only `suspect` is sent once.

    Attributes:
        stop: A signal or the stop file asks to interrupt the run.
        leave: The rank asks to leave an elastic run, which continues without it.
        finish: `kit.request_stop` was called.
        save: `kit.request_save` was called.
        snapshot_due: The time between snapshots has elapsed.
        defer_snapshot: `kit.keep` holds tensors that the script may update after `kit.step`.
        admit: A worker is ready to join.
        suspect: The rank's latest gradient was not finite, or far larger than its recent ones.
        findings: The guard of the weights has found a write, or an obstacle to local steps.
        has_gradient: The loss requires a gradient.
        weight: The denominator of the mean loss.
        weighted_loss: The mean loss times `weight`.
        tokens: The number of tokens in the step.
        speeds: Measurements for load balancing. Each rank fills its own part and leaves the rest zero.
        solo_speeds: Each host's speed alone, relative to the run's (`cluster.speed`).
        late: For each host, whether it has missed a deadline. It is empty in a run without deadlines.
    """

    stop: float = 0.0
    leave: float = 0.0
    finish: float = 0.0
    save: float = 0.0
    snapshot_due: float = 0.0
    defer_snapshot: float = 0.0
    admit: float = 0.0
    suspect: float = 0.0
    findings: float = 0.0
    has_gradient: float = 0.0
    weight: float = 0.0
    weighted_loss: float = 0.0
    tokens: float = 0.0
    speeds: Sequence[float] = ()
    solo_speeds: Sequence[float] = ()
    late: Sequence[float] = ()


_SCALARS = Control._fields.index("speeds")


class ControlChannel:
    """Sums a `Control` over ranks asynchronously, so that the latency overlaps with backward.

    On a GPU, the loss and the token count are not yet known when backward is queued. A helper thread waits for them and
    sums them in a second all-reduce, which also overlaps with backward. During local steps, several are in flight.

    Args:
        group: A Gloo group that only the training thread uses, or None in a single process.
        speeds: The length of `Control.speeds`.
        loss_group: A Gloo group for the helper thread. Without it, several ranks wait for the GPU in `start`.
        solo_speeds: Returns this rank's part of `Control.solo_speeds`, which `start` fills in.
        deadline: With a lag above 1, the sums omit a host that misses it. `start` also fills in `Control.late`.
    """

    def __init__(
        self,
        group: ProcessGroup | None,
        *,
        speeds: int = 0,
        loss_group: ProcessGroup | None = None,
        solo_speeds: Callable[[], list[float]] = list,
        deadline: Deadline | None = None,
    ) -> None:
        self.single_process = group is None
        self._solo_speeds = solo_speeds
        self._deadline = deadline
        self._helper = None if loss_group is None else ThreadPoolExecutor(1, thread_name_prefix="loss-sum")
        widths = _Widths(speeds, len(solo_speeds()), late=0 if deadline is None else len(deadline.hosts))
        self._new_sum = partial(_StepSum, group, widths, loss_group, self._helper)
        self._sums = deque([self._new_sum()])
        self._no_sums = self._sums[0].wait()
        self._suspects = 0.0

    def start(self, values: Control, readback: StepReadback | None = None, *, lag: int = 1) -> None:
        """Start the all-reduce of this rank's values. A `readback` supplies `weighted_loss` and `tokens`.

        Args:
            lag: How many all-reduces to keep, including this one.
        """
        if not self.single_process:
            self._make_room(lag)
        if self._deadline is not None:
            late = self._deadline.take_late()
            values = values._replace(late=[float(host in late) for host in range(len(self._deadline.hosts))])
        self._sums[-1].start(values, self._solo_speeds, readback, self._deadline if lag > 1 else None)

    def wait(self, *, with_loss: bool = True) -> Control:
        """Wait for all all-reduces, and return the sums of the latest, or zeros before the first one.

        Args:
            with_loss: If false, no GPU is waited for, and `weighted_loss` and `tokens` may be missing.
        """
        *earlier, latest = self._sums
        for step_sum in earlier:
            step_sum.wait()
        return latest.wait(with_loss=with_loss)

    def take(self, lag: int = 1) -> Control:
        """Return the sums from `lag` steps before the next all-reduce, to act on them. All ranks must do so alike.

        If the lag has shrunk, they include `suspect` of the skipped steps. If it has grown, they are empty at first.
        Sums that were taken before do not raise their suspicion or ask for their snapshot again.
        """
        if self.single_process:
            return self._sums[0].wait()
        due = len(self._sums) - lag
        if due < 0:
            return self._no_sums._replace(defer_snapshot=self._sums[0].wait().defer_snapshot)
        is_repeated = self._sums[due].is_taken
        for index in range(due + 1):
            self._suspects += self._sums[index].take_suspects()
        control = self._sums[due].wait()._replace(suspect=self._suspects)
        self._suspects = 0.0
        return control._replace(save=0.0, snapshot_due=0.0) if is_repeated else control

    def close(self) -> None:
        """End the helper thread."""
        if self._helper is not None:
            self._helper.shutdown()

    def _make_room(self, lag: int) -> None:
        """Put an idle all-reduce last. The oldest is reused once the caller has read it."""
        while len(self._sums) > lag:
            self._suspects += self._sums.popleft().take_suspects()
        if len(self._sums) < lag:
            self._sums.append(self._new_sum())
        else:
            self._suspects += self._sums[0].take_suspects()
            self._sums.rotate(-1)


class _Widths(NamedTuple):
    """The lengths of the sequences in a `Control`."""

    speeds: int
    solo_speeds: int
    late: int


class _StepSum:
    """One all-reduce of a `ControlChannel`. It can be started again once it has finished."""

    def __init__(
        self,
        group: ProcessGroup | None,
        widths: _Widths,
        loss_group: ProcessGroup | None,
        helper: ThreadPoolExecutor | None,
    ) -> None:
        self.single_process = group is None
        self._sum = ControlSum(group, width=_SCALARS + sum(widths))
        self._widths = widths
        self._no_speeds = (0.0,) * widths.speeds
        self._result: Control | None = Control(speeds=self._no_speeds)
        self._loss_sum = ControlSum(loss_group, width=3)
        self._helper = helper
        self.is_taken = True
        self._late_sums: Callable[[], list[float]] | None = None

    def start(
        self,
        values: Control,
        solo_speeds: Callable[[], list[float]],
        readback: StepReadback | None,
        deadline: Deadline | None,
    ) -> None:
        self.is_taken = False
        self._late_sums = None
        if readback is not None:
            values = self._start_loss_all_reduce(values, readback, deadline)
        if self.single_process:
            self._result = values
            return
        *scalars, speeds, _, late = values
        speeds = round_timings(speeds) if self._sum.uses_root else speeds
        self._result = None
        self._sum.start([*scalars, *(speeds or self._no_speeds), *round_timings(solo_speeds()), *late], deadline)

    def wait(self, *, with_loss: bool = True) -> Control:
        if self._result is None:
            sums = self._sum.finish()
            speeds_end = _SCALARS + self._widths.speeds
            solo_end = speeds_end + self._widths.solo_speeds
            sequences = sums[_SCALARS:speeds_end], tuple(sums[speeds_end:solo_end]), tuple(sums[solo_end:])
            self._result = Control._make([*sums[:_SCALARS], *sequences])
        if with_loss and self._late_sums is not None:
            weighted_loss, tokens, weight = self._late_sums()
            if weight and not math.isclose(weight, self._result.weight):  # A host has missed one of the two sums.
                weighted_loss *= self._result.weight / weight
            self._result, self._late_sums = self._result._replace(weighted_loss=weighted_loss, tokens=tokens), None
        return self._result

    def take_suspects(self) -> float:
        """Wait for the sum of `suspect` and return it, or 0 if it has been taken already."""
        if self.is_taken:
            return 0.0
        self.is_taken = True
        return self.wait().suspect

    def _start_loss_all_reduce(self, values: Control, readback: StepReadback, deadline: Deadline | None) -> Control:
        def read() -> list[float]:
            loss, tokens = readback.wait()
            return [loss * values.weight if values.weight else 0.0, tokens, values.weight]

        def finish() -> list[float]:
            started.result()
            return self._loss_sum.finish()

        if self.single_process:
            self._late_sums = read
        elif self._helper is not None:
            started = self._helper.submit(lambda: self._loss_sum.start(read(), deadline))
            self._late_sums = finish
        else:
            weighted_loss, tokens, _ = read()
            return values._replace(weighted_loss=weighted_loss, tokens=tokens)
        return values


class Collectives:
    """Blocking collectives over the current workers, for objects that outlive a process group.

    Args:
        group: Returns the current control group, or None in a single process.
    """

    def __init__(self, group: Callable[[], ProcessGroup | None]) -> None:
        self._group = group

    @cpu_default_device()
    def sum(self, *values: float) -> list[float]:
        """Sum each value over all ranks."""
        control = ControlSum(self._group(), width=len(values))
        control.start(list(values))
        return control.finish()

    def mean(self, value: float) -> float:
        """Average a value over all ranks."""
        total, ranks = self.sum(value, 1.0)
        return total / ranks

    def any(self, flag: bool) -> bool:
        """Return whether any rank has set the flag."""
        return self.sum(flag)[0] > 0

    def max(self, values: Sequence[float]) -> list[float]:
        """Return the maximum of each value over all ranks."""
        return max_over_ranks(self._group(), values)

    @cpu_default_device()
    def min(self, count: int) -> int:
        """Return the smallest count of all ranks."""
        return -int(self.max([-count])[0])

    def gather[T](self, value: T, *, doing: str) -> list[T]:
        """Return the values of all ranks in rank order. `doing` names the operation in error messages."""
        return on_all_ranks(self._group(), lambda: value, doing=doing)

    def barrier(self) -> None:
        """Wait for all ranks."""
        self.sum(0.0)


class StopRequest:
    """Detects a request to interrupt the run after the current step: a signal, or the file `stop` in the run folder.

    Schedulers send SIGTERM before preemption, and `sbatch --signal=USR1@120` sends SIGUSR1. A second SIGINT ends the
    process immediately. SIGHUP is a request only where it would otherwise kill the process unsaved.

    Attributes:
        requested: The name of the signal, `STOP_FILE_REASON`, the reason given to `request`, or None.
        leaves: Whether that request is only for this host to leave an elastic run, and not for all hosts to stop.
        leaves_on_signal: Whether SIGTERM and SIGINT are such requests. SIGUSR1 and the file never are.
        can_leave: Whether the run continues without this host, so that `trainingkit leave` is such a request.
        requester: The machine from which the signal or the file has come, or "".
        signaled_s: The monotonic time of the first signal, at which the grace period began.
    """

    def __init__(self) -> None:
        self.requested: str | None = None
        self.leaves = self.leaves_on_signal = False
        self.can_leave = False
        self.requester = ""
        self.signaled_s = math.inf
        self._file: Path | None = None
        self._polled_s = -STOP_FILE_POLL_S
        self._previous_handlers: dict[int, Any] = {}

    def install(self, file: Path | None = None) -> None:
        """Start watching `file`. On the main thread, also install the signal handlers, once."""
        self._file = file
        if self._previous_handlers or threading.current_thread() is not threading.main_thread():
            return
        hangup = [signal.SIGHUP] if signal.getsignal(signal.SIGHUP) == signal.SIG_DFL else []
        for number in (*STOP_SIGNALS, *hangup):
            self._previous_handlers[number] = signal.signal(number, self._on_signal)

    def request(self, reason: str, *, leave: bool = False) -> None:
        """Ask for a stop from within this process, or with `leave`, for this host to leave. A stop takes precedence."""
        if self.requested is None or (self.leaves and not leave):
            self.requested, self.leaves = reason, leave

    def poll(self) -> bool:
        """Return whether a stop has been requested. The stop file is checked periodically, not on every call."""
        is_watching = self.requested is None or self.leaves
        if is_watching and self._file is not None and time.monotonic() - self._polled_s >= STOP_FILE_POLL_S:
            self._polled_s = time.monotonic()
            if self._file.exists():
                self.requester = read_stop_requester(self._file)
                self.request(STOP_FILE_REASON)
        return self.requested is not None

    def restore(self) -> None:
        """Restore the previous signal handlers."""
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)
        self._previous_handlers = {}

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number == signal.SIGINT and self.requested == signal.Signals.SIGINT.name:
            raise KeyboardInterrupt
        self.requester = self.requester or socket.gethostname()
        self.signaled_s = min(self.signaled_s, time.monotonic())
        if number == signal.SIGTERM and self.can_leave and is_leave_requested():
            self.request(LEAVE_REASON, leave=True)
            return
        self.leaves = self.leaves_on_signal and number != signal.SIGUSR1 and (self.leaves or self.requested is None)
        self.requested = signal.Signals(number).name


class StepReadback:
    """Brings a step's losses and token count from the GPU to the host without blocking the training thread."""

    def __init__(self, losses: Sequence[torch.Tensor], weights: Sequence[float], tokens: int | torch.Tensor) -> None:
        self._losses = [_start_copy(loss) for loss in losses]
        self._weights = list(weights)
        self._tokens = _start_copy(tokens)

    def wait(self) -> tuple[float, int]:
        """Return the weighted mean loss and the number of tokens. Any thread may call this."""
        return mean_loss([loss.wait() for loss in self._losses], self._weights), int(self._tokens.wait())


def _start_copy(value: int | torch.Tensor) -> HostCopy:
    """Copy a scalar. A tensor subclass, such as DTensor, is read at once, because it may need a collective."""
    if type(value) is torch.Tensor:
        return HostCopy(value)
    return HostCopy(torch.tensor(float(value), dtype=torch.float64, device="cpu"))
