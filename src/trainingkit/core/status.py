"""Progress updates of long commands, for `cli.progress` to display or printed directly."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

_SHOWS_PROGRESS = ContextVar("shows_progress", default=True)
PROGRESS_EVERY_S = 3.0


@dataclass(frozen=True)
class Status:
    """One progress update.

    Args:
        part: The current phase, for example "warm-up" or "timing".
        done: Completed fraction of the phase, if known.
        left_s: Estimated seconds left in the phase, if known.
        text: Intermediate results to display.
    """

    part: str
    done: float | None = None
    left_s: float | None = None
    text: str = ""


ShowStatus = Callable[[Status], None]


def ignore_status(status: Status) -> None:
    """Discard a progress update."""


@contextlib.contextmanager
def without_progress() -> Iterator[None]:
    """Silence `with_progress` in this thread, for work that is done during training."""
    token = _SHOWS_PROGRESS.set(False)
    try:
        yield
    finally:
        _SHOWS_PROGRESS.reset(token)


def with_progress[T](items: Iterable[T], describe: Callable[[int], str], *, label: str = "Tokenizing") -> Iterator[T]:
    """Yield the items, and print `describe(items done)` to stderr every few seconds."""
    in_place, shown = sys.stderr.isatty(), False
    due_s = time.monotonic() + PROGRESS_EVERY_S
    for done, item in enumerate(items, start=1):
        yield item
        if time.monotonic() >= due_s and _SHOWS_PROGRESS.get():
            line = f"{label}: {describe(done)}"
            sys.stderr.write(f"\r{line}\x1b[K" if in_place else f"{line}\n")
            due_s, shown = time.monotonic() + PROGRESS_EVERY_S * (0.1 if in_place else 5), True
    if shown and in_place:
        sys.stderr.write("\r\x1b[K")


class ProgressEstimator:
    """Displays a worker's progress reports with an estimate of the remaining time."""

    def __init__(self, show: ShowStatus) -> None:
        self._show = show
        self._part = ""
        self._part_began_s = 0.0

    def __call__(self, part: str, done: float | None = None, contender: str = "", **figures: Any) -> None:
        """Display the progress of `part`, followed by `figures` or, without them, the name in `contender`."""
        now_s = time.monotonic()
        if part != self._part:
            self._part, self._part_began_s = part, now_s
        left_s = (now_s - self._part_began_s) * (1 - done) / done if done else None
        text = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in figures.items())
        self._show(Status(part, done, left_s, text or contender))
