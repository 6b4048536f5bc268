"""Start this host's worker processes, forward signals to them, and make sure that all of them exit.

`WorkerPool.supervise` is the polling loop of every kind of run. The kinds differ only in what follows a worker's exit:

    `run_together`   All ranks end when one dies.
    `elastic`        The others continue, and a replacement may start.
    `job_monitor`    The others may finish a save, and all hosts decide together.

The pool adds OMP_NUM_THREADS, sockets bound to one address, the fork server, an immediate exit on a second signal, and
the cleanup of leftover processes.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import threading
import time
import uuid
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any

import psutil

from trainingkit.cluster.interface import LOOPBACK, interface_variables
from trainingkit.cluster.machine import DEFAULT_THREADS
from trainingkit.cluster.membership.leave_request import is_leave_requested
from trainingkit.cluster.network import serve_store
from trainingkit.cluster.rank import HOST_SLOT, OWN_LAUNCH, HostSlot
from trainingkit.core import command_state
from trainingkit.core.errors import ClusterError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import print_line
from trainingkit.launch import console
from trainingkit.launch.workers.fork_server import forked_workers

POLL_S = 0.1
CRASH_GRACE_S = 30.0
"""How long the other ranks of `run_together` get to end after a crash."""
REAP_S = 5.0
REPEAT_S = 0.5
"""A SIGTERM within this time of the first signal is a duplicate, as `timeout` sends, and not a second request."""
BAR_LINES = 3
"""The height of a worker's progress bar, whose second line wraps in a terminal of 80 columns."""
AGENT_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1)
"""The signals that are forwarded, besides SIGINT."""


@dataclass(frozen=True)
class LaunchResult:
    """Describes how a launch ended.

    Args:
        crashed: The first rank that exited abnormally, and how, such as "killed by SIGKILL" or "exit code 3".
        signal: The signal that stopped the launch, if any.
    """

    crashed: dict[int, str] = field(default_factory=dict)
    signal: signal.Signals | None = None


