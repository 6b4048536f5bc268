"""Simulate a pipeline in which each stage runs its next pass as soon as the inputs are available.

A chunk's forward pass depends on that of the previous chunk, and its backward pass on that of the next chunk. A message
between stages takes `send_s`. The cost is stages * micro-batches * chunks * 2 events.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from operator import add

from trainingkit.planner.schedule.engine import Seconds, starts
from trainingkit.planner.schedule.registry import SCHEDULES, Shape, Work


@dataclass(frozen=True)
class PipeCosts:
    """Pass times in seconds, indexed by `[stage][chunk]`. `weight_s` is 0 unless backward is split."""

    forward_s: Seconds
    backward_s: Seconds
    weight_s: Seconds
    send_s: float = 0.0

    @property
    def stages(self) -> int:
        """The number of stages."""
        return len(self.forward_s)

    @property
    def chunks(self) -> int:
        """The number of chunks per stage."""
        return len(self.forward_s[0])

    def duration(self, stage: int, work: Work) -> float:
        """Return the time of one pass."""
        table = {"F": self.forward_s, "B": self.backward_s, "W": self.weight_s}[work.kind]
        return table[stage][work.chunk]

    def busy_s(self, stage: int) -> float:
        """Return a stage's compute time per micro-batch."""
        return sum(self.forward_s[stage]) + sum(self.backward_s[stage]) + sum(self.weight_s[stage])

    @cached_property
    def busiest_s(self) -> float:
        """The longest compute time per micro-batch of any stage."""
        return max(map(self.busy_s, range(self.stages)))

    @cached_property
    def last_backward_s(self) -> float:
        """The longest backward time per micro-batch of any stage."""
        return max(map(add, map(sum, self.backward_s), map(sum, self.weight_s)))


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
    shape = Shape(costs.stages, micros, costs.chunks)
    found = starts(schedule, shape, (costs.forward_s, costs.backward_s, costs.weight_s), costs.send_s)
    return [
        Event(stage, work, start, start + costs.duration(stage, work))
        for stage, line in enumerate(found)
        for work, start in zip(entry.order(shape, stage), line, strict=True)
    ]
