"""Time the stages of an exchange, to separate the work that overlapped with the backward pass from the rest."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator, Sequence

KINDS = ("encode", "decode", "wire")
"""The kinds of stages. "wire" is waiting for messages. When stages overlap, the first kind listed counts as exposed."""

Interval = tuple[float, float]


class StageClock:
    """Collects time intervals by kind from several threads, until the next `reset`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._intervals: dict[str, list[Interval]] = {kind: [] for kind in KINDS}

    @contextlib.contextmanager
    def stage(self, kind: str) -> Iterator[None]:
        """Time a block."""
        begin = time.perf_counter()
        try:
            yield
        finally:
            self.add(kind, begin, time.perf_counter())

    def add(self, kind: str, begin_s: float, end_s: float) -> None:
        """Record an interval, given as `time.perf_counter` values."""
        with self._lock:
            self._intervals[kind].append((begin_s, end_s))

    def split(self, at_s: float) -> tuple[dict[str, float], dict[str, float]]:
        """Return the seconds per kind before a `time.perf_counter` value (hidden) and after it (exposed).

        Concurrent work of the same kind counts once. Hidden times of different kinds may overlap. Each exposed second
        is assigned to one kind, so their sum never exceeds the step's actual wait.
        """
        with self._lock:
            found = {kind: list(intervals) for kind, intervals in self._intervals.items()}
        hidden = {kind: _union_length([(b, min(e, at_s)) for b, e in pairs]) for kind, pairs in found.items()}
        exposed: dict[str, float] = {}
        so_far: list[Interval] = []
        for kind in KINDS:
            before = _union_length(so_far)
            so_far += [(max(begin, at_s), end) for begin, end in found[kind]]
            exposed[kind] = _union_length(so_far) - before
        return hidden, exposed

    def intervals(self) -> tuple[tuple[str, float, float], ...]:
        """Return the kind, start and end of each interval, as `time.perf_counter` values."""
        with self._lock:
            return tuple((kind, *interval) for kind, found in self._intervals.items() for interval in found)

    def reset(self) -> None:
        """Clear the intervals at the start of a step."""
        with self._lock:
            self._intervals = {kind: [] for kind in KINDS}


def _union_length(intervals: Sequence[Interval]) -> float:
    """Return the length of the union of intervals. Reversed intervals count as empty."""
    total = 0.0
    reached = float("-inf")
    for begin, end in sorted(intervals):
        if end > begin and end > reached:
            total += end - max(begin, reached)
            reached = end
    return total