@dataclass(frozen=True)
class Worker:
    """A process that `WorkerPool.start` has started. Its local rank selects its GPU.

    Args:
        signals_children: Whether signals go to its whole process group.
    """

    local_rank: int
    process: Any
    signals_children: bool = False

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has ended."""
        with contextlib.suppress(ProcessLookupError):
            if self.signals_children and self.process.poll() is None:
                os.killpg(self.process.pid, number)
            else:
                self.process.send_signal(number)


class WorkerPool:
    """This host's workers, which run `python ARGUMENTS`. Use it as a context manager.

    Inside the context, signals are forwarded to the workers. A second Ctrl-C kills them and raises KeyboardInterrupt.
    While `leave_notice` is set, so does a second SIGTERM.

    Args:
        arguments: The interpreter's arguments, such as ("-m", "package.module", "argument").
        size: The number of workers.
        threads: Each worker's OMP_NUM_THREADS, unless the environment already sets it.
        grace_s: Seconds between forwarding a signal and SIGKILL.
        slot: This host's part in a multi-host or elastic run. Workers must call `apply_host_slot`. Without a slot,
            they listen on loopback only.
        variables, folder: Further environment variables, and the working folder, of the workers.
        interrupt_notice: What to print when the first Ctrl-C is forwarded.
        needs_time: While it returns True, the grace period is renewed.

    Attributes:
        running: The workers that `poll` has not returned yet.
        signal: The first signal that was forwarded to them, if any.
        leave_notice: What to print instead of `interrupt_notice`, if SIGTERM and Ctrl-C make this host leave.
        is_loading: Whether the workers have nothing to save yet. They then get SIGTERM for Ctrl-C, because a
            KeyboardInterrupt inside an import prints a traceback, or is swallowed.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        size: int,
        *,
        threads: int,
        grace_s: float,
        slot: HostSlot | None = None,
        variables: Mapping[str, str] | None = None,
        folder: Path | None = None,
        interrupt_notice: str = "",
        needs_time: Callable[[], bool] = bool,
    ) -> None:
        self.size = size
        self.first_rank = slot.first_rank if slot else 0
        self.running: list[Worker] = []
        self.signal: signal.Signals | None = None
        self.leave_notice = ""
        self.is_loading = False
        self._leaving_since: float | None = None
        self._has_leave_request = False
        self._arguments = tuple(arguments)
        self._environment = _worker_environment(threads, slot)
        self._variables = variables or {}
        self._folder = folder
        self._grace_s = grace_s
        self._interrupt_notice = interrupt_notice
        self._needs_time = needs_time
        self._kill_at = float("inf")
        self._must_hold: Callable[[Worker, signal.Signals], bool] | None = None
        self._held: list[tuple[Worker, signal.Signals]] = []
        self._runs_together = False
        ignores_hangup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN  # set by `console` or by nohup
        self._signals = [number for number in AGENT_SIGNALS if number != signal.SIGHUP or not ignores_hangup]
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> WorkerPool:
        command_state.note_workers_start()
        console.detach()
        with contextlib.ExitStack() as stack:
            for context in (self._environment, reap_children(), forked_workers()):
                stack.enter_context(context)
            if threading.current_thread() is threading.main_thread():
                for number in (signal.SIGINT, *self._signals):
                    stack.callback(signal.signal, number, signal.signal(number, self._forward_signal))
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *_error: object) -> None:
        self._cleanup.close()

    def supervise(self, environment: Mapping[str, str], is_busy: Callable[[], bool] = bool) -> Iterator[list[Worker]]:
        """Start all workers, and regularly yield those that have exited, until none runs and `is_busy` is false."""
        for local_rank in range(self.size):
            self.start(local_rank, environment)
        while self.running or is_busy():
            time.sleep(POLL_S)
            yield self.poll()

    def run_together(self, should_kill: Callable[[], bool]) -> LaunchResult:
        """Run all workers with torchrun's variables, until they have ended or one of them has crashed.

        Args:
            should_kill: Once it is true, the workers are killed, and no crash is reported.
        """
        if self.signal is not None:
            return LaunchResult(signal=self.signal)
        self._runs_together = True
        store = serve_store(LOOPBACK)
        environment = {
            "WORLD_SIZE": str(self.size),
            "GROUP_RANK": "0",
            "GROUP_WORLD_SIZE": "1",
            "MASTER_ADDR": LOOPBACK,
            "MASTER_PORT": str(store.port),
            "TORCHELASTIC_RUN_ID": uuid.uuid4().hex,
            "TORCHELASTIC_RESTART_COUNT": "0",
            "TORCHELASTIC_MAX_RESTARTS": "0",
            "TORCH_NCCL_ASYNC_ERROR_HANDLING": os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1"),
        }
        crashed: dict[int, str] = {}
        crashed_at = float("inf")
        is_killed = False
        for ended in self.supervise(environment):
            for worker in ended:
                if (code := worker.process.poll()) and not crashed and self.signal is None:
                    crashed[self.first_rank + worker.local_rank] = describe_exit(code)
                    crashed_at = time.monotonic()
                    for other in self.running:
                        other.send_signal(signal.SIGTERM)
            is_killed = is_killed or (bool(self.running) and should_kill())
            if is_killed or time.monotonic() > crashed_at + CRASH_GRACE_S:
                self.stop(signal.SIGKILL)
        return LaunchResult({} if is_killed or self.signal else crashed, self.signal)

    def start(self, local_rank: int, environment: Mapping[str, str]) -> None:
        """Start one worker, in a session of its own. Raise `ClusterError` if that fails."""
        from torch.distributed.elastic.multiprocessing.subprocess_handler import get_subprocess_handler

        variables = {
            "LOCAL_RANK": str(local_rank),
            "LOCAL_WORLD_SIZE": str(self.size),
            "TORCHELASTIC_USE_AGENT_STORE": "True",
            **self._variables,
            **environment,
        }
        if self._runs_together:
            variables["RANK"] = str(local_rank)
        else:
            failpoint("worker.spawn")
        arguments = ("-u", *self._arguments)
        try:
            with contextlib.chdir(self._folder) if self._folder else contextlib.nullcontext():
                handler = get_subprocess_handler(sys.executable, arguments, variables, "", "", local_rank)
        except OSError as error:
            raise ClusterError(
                f"The workers could not be started: {error}",
                field="workers",
                found=str(self.size),
                next_step="Try --workers 1, which needs no launcher.",
            ) from error
        self.running.append(Worker(local_rank, handler.proc, self._runs_together))
        if self.signal is not None:  # It arrived before this worker existed, which has nothing to save.
            handler.proc.send_signal(signal.SIGKILL)

    def hold_signals(self, must_hold: Callable[[Worker, signal.Signals], bool]) -> None:
        """Delay each signal while `must_hold(worker, signal)` is true. The grace period still applies."""
        self._must_hold = must_hold

    def poll(self) -> list[Worker]:
        """Return the workers that have exited since the last call. Kill any whose grace period has expired."""
        if self._kill_at < float("inf") and self._needs_time():
            self._kill_at = time.monotonic() + self._grace_s
        elif time.monotonic() > self._kill_at:
            for worker in self.running:
                worker.send_signal(signal.SIGKILL)
        for worker, number in list(self._held):
            if not (worker in self.running and self._must_hold and self._must_hold(worker, number)):
                self._held.remove((worker, number))
                worker.send_signal(number)
        ended = [worker for worker in self.running if worker.process.poll() is not None]
        self.running = [worker for worker in self.running if worker not in ended]
        return ended

    def kill_after_grace(self) -> None:
        """Kill the workers that have not ended after the grace period."""
        self._kill_at = min(self._kill_at, time.monotonic() + self._grace_s)

    def stop(self, number: signal.Signals) -> None:
        """Send a signal to all workers, and kill them if they have not ended after the grace period."""
        self.kill_after_grace()
        for worker in self.running:
            if self._must_hold is None:
                worker.send_signal(number)
            else:
                self._held.append((worker, number))

    def _forward_signal(self, number: int, _frame: FrameType | None) -> None:
        received = signal.Signals(number)
        if received == signal.SIGTERM and not self._has_leave_request and is_leave_requested(os.getpid()):
            self._has_leave_request = True
            if self.signal is not None:  # The workers are already saving, and `leave` must not end that.
                return
        if self._leaving_since is not None and received in (signal.SIGINT, signal.SIGTERM):
            if received == signal.SIGINT or time.monotonic() - self._leaving_since > REPEAT_S:
                _on_second_interrupt(number, None)
            return
        if self.leave_notice and received in (signal.SIGINT, signal.SIGTERM):
            self._leaving_since = time.monotonic()
            with contextlib.suppress(OSError, RuntimeError):  # the terminal may be gone, or a write be in progress
                print_notice(self.leave_notice)
        elif received == signal.SIGINT:
            signal.signal(signal.SIGINT, _on_second_interrupt)
            if self._interrupt_notice and not self.is_loading:
                print_notice(self._interrupt_notice)
        self.signal = self.signal or received
        self.stop(signal.SIGTERM if self.is_loading and received == signal.SIGINT else received)


