"""The interface and registry of pipeline schedules, and the dependencies between their passes."""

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
class PipeShape:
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
        chunks: The usual number of stages per rank.
        takes_more_chunks: Whether any larger number works too.
        lacking: Given the stage and micro-batch counts, returns what PyTorch needs instead, or None.
    """

    name: str
    pytorch: str
    chunks: int = 1
    takes_more_chunks: bool = False
    lacking: Callable[[int, int], str | None] = lambda _stages, _micros: None

    def runs_chunks(self, chunks: int) -> bool:
        """Return whether the schedule runs with this many stages per rank."""
        return chunks >= self.chunks if self.takes_more_chunks else chunks == self.chunks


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

    def order(self, shape: PipeShape, stage: int) -> list[Work]:
        """Return one stage's passes in order."""
        ...

    def held(self, shape: PipeShape, stage: int) -> float:
        """Return the peak number of micro-batches whose activations a stage holds. It may be fractional."""
        ...

    def legal(self, shape: PipeShape) -> bool:
        """Return whether the schedule supports this shape."""
        ...


SCHEDULES: Registry[Schedule] = Registry("pipeline schedule", "trainingkit.planner.schedule.kinds")


def trained_schedules() -> dict[str, Schedule]:
    """Return the schedules that `trainingkit train` supports, by their names in recipes."""
    entries = (SCHEDULES.get(name) for name in SCHEDULES.names())
    return {entry.trained.name: entry for entry in entries if entry.trained is not None}


def looped_dependency(shape: PipeShape, stage: int, work: Work) -> tuple[int, Work] | None:
    """Return the (stage, pass) that `work` waits for, or None. Each chunk runs from the first stage to the last."""
    kind, micro, chunk = work
    last = shape.stages - 1
    if kind == "W":
        return stage, Work("B", micro, chunk)
    if kind == "F":
        if stage > 0:
            return stage - 1, Work("F", micro, chunk)
        return (last, Work("F", micro, chunk - 1)) if chunk else None
    if stage < last:
        return stage + 1, Work("B", micro, chunk)
    return (0, Work("B", micro, chunk + 1)) if chunk < shape.chunks - 1 else (stage, Work("F", micro, chunk))


def folded_dependency(shape: PipeShape, stage: int, work: Work) -> tuple[int, Work] | None:
    """Return the dependency in a V-shaped pipeline, where chunk 1 runs from the last stage to the first."""
    kind, micro, chunk = work
    last = shape.stages - 1
    if kind == "W":
        return stage, Work("B", micro, chunk)
    toward_last = (kind == "F") == (chunk == 0)
    is_first = stage == 0 if toward_last else stage == last
    if not is_first:
        return stage - 1 if toward_last else stage + 1, work
    before = {("F", 0): None, ("F", 1): Work("F", micro, 0), ("B", 1): Work("F", micro, 1)}
    previous = before.get((kind, chunk), Work("B", micro, 1))
    return None if previous is None else (stage, previous)
