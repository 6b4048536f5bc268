"""List the start and the end of every pass of a pipeline schedule."""

from __future__ import annotations

from dataclasses import dataclass

from trainingkit.planner.schedule.registry import SCHEDULES, PipeShape, Work
from trainingkit.planner.schedule.simulation import PipeCosts, start_times


@dataclass(frozen=True)
class Event:
    """One pass on one stage, with its start and end in seconds."""

    stage: int
    work: Work
    start_s: float
    end_s: float


def simulate(schedule: str, costs: PipeCosts, micros: int) -> list[Event]:
    """Return all events, sorted by stage and then by time.

    Raises:
        ConfigError: If the schedule is unknown.
    """
    entry = SCHEDULES.get(schedule, field="schedule")
    shape = PipeShape(costs.stages, micros, costs.chunks)
    times = start_times(schedule, shape, (costs.forward_s, costs.backward_s, costs.weight_s), costs.send_s)
    durations = {"F": costs.forward_s, "B": costs.backward_s, "W": costs.weight_s}
    return [
        Event(stage, work, start, start + durations[work.kind][stage][work.chunk])
        for stage, line in enumerate(times)
        for work, start in zip(entry.order(shape, stage), line, strict=True)
    ]
