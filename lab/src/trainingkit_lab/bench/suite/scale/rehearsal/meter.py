"""Count what one process does in each phase of a run. Real and rehearsed ranks use the same counters.

cpu_s            CPU seconds of all threads, without the sections that are `excluded`.
calls            Calls of Python and built-in functions, also without those sections.
memory_bytes     The peak of resident memory.
read_bytes       Bytes that system calls have read, except the requests that the store's server has received.
opened_files     Calls of `open`.
file_lookups     Calls of `stat` and `lstat`, each of which is a request on a shared file system.
sockets          Open sockets at the end of the phase.
store_calls      Distinct requests to the store. Repeating a poll depends on timing, and does not count.
store_keys       The keys in those requests.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import os
import re
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from trainingkit.cluster.network import open_sockets
from trainingkit.compat.distributed import Store
from trainingkit_lab.bench.suite.scale.rehearsal.job import Counts

STORE_METHODS = ("set", "get", "add", "check", "wait", "multi_get", "multi_set", "compare_set", "delete_key", "append")
STORE_THREAD = b"pt_tcpstore"
LARGE_CHECKSUM_BYTES = 1 << 16
UNREPORTED = ""
"""The phase between those that are reported."""


class _ThreadState(threading.local):
    depth = 0
    began_s = 0.0
    is_emulating = False


class Exclusion:
    """A reentrant context whose CPU time and function calls are not counted."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self.thread = _ThreadState()

    def __enter__(self) -> None:
        thread = self.thread
        thread.depth += 1
        if thread.depth == 1:
            sys.setprofile(None)
            thread.began_s = time.thread_time()

    def __exit__(self, *_: object) -> None:
        thread = self.thread
        thread.depth -= 1
        if not thread.depth:
            self._meter.add("cpu_s", thread.began_s - time.thread_time())
            sys.setprofile(self._meter.profiler)


