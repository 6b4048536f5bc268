"""Keep PyTorch's CPU threads efficient when other processes compete for the CPUs.

OpenMP threads spin for milliseconds while they wait for each other. If another process has preempted one of them, the
others burn their own time slices, and every small operation takes a scheduler period. Fewer threads would avoid that,
but would round sums differently, so that results would depend on the load. The threads sleep while they wait instead.

`OMP_WAIT_POLICY` is read only when PyTorch is loaded, and sleeping is slower on an idle machine. However, GNU OpenMP
also stops spinning whenever it has more threads than CPUs (see `GOMP_SPINCOUNT` in its manual). An additional team of
idle threads therefore switches the policy at run time.

A thread that wakes would then still wait until the other process has used up its time slice. Since Linux 6.12, it can
avoid that by asking for shorter slices, which does not increase its share of the CPU.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

THREADS = Path("/proc/self/task")
POLICY_VARIABLES = ("OMP_WAIT_POLICY", "GOMP_SPINCOUNT")
POLL_S = 0.25
BUSY_SHARE = 0.2
"""The CPUs are contended if a thread waits for one during this share of the time."""
NOTICE_POLLS, CALM_POLLS = 8, 20
"""The consecutive polls with contention before the user is told, and those without it before threads spin again."""
SHORT_SLICE_NS = 100_000
SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
"""The numbers of this system call, for which older C libraries have no function."""
NOTICE = (
    "Note: Other work is competing for the CPUs. While it does, waiting threads sleep instead of spinning, "
    "which does not change the results."
)


class ContentionMonitor:
    """Makes idle OpenMP threads sleep instead of spinning while this process has to compete for CPUs.

    Args:
        read_waits: Returns each thread's total seconds in the run queue.

    Attributes:
        is_backing_off: Whether waiting threads currently sleep.
        notices: Receives one line for the user if contention persists.
    """

    def __init__(self, read_waits: Callable[[], dict[str, float]] | None = None) -> None:
        self.is_backing_off = False
        self.notices: list[str] = []
        self._read_waits = read_waits or run_queue_seconds
        self._waits_s: dict[str, float] = {}
        self._busy_polls = self._calm_polls = 0
        self._has_notified = False
        self._backoff = contextlib.ExitStack()

    @contextlib.contextmanager
    def watching(self, threads: int) -> Iterator[None]:
        """Poll in the background, if PyTorch uses several `threads` and their wait policy is not fixed."""
        if threads < 2 or _adjustable_openmp() is None:
            yield
            return
        stop = threading.Event()

        def watch() -> None:
            with self._backoff:
                self._waits_s, polled_s = self._read_waits(), time.monotonic()
                while not stop.wait(POLL_S):
                    before_s, polled_s = polled_s, time.monotonic()
                    self.poll(polled_s - before_s)

        with _running(watch, stop, "tk-contention"):
            yield

    def poll(self, elapsed_s: float) -> None:
        """Switch OpenMP threads between spinning and sleeping, based on run-queue waits in the last `elapsed_s`."""
        before, self._waits_s = self._waits_s, self._read_waits()
        longest_s = max((total - before.get(thread, 0.0) for thread, total in self._waits_s.items()), default=0.0)
        is_busy = longest_s > BUSY_SHARE * elapsed_s
        self._busy_polls, self._calm_polls = (self._busy_polls + 1, 0) if is_busy else (0, self._calm_polls + 1)
        if is_busy and not self.is_backing_off:
            self._backoff.enter_context(sleeping_waits())
            _request_time_slices(SHORT_SLICE_NS)
            self._backoff.callback(_request_time_slices, 0)
            self.is_backing_off = True
        elif self._calm_polls == CALM_POLLS:
            self._backoff.close()
            self.is_backing_off = False
        if self._busy_polls == NOTICE_POLLS and not self._has_notified:
            self._has_notified = True
            self.notices.append(NOTICE)


def run_queue_seconds() -> dict[str, float]:
    """Return how long each thread of this process has waited for a CPU, by thread ID, if the kernel reports it."""
    waits_s = {}
    for path in THREADS.glob("*"):
        with contextlib.suppress(OSError, ValueError, IndexError):  # The thread may have ended.
            waits_s[path.name] = int((path / "schedstat").read_bytes().split()[1]) / 1e9
    return waits_s


@contextlib.contextmanager
def sleeping_waits() -> Iterator[None]:
    """Make all OpenMP threads of this process sleep instead of spinning, unless their wait policy is fixed."""
    openmp = _adjustable_openmp()
    if openmp is None:
        yield
        return
    started, stop = threading.Event(), threading.Event()

    def hold_idle_team() -> None:
        try:
            openmp.GOMP_parallel(openmp.omp_get_thread_num, None, openmp.omp_get_num_procs() + 1, 0)
        finally:
            started.set()
        stop.wait()  # The team ends with the thread that created it.

    with _running(hold_idle_team, stop, "tk-idle-team"):
        started.wait()
        yield


def _request_time_slices(slice_ns: int) -> None:
    """Set the time slice of this process's ordinary threads, or the default with 0. Older kernels ignore it."""
    number, libc = SCHED_SETATTR.get(platform.machine()), ctypes.CDLL(None)
    for thread in (int(path.name) for path in THREADS.glob("*")):
        with contextlib.suppress(OSError):  # The thread may have ended.
            if number is not None and os.sched_getscheduler(thread) == os.SCHED_OTHER:
                nice = os.getpriority(os.PRIO_PROCESS, thread)
                sched_attr = struct.pack("IIQiIQQQ", 48, os.SCHED_OTHER, 0, nice, 0, slice_ns, 0, 0)
                libc.syscall(number, thread, sched_attr, 0)


def _adjustable_openmp() -> ctypes.CDLL | None:
    """Return `gnu_openmp`, or None if the user has set a wait policy."""
    if any(map(os.environ.get, POLICY_VARIABLES)):
        return None
    return gnu_openmp()


def gnu_openmp() -> ctypes.CDLL | None:
    """Return the GNU OpenMP library that PyTorch has loaded, or None if it has another."""
    with contextlib.suppress(OSError):
        lines = Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace").splitlines()
        if paths := [line.split(maxsplit=5)[-1] for line in lines if "/libgomp" in line]:
            # Other wheels, such as scikit-learn's, bring their own copies.
            return ctypes.CDLL(max(paths, key=lambda path: "/torch/lib/" in path or "/torch.libs/" in path))
    return None


@contextlib.contextmanager
def _running(work: Callable[[], None], stop: threading.Event, name: str) -> Iterator[None]:
    thread = threading.Thread(target=work, name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
