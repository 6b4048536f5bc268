"""Configure glibc's allocator to reuse freed memory instead of returning it to the kernel.

A training step on the CPU frees and allocates the same gradients and activations again and again. By default glibc
returns large ones to the kernel, which zeroes new pages for the next step: tens of thousands of page faults per step.
"""

from __future__ import annotations

import ctypes
import platform

from trainingkit.core.logging import LOG

M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
MAX_MMAP_THRESHOLD = 32 << 20
"""The largest value that glibc accepts on 64-bit systems (DEFAULT_MMAP_THRESHOLD_MAX in malloc.c)."""
MIN_RETURNED_BYTES = 1 << 20
NEVER_TRIM = -1
"""The trim threshold that disables trimming; see mallopt(3)."""


def keep_freed_memory() -> bool:
    """Make glibc allocate blocks of up to 32 MB from the heap and never shrink the heap; see mallopt(3).

    Resident memory then stays at its peak. This affects the whole process, including a script that calls `attach`.

    Returns:
        Whether the settings were applied. C libraries other than glibc are not changed.
    """
    return _set_thresholds(MAX_MMAP_THRESHOLD, NEVER_TRIM)


def return_freed_memory() -> bool:
    """Make the allocator return freed blocks of 1 MB or more to the kernel.

    Sharded models gather and free their parameters block by block, which would otherwise fragment and grow the heap.

    Returns:
        Whether the settings were applied.
    """
    return _set_thresholds(MIN_RETURNED_BYTES, MIN_RETURNED_BYTES)


def return_free_pages() -> None:
    """Release the heap's free pages to the kernel now, regardless of the allocator's settings."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(0)


def _set_thresholds(mmap_threshold: int, trim_threshold: int) -> bool:
    if platform.libc_ver()[0] != "glibc":
        return False
    mallopt = ctypes.CDLL(None).mallopt
    applied = bool(mallopt(M_MMAP_THRESHOLD, mmap_threshold)) and bool(mallopt(M_TRIM_THRESHOLD, trim_threshold))
    if not applied:
        LOG.warning("the allocator rejected its settings; steps may spend time on page faults")
    return applied
