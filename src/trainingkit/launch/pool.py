"""Start this host's worker processes, forward signals to them, and leave none of them behind."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import sys
import threading
import time
import uuid
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from types import FrameType
from typing import Any

import psutil

from trainingkit.cluster.interface import LOOPBACK, interface_variables
from trainingkit.cluster.network import serve_store
from trainingkit.cluster.rank import HOST_SLOT, OWN_LAUNCH, HostSlot
from trainingkit.compat.distributed import launch_config
from trainingkit.core.errors import ClusterError
from trainingkit.launch.fork_server import forked_workers

POLL_S = 0.25
REAP_S = 5.0
AGENT_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1)


@dataclass(frozen=True)
class LaunchResult:
    """Describes how a launch ended.

    Args:
        crashed: The first rank that exited abnormally, and how, such as "killed by SIGKILL" or "exit code 3".
        signal: The signal that stopped the launch, if any.
    """

    crashed: dict[int, str] = field(default_factory=dict)
    signal: signal.Signals | None = None


def launch(
    arguments: Sequence[str],
    *,
    workers: int,
    threads: int,
    grace_s: float,
    on_interrupt: Callable[[], None] = lambda: None,
    slot: HostSlot | None = None,
    should_kill: Callable[[], bool] | None = None,
) -> LaunchResult:
    """Run `python ARGUMENTS` as `workers` ranks and wait for them.

    Args:
        arguments: The interpreter's arguments, such as ("-m", "package.module", "argument").
        threads: Each worker's OMP_NUM_THREADS, unless the environment already sets it.
        grace_s: Seconds between forwarding a signal and SIGKILL.
        on_interrupt: Called when the first Ctrl-C is forwarded.
        slot: This host's part in a multi-host run. Workers must call `apply_host_slot`. Without a slot, the launch
            listens on loopback only.
        should_kill: Polled from another thread. If it returns True, the workers are killed and no crash is reported.

    Raises:
        ClusterError: If the agent cannot start.
        KeyboardInterrupt: After a second Ctrl-C has killed the workers.
    """
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, SignalException
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
    from torch.distributed.launcher.api import elastic_launch

    _quiet_agent()
    store = serve_store(LOOPBACK)  # the agent reuses it instead of listening on all addresses
    config = launch_config(
        min_nodes=1,
        max_nodes=1,
        nproc_per_node=workers,
        run_id=uuid.uuid4().hex,
        rdzv_backend="static",
        rdzv_endpoint=f"{LOOPBACK}:{store.port}",
        rdzv_configs={"rank": 0},
        local_addr=LOOPBACK,
        max_restarts=0,
        monitor_interval=0.1,
        logs_specs=DefaultLogsSpecs(),
        shutdown_timeout=max(1, round(grace_s)),
        signals_to_handle=",".join(number.name for number in AGENT_SIGNALS),
    )
    with (
        worker_environment(threads, slot),
        reap_children(),
        forked_workers(),
        _interrupts(on_interrupt),
        _kill_when(should_kill) as killed,
    ):
        try:
            elastic_launch(config, sys.executable)(*arguments)
        except ChildFailedError as error:
            if killed.is_set():
                return LaunchResult()
            rank, failure = error.get_first_failure()
            return LaunchResult(crashed={rank + (slot.first_rank if slot else 0): describe_exit(failure.exitcode)})
        except SignalException as error:
            return LaunchResult(signal=error.sigval)
        except (RuntimeError, OSError, ValueError) as error:
            raise ClusterError(
                f"The workers could not be started: {error}",
                field="workers",
                found=str(workers),
                next_step="Try --workers 1, which needs no launcher.",
            ) from error
    return LaunchResult()


def _quiet_agent() -> None:
    """Silence the agent's warnings, which duplicate ours. Each of its modules sets its own log level."""
    for name in list(logging.root.manager.loggerDict):
        if name.startswith("torch.distributed.elastic"):
            logging.getLogger(name).setLevel(logging.CRITICAL)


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
def worker_environment(threads: int, slot: HostSlot | None) -> Iterator[None]:
    """Set the environment variables that workers inherit, until the context exits."""
    before = dict(os.environ)
    if slot is None:
        os.environ.update(interface_variables(LOOPBACK))
    else:
        os.environ.update(interface_variables(slot.local_addr) | before)
        os.environ[HOST_SLOT] = json.dumps(asdict(slot))
    os.environ[OWN_LAUNCH] = str(os.getpid())
    os.environ.setdefault("OMP_NUM_THREADS", str(threads))
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


