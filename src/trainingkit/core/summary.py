"""The facts and the wording that the progress bar, the last screen, `status` and the HTML report have in common.

`report.status` reads them from a run folder. A worker, which cannot import that package, takes them from its events.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from trainingkit.core.records import SPEED_EVENT, EventRecord
from trainingkit.core.units import format_plural, format_seconds

SLOWDOWN = 0.97
"""The speedup below which the user is told that one host would be faster."""
LEAST_SPEEDUP = 1.05
"""A smaller speedup would be rounded to 1.0."""


@dataclass(frozen=True)
class Speedup:
    """A run's estimated speed to the same loss, relative to its fastest host alone (see `cluster.speed`)."""

    factor: float
    fastest_host: str

    @staticmethod
    def from_event(event: EventRecord) -> Speedup | None:
        """Return the speedup in a speed event, or None for another event, or if none was measured."""
        factor = event.detail.get("factor")
        if event.event != SPEED_EVENT or not isinstance(factor, (int, float)):
            return None
        return Speedup(factor, str(event.detail.get("fastest_host")))

    @property
    def is_slowdown(self) -> bool:
        """Whether the fastest host would be faster without the others."""
        return self.factor < SLOWDOWN

    def describe(self) -> str:
        """Return a phrase such as "about 1.5 times as fast as one machine"."""
        if self.is_slowdown:
            return f"slower than {self.fastest_host} alone (about {self.factor:.0%} of its speed)"
        if self.factor < LEAST_SPEEDUP:
            return "about as fast as one machine"
        return f"about {self.factor:.1f} times as fast as one machine"


@dataclass(frozen=True)
class MissingHost:
    """A machine that has stopped taking part after `step`, and has not returned."""

    name: str
    step: int
    is_silent: bool = False

    def describe(self) -> str:
        """Return one sentence about it."""
        return f"{self.name} {'stopped answering' if self.is_silent else 'left'} after step {self.step}."


def is_resume(event: EventRecord) -> bool:
    """Return whether the run has continued from a snapshot here. Notices about snapshots share the event's name."""
    return event.event == "resume" and bool(event.detail.get("continues"))


def find_missing(events: Iterable[EventRecord]) -> list[MissingHost]:
    """Return the machines that have left since the last resume, and have not joined again."""
    missing: dict[str, MissingHost] = {}
    for event in events:
        detail = event.detail
        if is_resume(event):
            missing.clear()
        for name in _listed_names(detail.get("hosts")):
            if event.event == "join":
                missing.pop(name, None)
            elif event.event == "leave" and not detail.get("is_partial"):
                missing[name] = MissingHost(name, event.step, detail.get("reason") == "silent")
    return list(missing.values())


def describe_finish(steps: int, seconds: float | None, speedup: Speedup | None) -> str:
    """Return a sentence such as "Finished 36 steps in 20 min, about 1.5 times as fast as one machine."."""
    text = f"Finished {format_plural(steps, 'step')}"
    if seconds:
        text += f" in {format_rough_time(seconds)}"
    return f"{text}, {speedup.describe()}." if speedup else f"{text}."


def format_rough_time(seconds: float) -> str:
    """Format a duration without false precision.

    >>> [format_rough_time(seconds) for seconds in (0.2, 41.6, 482, 6790)]
    ['1 s', '42 s', '8 min', '1 h 53 min']
    """
    if seconds < 100:
        return f"{max(1, round(seconds))} s"
    minutes = round(seconds / 60)
    return f"{minutes} min" if minutes < 60 else format_seconds(60 * minutes)


def format_loss(value: float) -> str:
    """Format a loss with about three significant digits: 7.98, 0.0123, 1.2e-05."""
    return f"{value:.2f}" if 0.1 <= abs(value) < 1000 else f"{value:.3g}"


def _listed_names(value: object) -> list[str]:
    return list(map(str, value)) if isinstance(value, list) else []
