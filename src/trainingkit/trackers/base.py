"""The interface and the registry of experiment trackers, and the thread that writes to one.

Each tracker runs on its own thread, so that a slow or failing one never stalls training.
"""

from __future__ import annotations

import threading
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Protocol

from trainingkit.core.registry import Registry
from trainingkit.core.section import Section


@dataclass(frozen=True)
class TrackedRun:
    """Identifies a training run to a tracker.

    Attributes:
        id: Stays the same when the run is resumed.
        folder: The run folder. Its name is the run's display name.
        start_step: The number of steps completed before this start or resume.
        settings: The run's settings by dotted name, such as "optimizer.lr".
    """

    id: str
    folder: Path
    start_step: int
    settings: Mapping[str, object]


@dataclass(frozen=True)
class Point:
    """Scalar metrics logged at one step, with their Unix time."""

    step: int
    time_s: float
    values: Mapping[str, float]


class Tracker(Protocol):
    """An open run in a tracking library. Its methods run on a background thread, so they may block or raise."""

    def write(self, points: Sequence[Point]) -> None:
        """Store metrics. After a resume or a rollback, steps can repeat ones that were already stored."""
        ...

    def close(self, *, failed: bool) -> None:
        """Flush the metrics and mark the run as finished or failed."""
        ...


class TrackerSection(Section):
    """Base class for the settings of one `[[trackers]]` table."""

    library: ClassVar[str]
    """The Python package that the tracker imports."""

    @abstractmethod
    def open(self, run: TrackedRun) -> Tracker:
        """Create the tracker's run, or continue the one with the same `run.id`."""

    def output_paths(self) -> dict[str, str]:
        """Return the settings, by key, that name a local file or folder to write to. URLs are refused for them."""
        return {}

    def viewer_command(self, run: TrackedRun) -> str | None:
        """Return a shell command that displays the metrics, if there is one. It is printed when training starts."""
        return None


TRACKERS: Registry[type[TrackerSection]] = Registry("tracker", "trainingkit.trackers.kinds")


class BackgroundTracker:
    """Buffers metrics and writes them in batches from a daemon thread. Failed writes are retried.

    Args:
        open_tracker: Opens the tracker; it is called on the thread.
        key: Identifies the destination. If an earlier instance is still writing to it, this one starts afterwards.
        capacity: The number of buffered points beyond which the oldest are dropped.
        interval_s: The pause between batches. After a failure it is `RETRY_FACTOR` times as long.
    """

    RETRY_FACTOR = 10

    def __init__(
        self, open_tracker: Callable[[], Tracker], *, key: str, capacity: int = 10_000, interval_s: float = 1.0
    ) -> None:
        self._open_tracker = open_tracker
        self._interval_s = interval_s
        self._buffer: deque[Point] = deque(maxlen=capacity)
        self._problems: deque[str] = deque()
        self._submitted = self._written = 0
        self._run_failed = self._error_reported = False
        self._closing = threading.Event()
        name = f"tracker-{key}"
        self._predecessors = [thread for thread in threading.enumerate() if thread.name == name]
        self._thread = threading.Thread(target=self._writer_loop, name=name, daemon=True)
        self._thread.start()

    def submit(self, point: Point) -> None:
        """Buffer a point without blocking."""
        self._submitted += 1
        self._buffer.append(point)

    def take_problems(self) -> list[str]:
        """Return and clear the recorded problems. Each is a phrase to print after the tracker's name."""
        return [self._problems.popleft() for _ in range(len(self._problems))]

    def close(self, *, failed: bool = False) -> None:
        """Ask the thread to write what is buffered and close the tracker. This does not block."""
        self._run_failed = failed
        self._closing.set()

    def join(self, timeout_s: float) -> None:
        """Wait for the thread after `close`, and record a problem if it did not write everything."""
        self._thread.join(timeout_s)
        if missing := self._submitted - self._written:
            self._problems.append(f"did not receive {missing} of {self._submitted} records")
        elif self._thread.is_alive():
            self._problems.append("did not finish uploading")

    def _writer_loop(self) -> None:
        for thread in self._predecessors:
            thread.join()
        tracker: Tracker | None = None
        batch: list[Point] = []
        last = False
        while not last:
            last = self._closing.is_set()
            pause_s = self._interval_s
            try:
                tracker = tracker or self._open_tracker()
                self._flush_batch(tracker, batch)  # left over from a failed write
                batch.extend(self._buffer.popleft() for _ in range(len(self._buffer)))
                self._flush_batch(tracker, batch)
            except Exception as error:
                self._record_first_error(error)
                pause_s *= self.RETRY_FACTOR
            self._closing.wait(pause_s)
        try:
            if tracker is not None:
                tracker.close(failed=self._run_failed)
        except Exception as error:
            self._record_first_error(error)

    def _flush_batch(self, tracker: Tracker, batch: list[Point]) -> None:
        if batch:
            tracker.write(tuple(batch))
            self._written += len(batch)
            batch.clear()

    def _record_first_error(self, error: Exception) -> None:
        if not self._error_reported:
            self._error_reported = True
            self._problems.append(f"failed ({type(error).__name__}: {str(error)[:300]})")
