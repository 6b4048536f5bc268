"""Start and watch the workers of an elastic run. torchrun's agent cannot: it ends all workers when one of them dies."""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import FrameType
from typing import Any

from trainingkit.cluster.fork_server import forked_workers
from trainingkit.cluster.launch import AGENT_SIGNALS, describe_exit, reap_children, worker_environment
from trainingkit.cluster.rank import HostSlot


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
