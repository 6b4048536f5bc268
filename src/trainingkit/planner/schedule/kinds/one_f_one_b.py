"""1F1B (PipeDream-Flush; Narayanan et al. 2021) alternates one forward and one backward pass.

With p stages and m micro-batches, the bubble is (p-1)/(m+p-1). Stage i holds the activations of p-i micro-batches.
"""

from __future__ import annotations

from trainingkit.planner.schedule.registry import SCHEDULES, Shape, TrainerSchedule, Work


def _require_full_pipeline(stages: int, micros: int) -> str | None:
    return f"at least {stages}, the number of stages" if micros < stages else None


class OneForwardOneBackward:
    """Alternates forward and backward passes, after one warm-up forward pass per later stage."""

    splits = False
    folded = False
    needs_chunks = False
    trained = TrainerSchedule("1f1b", "Schedule1F1B", lacking=_require_full_pipeline)

    def order(self, shape: Shape, stage: int) -> list[Work]:
        """Return a stage's passes: warm-up, steady state and cool-down."""
        m = shape.micros
        warm = min(m, shape.stages - stage - 1)
        found = [Work("F", micro, 0) for micro in range(warm)]
        for micro in range(warm, m):
            found += [Work("F", micro, 0), Work("B", micro - warm, 0)]
        return found + [Work("B", micro, 0) for micro in range(m - warm, m)]

    def held(self, shape: Shape, stage: int) -> float:
        """Return the peak number of micro-batches in flight: one for this and each later stage."""
        return float(min(shape.micros, shape.stages - stage))

    def legal(self, shape: Shape) -> bool:
        """Return whether each stage has one chunk."""
        return shape.chunks == 1


SCHEDULES.register("1f1b")(OneForwardOneBackward())
