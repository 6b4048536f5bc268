"""Interrupt a benchmark at its time limit, as Ctrl-C would, and keep the measurements made so far."""

from __future__ import annotations

import math
import signal
import threading
import time
from types import TracebackType
from typing import Any, Self

from trainingkit.bench.result import Result

STOPPED = "stopped"
"""The key in `Result.facts` that marks a benchmark interrupted by Ctrl-C."""


class TimeLimit:
    """A context manager that exits its block without an error at the time limit or on Ctrl-C.

    Args:
        minutes: The limit in minutes, or None for no limit.

    Attributes:
        partial: What the workers had saved if the block ended while they were running (see `Interrupted`), or None.

    Example:
        with TimeLimit(2.0) as limit:
            measure_and_save()
        return limit.noted(build_result(), "later trials")
    """

    def __init__(self, minutes: float | None) -> None:
        self._minutes = minutes
        self._end_s = math.inf if minutes is None else time.monotonic() + 60 * minutes
        self._timer: threading.Timer | None = None
        self._previous_handler: object = None
        self._expired = False
        self.left_out = False
        self.stopped = False
        self.partial: Any = None

    @property
    def left_s(self) -> float:
        """The remaining time in seconds."""
        return self._end_s - time.monotonic()

    def seconds_until(self, share: float) -> float:
        """Return the seconds until only the fraction `share` of the limit remains."""
        return self.left_s - share * 60 * (self._minutes or 0.0)

    def has(self, share: float) -> bool:
        """Return whether the fraction `share` of the limit remains. If not, mark the result as incomplete."""
        enough = self.seconds_until(share) > 0
        self.left_out |= not enough
        return enough

    def noted(self, result: Result, what: str) -> Result:
        """Return the result, adding a note that `what` may be missing if the benchmark ended early."""
        if not (self.left_out or self.stopped):
            return result
        why = "The benchmark was stopped" if self.stopped else f"The limit of {self._minutes:g} minutes was reached"
        facts = result.facts | ({STOPPED: True} if self.stopped else {})
        notes = [f"{why} before everything was measured: {what} may be missing.", *result.notes]
        return result.model_copy(update={"facts": facts, "notes": notes})

    def __enter__(self) -> Self:
        main = threading.main_thread()
        if self._minutes is not None and threading.current_thread() is main:
            self._previous_handler = signal.signal(signal.SIGUSR2, self._interrupt)
            self._timer = threading.Timer(max(0.0, self.left_s), signal.pthread_kill, (main.ident, signal.SIGUSR2))
            self._timer.daemon = True
            self._timer.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> bool:
        if self._timer is not None:
            self._timer.cancel()
            self._timer.join()
            signal.signal(signal.SIGUSR2, self._previous_handler or signal.SIG_DFL)  # pyright: ignore[reportArgumentType]
        self.left_out |= self._expired
        if not isinstance(error, KeyboardInterrupt):
            return False
        self.stopped = not self._expired
        self.partial = getattr(error, "partial", None)
        return True

    def _interrupt(self, number: int, frame: object) -> None:
        self._expired = True
        raise KeyboardInterrupt
