"""Measure the growth of this process's memory, and keep the allocator from disturbing timings."""

from __future__ import annotations

import ctypes

from trainingkit.cluster.allocator import keep_freed_memory
from trainingkit.cluster.peak_memory import process_bytes, reset_resident_peak

M_MMAP_MAX = -4


class PeakRam:
    """Tracks how far the process's resident memory grows after construction."""

    def __init__(self) -> None:
        self._counter = "VmHWM" if reset_resident_peak() else "VmRSS"
        self._before = process_bytes()["VmRSS"]

    @property
    def grown(self) -> int:
        """The peak growth in bytes, or the current growth if the kernel's peak cannot be reset."""
        return process_bytes()[self._counter] - self._before


def keep_all_freed_memory() -> None:
    """Like `keep_freed_memory`, but for blocks of any size. The heap may fragment, so only benchmarks use this."""
    if keep_freed_memory():
        ctypes.CDLL(None).mallopt(M_MMAP_MAX, 0)
