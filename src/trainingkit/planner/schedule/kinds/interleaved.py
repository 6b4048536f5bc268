"""Interleaved 1F1B (Narayanan et al. 2021) gives each stage v chunks of layers.

With p stages and m micro-batches, the bubble is (p-1)/(v m+p-1). Activations take 1+(p-1)/(pv) times as much memory as
in 1F1B.
"""

from __future__ import annotations

from trainingkit.planner.schedule.registry import SCHEDULES, Shape, TrainerSchedule, Work


def _require_whole_rounds(stages: int, micros: int) -> str | None:
    rounds = max(1, micros // stages)
    return f"a multiple of {stages}, the ranks of a pipeline" if micros % rounds else None


class Interleaved:
    """Sends micro-batches through the chunks in groups whose size is the number of stages."""

    splits = False
    folded = False
    needs_chunks = True
    trained = TrainerSchedule("interleaved", "ScheduleInterleaved1F1B", chunks=2, lacking=_require_whole_rounds)

    def order(self, shape: Shape, stage: int) -> list[Work]:
        """Return a stage's passes: warm-up, alternating forward and backward, then cool-down."""
        total = shape.micros * shape.chunks
        warm = self._warmup_passes(shape, stage)
        found = [self._pass_at(shape, "F", place) for place in range(warm)]
        for place in range(warm, total):
            found += [self._pass_at(shape, "F", place), self._pass_at(shape, "B", place - warm)]
        return found + [self._pass_at(shape, "B", place) for place in range(total - warm, total)]

    def held(self, shape: Shape, stage: int) -> float:
        """Return the peak number of chunks in flight, divided by the chunks per stage."""
        total = shape.micros * shape.chunks
        return min(total, self._warmup_passes(shape, stage) + 1) / shape.chunks

    def legal(self, shape: Shape) -> bool:
        """Return whether there are several stages and chunks, and the stage count divides the micro-batches."""
        return shape.chunks > 1 and shape.stages > 1 and shape.micros % shape.stages == 0

    def _warmup_passes(self, shape: Shape, stage: int) -> int:
        p, v, m = shape.stages, shape.chunks, shape.micros
        return m * v if m == p else min(m * v, 2 * (p - stage - 1) + (v - 1) * p)

    def _pass_at(self, shape: Shape, kind: str, place: int) -> Work:
        p, v = shape.stages, shape.chunks
        group, within = divmod(place, p * v)
        chunk, offset = divmod(within, p)
        return Work(kind, group * p + offset, chunk if kind == "F" else v - 1 - chunk)


SCHEDULES.register("interleaved")(Interleaved())
