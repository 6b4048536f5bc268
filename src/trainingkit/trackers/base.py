"""The interface of an experiment tracker, and the registry of trackers."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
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

    def viewer_command(self, run: TrackedRun) -> str | None:
        """Return a shell command that displays the metrics, if there is one. It is printed when training starts."""
        return None


TRACKERS: Registry[type[TrackerSection]] = Registry("tracker", "trainingkit.trackers.kinds")
