"""The registered pipeline schedules. Their formulas are for p stages, m micro-batches and v chunks per stage."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache

from trainingkit.planner.schedule.registry import SCHEDULES, PipeShape, TrainerSchedule, Work, folded_dependency


class _SingleChunk:
    """The defaults of a schedule in which each stage has one chunk of layers."""

    splits = False
    folded = False
    needs_chunks = False
    trained: TrainerSchedule | None = None

    def legal(self, shape: PipeShape) -> bool:
        """Return whether each stage has one chunk."""
        return shape.chunks == 1


def _require_full_pipeline(stages: int, micros: int) -> str | None:
    return f"at least {stages}, the number of stages" if micros < stages else None


class OneForwardOneBackward(_SingleChunk):
    """1F1B (PipeDream-Flush; Narayanan et al. 2021) alternates forward and backward passes.

    A stage warms up with one forward pass per later stage. The bubble is (p-1)/(m+p-1). Stage i holds the activations
    of p-i micro-batches.
    """

    trained = TrainerSchedule("1f1b", "Schedule1F1B", lacking=_require_full_pipeline)

    def order(self, shape: PipeShape, stage: int) -> list[Work]:
        """Return a stage's passes: warm-up, steady state and cool-down."""
        m = shape.micros
        warmup = min(m, shape.stages - stage - 1)
        passes = [Work("F", micro, 0) for micro in range(warmup)]
        for micro in range(warmup, m):
            passes += [Work("F", micro, 0), Work("B", micro - warmup, 0)]
        return passes + [Work("B", micro, 0) for micro in range(m - warmup, m)]

    def held(self, shape: PipeShape, stage: int) -> float:
        """Return the peak number of micro-batches in flight: one for this and each later stage."""
        return float(min(shape.micros, shape.stages - stage))