class Meter:
    """The counters of this process. `install` patches the process for good.

    Attributes:
        excluded: The context for the model's own work and for the emulation.
        profiler: The function that counts calls, or None while they are not counted.
        gauges: Functions whose values are added to the counter of the same name, of which a phase keeps the peak.
    """

    def __init__(self) -> None:
        self.counts: Counts = collections.defaultdict(lambda: collections.defaultdict(float))
        self.excluded = Exclusion(self)
        self.gauges: dict[str, Callable[[], float]] = {}
        self.phase = UNREPORTED
        # A Python function would make every call several times slower. This one is built in, takes the profiler's
        # three arguments, and counts its calls as misses. cProfile cannot pause a single thread.
        self._events = functools.lru_cache(maxsize=0)(slice)
        self.profiler: Any = None
        self._store_requests: set[tuple[str, tuple[str, ...]]] = set()
        self._served_bytes: dict[str, int] = {}  # by thread
        self._totals = self._read_totals(is_end=False)

    def add(self, name: str, amount: float) -> None:
        """Add to a counter of the current phase."""
        self.counts[self.phase][name] += amount

    def begin(self, phase: str, *, counts_calls: bool = True) -> None:
        """End the current phase, and begin or continue another. Counting calls makes them about twice as slow."""
        sys.setprofile(None)
        self.excluded.thread.is_emulating = True  # The meter's own files do not count either.
        for name, total in self._read_totals(is_end=True).items():
            self.add(name, total - self._totals[name])
        peak_kib = _find_number(Path("/proc/self/status").read_bytes(), "VmHWM")
        peaks = collections.Counter(memory_bytes=1024 * peak_kib, sockets=len(open_sockets()))
        peaks.update({name: gauge() for name, gauge in self.gauges.items()})
        for name, peak in peaks.items():
            self.counts[self.phase][name] = max(self.counts[self.phase][name], peak)
        with contextlib.suppress(OSError):  # The peak then includes the earlier phases.
            Path("/proc/self/clear_refs").write_text("5", encoding="ascii")
        self._store_requests.clear()
        self.phase = phase
        self._totals = self._read_totals(is_end=False)
        self.excluded.thread.is_emulating = False
        self.profiler = self._events if counts_calls else None
        threading.setprofile(self.profiler)
        sys.setprofile(self.profiler)

    @contextlib.contextmanager
    def emulating(self) -> Iterator[None]:
        """Count nothing that this thread does in the context, because it does the work of other ranks."""
        thread = self.excluded.thread
        if thread.is_emulating:
            yield
            return
        with self.excluded:
            thread.is_emulating = True
            read_before, _ = _count_read_bytes("thread-self")
            try:
                yield
            finally:
                self.add("read_bytes", read_before - _count_read_bytes("thread-self")[1])
                thread.is_emulating = False

    def exclude_calls_of(self, owner: Any, name: str) -> None:
        """Replace a function or method by one that runs in `excluded`."""
        function = getattr(owner, name)

        @functools.wraps(function)
        def run(*args: Any, **kwargs: Any) -> Any:
            with self.excluded:
                return function(*args, **kwargs)

        setattr(owner, name, run)

    def install(self) -> None:
        """Begin to observe files and the store, and exclude the time that is proportional to the data."""
        sys.addaudithook(lambda event, _: self._count_own("opened_files") if event == "open" else None)
        crc32 = zlib.crc32

        def excluded_crc32(data: Any, value: int = 0, /) -> int:
            if len(data) < LARGE_CHECKSUM_BYTES:
                return crc32(data, value)
            with self.excluded:
                return crc32(data, value)

        zlib.crc32 = excluded_crc32
        self.exclude_calls_of(os, "pwrite")
        self.exclude_calls_of(os, "fsync")
        self.exclude_calls_of(os, "preadv")
        for name in ("stat", "lstat"):
            self._count_lookups(name)
        for name in STORE_METHODS:
            self._count_store_method(name)

    def _count_lookups(self, name: str) -> None:
        function = getattr(os, name)

        def counted(*args: Any, **kwargs: Any) -> os.stat_result:
            self._count_own("file_lookups")
            return function(*args, **kwargs)

        setattr(os, name, counted)

    def _count_store_method(self, name: str) -> None:
        method = getattr(Store, name)

        def counted(store: Store, keys: str | list[str], *args: Any) -> Any:
            request = name, (keys,) if isinstance(keys, str) else tuple(keys)
            if not self.excluded.thread.is_emulating and request not in self._store_requests:
                self._store_requests.add(request)
                self.add("store_calls", 1)
                self.add("store_keys", len(request[1]))
            return method(store, keys, *args)

        setattr(Store, name, counted)

    def _count_own(self, name: str) -> None:
        if not self.excluded.thread.is_emulating:
            self.add(name, 1)

    def _read_totals(self, *, is_end: bool) -> dict[str, float]:
        # Finding the server reads files too, which must happen outside the phase.
        if is_end:
            read_bytes, _ = _count_read_bytes("self")
            self._update_served_bytes()
        else:
            self._update_served_bytes()
            _, read_bytes = _count_read_bytes("self")
        return {
            "cpu_s": time.process_time(),
            "calls": self._events.cache_info().misses / 2,  # A call and its return are two events.
            "read_bytes": read_bytes - sum(self._served_bytes.values()),
        }

    def _update_served_bytes(self) -> None:
        for task in Path("/proc/self/task").iterdir():
            with contextlib.suppress(OSError):  # The thread has ended.
                if (task / "comm").read_bytes().startswith(STORE_THREAD):
                    self._served_bytes[task.name], _ = _count_read_bytes(f"self/task/{task.name}")


def _count_read_bytes(task: str) -> tuple[int, int]:
    """Return the bytes that a process or thread has read, without and with the read that tells that number."""
    text = Path("/proc", task, "io").read_bytes()
    count = _find_number(text, "rchar")
    return count, count + len(text)


def _find_number(text: bytes, field: str) -> int:
    match = re.search(rf"^{field}:\s*(\d+)".encode(), text, re.MULTILINE)
    assert match is not None
    return int(match[1])