@contextlib.contextmanager
def _kill_when(condition: Callable[[], bool] | None) -> Iterator[threading.Event]:
    """Poll `condition` in a thread and kill the workers once it holds. The yielded event records that it did."""
    killed, finished = threading.Event(), threading.Event()
    before = {child.pid for child in psutil.Process().children(recursive=True)}

    def poll() -> None:
        while condition is not None and not finished.wait(POLL_S):
            if condition():
                killed.set()
                _kill_children(but=before)

    thread = threading.Thread(target=poll, name="trainingkit-launch", daemon=True)
    thread.start()
    try:
        yield killed
    finally:
        finished.set()
        thread.join()


@contextlib.contextmanager
def reap_children() -> Iterator[None]:
    """Kill all descendants started in this context when it exits."""
    before = {child.pid for child in psutil.Process().children(recursive=True)}
    try:
        yield
    finally:
        psutil.wait_procs(_kill_children(but=before), timeout=REAP_S)


def _kill_children(*, but: Container[int] = ()) -> list[psutil.Process]:
    killed = [child for child in psutil.Process().children(recursive=True) if child.pid not in but]
    for child in killed:
        with contextlib.suppress(psutil.NoSuchProcess):
            child.kill()
    return killed


@contextlib.contextmanager
def _interrupts(on_interrupt: Callable[[], None]) -> Iterator[None]:
    """Forward the first SIGINT to the workers through the agent, and kill them on the second.

    All signal handlers are restored afterwards, because the agent does not remove its own.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    from torch.distributed.elastic.multiprocessing import SignalException

    def first(number: int, _frame: FrameType | None) -> None:
        signal.signal(signal.SIGINT, _second_interrupt)
        on_interrupt()
        raise SignalException("interrupted", sigval=signal.Signals(number))

    before = {number: signal.getsignal(number) for number in (signal.SIGINT, *AGENT_SIGNALS)}
    signal.signal(signal.SIGINT, first)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _second_interrupt(_number: int, _frame: FrameType | None) -> None:
    _kill_children()
    raise KeyboardInterrupt


@dataclass(frozen=True)
class Worker:
    """A worker process. `slot` is its LOCAL_RANK, which selects its GPU."""

    slot: int
    process: Any

    @property
    def how_it_ended(self) -> str:
        """A phrase such as "killed by SIGKILL"."""
        return describe_exit(self.process.poll())


class WorkerPool:
    """This host's running workers. Create it with `open_pool`.

    Attributes:
        signal: The first signal that the launcher received and forwarded, if any.
    """

    def __init__(self, arguments: Sequence[str], size: int, grace_s: float) -> None:
        self.running: list[Worker] = []
        self.signal: signal.Signals | None = None
        self._arguments = tuple(arguments)
        self._size = size
        self._grace_s = grace_s
        self._kill_at = float("inf")

    def start(self, slot: int, environment: Mapping[str, str]) -> None:
        """Start one worker, in a session of its own."""
        from torch.distributed.elastic.multiprocessing.subprocess_handler import get_subprocess_handler

        variables = {
            "LOCAL_RANK": str(slot),
            "LOCAL_WORLD_SIZE": str(self._size),
            "TORCHELASTIC_USE_AGENT_STORE": "True",
        }
        handler = get_subprocess_handler(
            sys.executable, ("-u", *self._arguments), {**variables, **environment}, "", "", slot
        )
        self.running.append(Worker(slot, handler.proc))

    def poll(self) -> list[Worker]:
        """Return the workers that have ended since the last call, and kill those that outlast a stop request."""
        if time.monotonic() > self._kill_at:
            self.stop(signal.SIGKILL)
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
            with contextlib.suppress(ProcessLookupError):
                worker.process.send_signal(number)


@contextlib.contextmanager
def open_pool(
    arguments: Sequence[str],
    slot: HostSlot,
    *,
    size: int,
    threads: int,
    grace_s: float,
    on_interrupt: Callable[[], None],
) -> Iterator[WorkerPool]:
    """Yield an empty pool that forwards signals to its workers, and kill what is left of them afterwards.

    The arguments are those of `cluster.launch.launch`. A second Ctrl-C raises KeyboardInterrupt.
    """
    pool = WorkerPool(arguments, size, grace_s)

    def forward(number: int, _frame: FrameType | None) -> None:
        if number == signal.SIGINT:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            on_interrupt()
        pool.signal = pool.signal or signal.Signals(number)
        pool.stop(signal.Signals(number))

    with worker_environment(threads, slot), reap_children(), forked_workers(), contextlib.ExitStack() as handlers:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGINT, *AGENT_SIGNALS):
                handlers.callback(signal.signal, number, signal.signal(number, forward))
        yield pool