def print_notice(text: str) -> None:
    """Print a line while workers run. On a terminal, leave room for their progress bar, which redraws upward."""
    if sys.stdout.isatty():
        text = "\n" + text + "\n" * (BAR_LINES - 1)
    print_line(text)


def launch(
    arguments: Sequence[str], *, workers: int, threads: int, grace_s: float, should_kill: Callable[[], bool] = bool
) -> LaunchResult:
    """Run `python ARGUMENTS` as `workers` ranks on this host, and wait for them. See `WorkerPool` for the arguments."""
    with WorkerPool(arguments, workers, threads=threads, grace_s=grace_s) as pool:
        return pool.run_together(should_kill)


def describe_exit(exit_code: int) -> str:
    """Describe how a process ended, as in "killed by SIGKILL" or "exit code 3"."""
    if exit_code >= 0:
        return f"exit code {exit_code}"
    try:
        name = signal.Signals(-exit_code).name
    except ValueError:
        name = f"signal {-exit_code}"
    return f"killed by {name}"


@contextlib.contextmanager
def reap_children() -> Iterator[None]:
    """Kill all descendants started in this context when it exits."""
    before = {child.pid for child in psutil.Process().children(recursive=True)}
    try:
        yield
    finally:
        psutil.wait_procs(_kill_children(except_pids=before), timeout=REAP_S)


@contextlib.contextmanager
def _worker_environment(threads: int, slot: HostSlot | None) -> Iterator[None]:
    """Set the environment variables that workers inherit, until the context exits."""
    before = dict(os.environ)
    if slot is None:
        os.environ.update(interface_variables(LOOPBACK))
    else:
        os.environ.update(interface_variables(slot.local_addr) | before)
        os.environ[HOST_SLOT] = json.dumps(asdict(slot))
    os.environ[OWN_LAUNCH] = str(os.getpid())
    if "OMP_NUM_THREADS" not in os.environ:
        os.environ["OMP_NUM_THREADS"] = str(threads)
        os.environ[DEFAULT_THREADS] = str(threads)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


def _kill_children(*, except_pids: Container[int] = ()) -> list[psutil.Process]:
    killed = [child for child in psutil.Process().children(recursive=True) if child.pid not in except_pids]
    for child in killed:
        with contextlib.suppress(psutil.NoSuchProcess):
            child.kill()
    return killed


def _on_second_interrupt(number: int, _frame: FrameType | None) -> None:
    _kill_children(except_pids=console.tee_pids())
    if number == signal.SIGINT:
        raise KeyboardInterrupt
    raise KeyboardInterrupt("a second SIGTERM")
