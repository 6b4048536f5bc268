"""Measure heap fragmentation by replaying tensor allocations on the real C allocator.

Freed blocks leave gaps that later tensors do not fit into. Their size depends on the C library, the allocation order
and small objects in between. Each fake tensor therefore gets a real block for its lifetime, with a worker's allocator
settings. The blocks are never written, so they use no physical memory.
"""

from __future__ import annotations

import ctypes
import platform
from typing import Protocol

from trainingkit.cluster.allocator import LARGEST_MMAP_THRESHOLD, keep_freed_memory, return_free_pages

ALIGNMENT = 64
"""Alignment of PyTorch's CPU tensors, in bytes."""
PAGE = 4096
MALLINFO_FIELDS = (
    "arena",
    "ordblks",
    "smblks",
    "hblks",
    "hblkhd",
    "usmblks",
    "fsmblks",
    "uordblks",
    "fordblks",
    "keepcost",
)
"""Fields of `mallinfo2`: `arena` is the heap size, `hblkhd` the mmapped bytes and `fordblks` the free bytes."""


class Heap(Protocol):
    """An allocator that tracks its peak size, including fragmentation."""

    peak: int

    def allocate(self, size: int) -> int:
        """Allocate a block and return its address."""
        ...

    def free(self, block: int, size: int) -> None:
        """Free a block."""
        ...

    def update_peak(self) -> None:
        """Update `peak` with the current heap size."""
        ...


class NoHeap:
    """A heap that measures nothing, for GPUs and for systems without glibc 2.33 or newer."""

    peak = 0

    def allocate(self, size: int) -> int:
        """Do nothing."""
        return 0

    def free(self, block: int, size: int) -> None:
        """Do nothing."""

    def update_peak(self) -> None:
        """Do nothing."""


class _Mallinfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = tuple((name, ctypes.c_size_t) for name in MALLINFO_FIELDS)


class GlibcHeap:
    """This process's glibc heap. Creating it makes the process retain freed memory, as workers do.

    Blocks large enough to be mmapped cause no fragmentation, so they are counted but not allocated.

    Raises:
        AttributeError: If the C library lacks `mallinfo2`.
    """

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._libc.mallinfo2.restype = _Mallinfo
        self._libc.free.argtypes = (ctypes.c_void_p,)
        self._libc.posix_memalign.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_size_t)
        self._pointer = ctypes.c_void_p()
        keep_freed_memory()
        return_free_pages()
        self._mmapped = self.peak = 0
        self._baseline = self._heap_bytes() - self._libc.mallinfo2().fordblks  # A new worker has no free blocks.

    def allocate(self, size: int) -> int:
        """Allocate a block. If an address space limit prevents that, count it as mmapped."""
        if size < LARGEST_MMAP_THRESHOLD:
            refused = self._libc.posix_memalign(ctypes.byref(self._pointer), ALIGNMENT, size)
            if not refused and self._pointer.value:
                return self._pointer.value
        self._mmapped += _pages(size)
        return 0

    def free(self, block: int, size: int) -> None:
        """Free a block."""
        if block:
            self._libc.free(block)
        else:
            self._mmapped -= _pages(size)

    def update_peak(self) -> None:
        """Update `peak` with the current heap size."""
        self.peak = max(self.peak, self._heap_bytes() + self._mmapped - self._baseline)

    def _heap_bytes(self) -> int:
        figures = self._libc.mallinfo2()
        return figures.arena + figures.hblkhd


def worker_heap() -> Heap:
    """Return a heap that behaves like that of a CPU worker on this machine."""
    if platform.libc_ver()[0] == "glibc":
        try:
            return GlibcHeap()
        except AttributeError:
            pass
    return NoHeap()


def _pages(size: int) -> int:
    return -(-size // PAGE) * PAGE
