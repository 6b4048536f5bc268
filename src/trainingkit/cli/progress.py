"""Show a long command's progress on stderr: a bar on a terminal, and otherwise a line every few seconds."""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from trainingkit.core.units import format_seconds

if TYPE_CHECKING:
    from trainingkit.core.status import ShowStatus, Status

LINE_EVERY_S = 10.0
PATIENCE_S = 1.0
"""The delay before progress appears for commands that usually finish quickly."""


@contextlib.contextmanager
def progress() -> Iterator[ShowStatus]:
    """Yield a function that displays a benchmark's status. In this context, SIGTERM acts like Ctrl-C."""
    with _sigterm_as_interrupt(), display_progress(patience_s=0.0) as show:
        yield show


@contextlib.contextmanager
def display_progress(*, patience_s: float = PATIENCE_S) -> Iterator[ShowStatus]:
    """Yield a function that displays a command's status after an initial delay."""
    begun_s = time.monotonic()
    view = _Bar() if sys.stderr.isatty() else _Lines()

    def show(status: Status) -> None:
        if time.monotonic() - begun_s >= patience_s:
            view.show(status)

    try:
        yield show
    finally:
        view.close()


@contextlib.contextmanager
def _sigterm_as_interrupt() -> Iterator[None]:
    def interrupt(number: int, frame: object) -> None:
        raise KeyboardInterrupt

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def status_text(status: Status) -> str:
    """Format a status, for example '45 %, about 1 min 20 s left, rounds 7, kept share 0.981'."""
    parts = [] if status.done is None else [f"{min(1.0, status.done):.0%}"]
    parts += [f"about {format_seconds(status.left_s)} left"] if status.left_s and status.left_s >= 1 else []
    return ", ".join([*parts, *([status.text] if status.text else [])])


class _Bar:
    """A progress bar that is redrawn in place and erased at the end."""

    def __init__(self) -> None:
        from rich.console import Console
        from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

        columns = (TextColumn("[bold]{task.description}"), BarColumn(bar_width=24), TextColumn("{task.fields[text]}"))
        self._bar = Progress(*columns, TimeElapsedColumn(), console=Console(stderr=True), transient=True)
        self._task = self._bar.add_task("start", total=1.0, text="")

    def show(self, status: Status) -> None:
        self._bar.start()
        done = None if status.done is None else min(1.0, status.done)
        self._bar.update(self._task, description=status.part, text=status_text(status), completed=done)

    def close(self) -> None:
        self._bar.stop()


class _Lines:
    """Prints a line when a phase starts, and then every `LINE_EVERY_S` seconds."""

    def __init__(self) -> None:
        self._part = ""
        self._last_s = 0.0

    def show(self, status: Status) -> None:
        now = time.monotonic()
        if status.part == self._part and (status.done is None or now - self._last_s < LINE_EVERY_S):
            return
        self._part, self._last_s = status.part, now
        sys.stderr.write(": ".join(text for text in (status.part, status_text(status)) if text) + "\n")
        sys.stderr.flush()

    def close(self) -> None:
        """Do nothing, since printed lines stay on screen."""
