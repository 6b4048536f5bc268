"""Measure work in function calls, which unlike seconds are the same on every machine."""

from __future__ import annotations

import cProfile
from collections.abc import Callable
from pathlib import Path


def count_calls[T](function: Callable[[], T]) -> tuple[T, int]:
    """Return the result of `function()` and the number of Python and built-in calls that it made on this thread."""
    with cProfile.Profile(subcalls=False) as profile:
        result = function()
    return result, sum(entry.callcount for entry in profile.getstats())


def count_bytes_read[T](function: Callable[[], T]) -> tuple[T, int]:
    """Return the result of `function()` and the bytes that this thread read meanwhile, as counted by the kernel."""

    def total() -> int:
        return int(Path("/proc/thread-self/io").read_text(encoding="ascii").split()[1])

    before = total()
    result = function()
    return result, total() - before
