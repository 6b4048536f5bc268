"""ZB-V (Qi et al. 2024, "Pipeline Parallelism with Controllable Memory"): two chunks per stage, folded like a V.

Chunk 0 runs from the first stage to the last, and chunk 1 runs back, so the first stage holds both the embedding and
the head. With backward split in two, there is almost no bubble at the memory of 1F1B.

The order is built greedily, assuming that all passes take equally long. A stage prefers input gradients, then forward
passes (chunk 1 first), then weight gradients. When its memory is full, weight gradients go before forward passes. This
takes about 6 m ticks per stage for m micro-batches, once per shape.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache

from trainingkit.planner.schedule.needs import folded_needs
from trainingkit.planner.schedule.registry import SCHEDULES, Shape, TrainerSchedule, Work


class ZeroBubbleV:
    """Arranges two chunks per stage in a V shape, and computes input and weight gradients separately."""

    splits = True
    folded = True
    needs_chunks = True
    trained = TrainerSchedule("zbv", "ScheduleZBVZeroBubble", chunks=2)

    def order(self, shape: Shape, stage: int) -> list[Work]:
        """Return a stage's passes in the greedy order."""
        return list(_orders(shape)[stage])

    def held(self, shape: Shape, stage: int) -> float:
        """Return the peak number of micro-batches in flight, at most one per stage."""
        del stage
        return float(min(shape.micros, shape.stages))

    def legal(self, shape: Shape) -> bool:
        """Return whether there are at least two stages with two chunks each."""
        return shape.chunks == 2 and shape.stages > 1


@dataclass
class _Stage:
    """A stage's progress: finished passes by (kind, chunk), pending weight gradients and live activations."""

    done: dict[tuple[str, int], int] = field(default_factory=lambda: {(k, c): 0 for k in "FB" for c in (0, 1)})
    weights: list[Work] = field(default_factory=list)
    live: int = 0
    order: list[Work] = field(default_factory=list)


@lru_cache(maxsize=256)
def _orders(shape: Shape) -> tuple[tuple[Work, ...], ...]:
    p, m = shape.stages, shape.micros
    stages = [_Stage() for _ in range(p)]
    ended: set[tuple[int, Work]] = set()
    while any(len(stage.order) < 6 * m for stage in stages):
        taken = [(place, work) for place in range(p) if (work := _choose(shape, place, stages[place], ended))]
        assert taken, "the greedy order waits for itself"
        for place, work in taken:
            _take(stages[place], work)
            ended.add((place, work))
    return tuple(tuple(stage.order) for stage in stages)


def _choose(shape: Shape, place: int, stage: _Stage, ended: set[tuple[int, Work]]) -> Work | None:
    """Return the pass that a stage runs in this tick, or None if it is idle."""
    full = stage.live >= 2 * shape.stages - 1
    for kind, chunk in (("B", 0), ("B", 1), ("F", 1), ("F", 0)):
        work = Work(kind, stage.done[kind, chunk], chunk)
        if work.micro == shape.micros or (kind == "F" and chunk == 0 and full):
            continue
        need = folded_needs(shape, place, work)
        if need is None or need in ended:
            return stage.weights[0] if kind == "F" and full and stage.weights else work
    return stage.weights[0] if stage.weights else None


def _take(stage: _Stage, work: Work) -> None:
    stage.order.append(work)
    if work.kind == "W":
        stage.weights.pop(0)
        stage.live -= 1
        return
    stage.done[work.kind, work.chunk] += 1
    if work.kind == "F":
        stage.live += 1
    else:
        stage.weights.append(Work("W", work.micro, work.chunk))


SCHEDULES.register("zb-v")(ZeroBubbleV())
