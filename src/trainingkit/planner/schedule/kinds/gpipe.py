"""GPipe (Huang et al. 2019) runs all forward passes, then all backward passes.

With p stages and m micro-batches, the bubble is (p-1)/(m+p-1). Every stage holds all micro-batches' activations.
"""

from __future__ import annotations

from trainingkit.planner.schedule.registry import SCHEDULES, Shape, Work


class GPipe:
    """Runs all forward passes before any backward pass."""

    splits = False
    folded = False
    needs_chunks = False
    trained = None

    def order(self, shape: Shape, stage: int) -> list[Work]:
        """Return all forward passes, then all backward passes."""
        del stage
        return [Work(kind, micro, 0) for kind in "FB" for micro in range(shape.micros)]

    def held(self, shape: Shape, stage: int) -> float:
        """Return the number of micro-batches, since all of their activations are held."""
        del stage
        return float(shape.micros)

    def legal(self, shape: Shape) -> bool:
        """Return whether each stage has one chunk."""
        return shape.chunks == 1


SCHEDULES.register("gpipe")(GPipe())
