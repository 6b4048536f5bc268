"""The interface and registry of pipeline schedules."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from trainingkit.core.registry import Registry


class Work(NamedTuple):
    """One pass. `kind` is "F" (forward), "B" (backward, or only input gradients) or "W" (weight gradients)."""

    kind: str
    micro: int
    chunk: int


@dataclass(frozen=True)
class Shape:
    """The numbers of stages, micro-batches and chunks of layers per stage."""

    stages: int
    micros: int
    chunks: int = 1


@dataclass(frozen=True)
class TrainerSchedule:
    """Describes how `trainingkit train` runs a schedule.

    Args:
        name: The schedule's name in recipes.
        pytorch: The class name in `torch.distributed.pipelining.schedules`.
        chunks: The number of stages per rank.
        lacking: Takes the stage and micro-batch counts, and describes an unmet requirement of PyTorch, if any.
    """

    name: str
    pytorch: str
    chunks: int = 1
    lacking: Callable[[int, int], str | None] = lambda _stages, _micros: None


class Schedule(Protocol):
    """A stateless description of a pipeline schedule.

    Attributes:
        splits: Whether input and weight gradients are computed in separate passes.
        folded: Whether odd chunks run from the last stage to the first.
    """

    splits: bool
    folded: bool
    needs_chunks: bool

    @property
    def trained(self) -> TrainerSchedule | None:
        """The settings with which `trainingkit train` runs this schedule, or None if it cannot."""
        ...

    def order(self, shape: Shape, stage: int) -> list[Work]:
        """Return one stage's passes in order."""
        ...

    def held(self, shape: Shape, stage: int) -> float:
        """Return the peak number of micro-batches whose activations a stage holds. It may be fractional."""
        ...

    def legal(self, shape: Shape) -> bool:
        """Return whether the schedule supports this shape."""
        ...


SCHEDULES: Registry[Schedule] = Registry("pipeline schedule", "trainingkit.planner.schedule.kinds")


def trained_schedules() -> dict[str, Schedule]:
    """Return the schedules that `trainingkit train` supports, by their names in recipes."""
    entries = (SCHEDULES.get(name) for name in SCHEDULES.names())
    return {entry.trained.name: entry for entry in entries if entry.trained is not None}
