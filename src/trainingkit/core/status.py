"""Progress updates of long commands, which `cli.progress` displays."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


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


class ProgressEstimator:
    """Displays a worker's progress reports (`launch.jobfolder`) with an estimate of the remaining time."""

    def __init__(self, show: ShowStatus) -> None:
        self._show = show
        self._part = ""
        self._part_began_s = 0.0

    def __call__(self, part: str, done: float | None = None, contender: str = "", **figures: Any) -> None:
        """Display a progress update with `figures`, or if there are none, the name of the benchmarked `contender`."""
        now_s = time.monotonic()
        if part != self._part:
            self._part, self._part_began_s = part, now_s
        left_s = (now_s - self._part_began_s) * (1 - done) / done if done else None
        text = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in figures.items())
        self._show(Status(part, done, left_s, text or contender))