def _require_equal_groups(stages: int, micros: int) -> str | None:
    rounds = max(1, micros // stages)
    return f"a multiple of {stages}, the ranks of a pipeline" if micros % rounds else None


class Interleaved:
    """Interleaved 1F1B (Narayanan et al. 2021) sends groups of p micro-batches through v chunks per stage.

    The bubble is (p-1)/(v m+p-1). Activations take 1+(p-1)/(pv) times as much memory as in 1F1B.
    """

    splits = False
    folded = False
    needs_chunks = True
    trained = TrainerSchedule(
        "interleaved", "ScheduleInterleaved1F1B", chunks=2, takes_more_chunks=True, lacking=_require_equal_groups
    )

    def order(self, shape: PipeShape, stage: int) -> list[Work]:
        """Return a stage's passes: warm-up, alternating forward and backward, then cool-down."""
        total = shape.micros * shape.chunks
        warmup = self._warmup_passes(shape, stage)
        passes = [self._nth_pass(shape, "F", index) for index in range(warmup)]
        for index in range(warmup, total):
            passes += [self._nth_pass(shape, "F", index), self._nth_pass(shape, "B", index - warmup)]
        return passes + [self._nth_pass(shape, "B", index) for index in range(total - warmup, total)]

    def held(self, shape: PipeShape, stage: int) -> float:
        """Return the peak number of chunks in flight, divided by the chunks per stage."""
        total = shape.micros * shape.chunks
        return min(total, self._warmup_passes(shape, stage) + 1) / shape.chunks

    def legal(self, shape: PipeShape) -> bool:
        """Return whether there are several stages and chunks, and the stage count divides the micro-batches."""
        return shape.chunks > 1 and shape.stages > 1 and shape.micros % shape.stages == 0

    def _warmup_passes(self, shape: PipeShape, stage: int) -> int:
        p, v, m = shape.stages, shape.chunks, shape.micros
        return m * v if m == p else min(m * v, 2 * (p - stage - 1) + (v - 1) * p)

    def _nth_pass(self, shape: PipeShape, kind: str, index: int) -> Work:
        p, v = shape.stages, shape.chunks
        group, within = divmod(index, p * v)
        chunk, offset = divmod(within, p)
        return Work(kind, group * p + offset, chunk if kind == "F" else v - 1 - chunk)


class ZeroBubbleH1(_SingleChunk):
    """ZB-H1 (Qi et al. 2023, "Zero Bubble Pipeline Parallelism") fills the idle time of 1F1B with weight gradients.

    The order and peak memory are those of 1F1B, but input and weight gradients are separate passes. Stage i delays each
    weight gradient by i micro-batches, so that the last ones run during the cool-down.
    """

    splits = True

    def order(self, shape: PipeShape, stage: int) -> list[Work]:
        """Return the 1F1B order, with weight gradients delayed by `stage` micro-batches."""
        m = shape.micros
        warmup = min(m, shape.stages - stage - 1)
        passes = [Work("F", micro, 0) for micro in range(warmup)]
        done = 0
        for micro in range(m):
            if micro + warmup < m:
                passes.append(Work("F", micro + warmup, 0))
            passes.append(Work("B", micro, 0))
            if micro >= stage:
                passes.append(Work("W", done, 0))
                done += 1
        return passes + [Work("W", micro, 0) for micro in range(done, m)]

    def held(self, shape: PipeShape, stage: int) -> float:
        """Return the peak number of micro-batches in flight, which on every stage equals that of 1F1B's first."""
        return float(min(shape.micros, shape.stages))


class ZeroBubbleV:
    """ZB-V (Qi et al. 2024, "Pipeline Parallelism with Controllable Memory") folds two chunks per stage like a V.

    Chunk 0 runs from the first stage to the last, and chunk 1 runs back, so the first stage holds both the embedding
    and the head. With backward split in two, there is almost no bubble at the memory of 1F1B.

    The order is built greedily, assuming that all passes take equally long. A stage prefers input gradients, then
    forward passes (chunk 1 first), then weight gradients. When its memory is full, weight gradients go before forward
    passes. This takes about 6 m ticks per stage, once per shape.
    """

    splits = True
    folded = True
    needs_chunks = True
    trained = TrainerSchedule("zbv", "ScheduleZBVZeroBubble", chunks=2)

    def order(self, shape: PipeShape, stage: int) -> list[Work]:
        """Return a stage's passes in the greedy order."""
        return list(_greedy_pass_orders(shape)[stage])

    def held(self, shape: PipeShape, stage: int) -> float:
        """Return the peak number of micro-batches in flight, at most one per stage."""
        return float(min(shape.micros, shape.stages))

    def legal(self, shape: PipeShape) -> bool:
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
def _greedy_pass_orders(shape: PipeShape) -> tuple[tuple[Work, ...], ...]:
    p, m = shape.stages, shape.micros
    stages = [_Stage() for _ in range(p)]
    ended: set[tuple[int, Work]] = set()
    while any(len(stage.order) < 6 * m for stage in stages):
        started = [(index, work) for index in range(p) if (work := _next_pass(shape, index, stages[index], ended))]
        assert started, "the greedy order waits for itself"
        for index, work in started:
            _record_pass(stages[index], work)
            ended.add((index, work))
    return tuple(tuple(stage.order) for stage in stages)


def _next_pass(shape: PipeShape, index: int, stage: _Stage, finished: set[tuple[int, Work]]) -> Work | None:
    """Return the pass that a pipeline stage runs in the current time slot, or None if the stage is idle."""
    full = stage.live >= 2 * shape.stages - 1
    for kind, chunk in (("B", 0), ("B", 1), ("F", 1), ("F", 0)):
        work = Work(kind, stage.done[kind, chunk], chunk)
        if work.micro == shape.micros or (kind == "F" and chunk == 0 and full):
            continue
        dependency = folded_dependency(shape, index, work)
        if dependency is None or dependency in finished:
            return stage.weights[0] if kind == "F" and full and stage.weights else work
    return stage.weights[0] if stage.weights else None


def _record_pass(stage: _Stage, work: Work) -> None:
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


SCHEDULES.register("1f1b")(OneForwardOneBackward())
SCHEDULES.register("interleaved")(Interleaved())
SCHEDULES.register("zb-h1")(ZeroBubbleH1())
SCHEDULES.register("zb-v")(ZeroBubbleV())
