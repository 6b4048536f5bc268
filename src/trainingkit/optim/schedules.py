"""The learning rate schedules of a recipe's [schedule] section. All start with a linear warm-up."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Literal

from pydantic import Field

from trainingkit.optim.registry import SCHEDULES, ScheduleSection

Shape = Literal["sqrt", "linear"]
DECAY_CURVES: dict[Shape, Callable[[float], float]] = {
    "sqrt": lambda done: 1 - math.sqrt(done),
    "linear": lambda done: 1 - done,
}
"""Decay curves, which map the progress of the decay to the remaining distance from `final`."""


@SCHEDULES.register("constant")
class ConstantSection(ScheduleSection):
    """Keeps the peak rate from the end of the warm-up to the end of the run."""

    def factor(self, update: int, total: int) -> float:
        """Return a multiplier that rises to 1 during warm-up and stays there."""
        warmup = self.warmup(total)
        return min(1.0, (update + 1) / warmup) if warmup else 1.0


@SCHEDULES.register("cosine")
class CosineSection(ScheduleSection):
    """Follows half a cosine down to `final` of the peak rate (Loshchilov & Hutter, SGDR, ICLR 2017)."""

    warmup_steps: int = Field(default=20, ge=0, description="number of linear warm-up steps")
    final: float = Field(default=0.1, ge=0, le=1, description="final learning rate as a fraction of the peak")

    def factor(self, update: int, total: int) -> float:
        """Return a multiplier that rises to 1 during warm-up and reaches `final` just after the last step."""
        warmup = self.warmup(total)
        if update < warmup:
            return (update + 1) / warmup
        left = max(1, total - warmup)
        done = min(1.0, (update - warmup) / left)
        return self.final + (1 - self.final) * 0.5 * (1 + math.cos(math.pi * done))


@SCHEDULES.register("wsd")
class WSDSection(ScheduleSection):
    """Warmup-stable-decay: keeps the peak rate, and decays it over the last part of the run.

    See Hu et al., "MiniCPM" (COLM 2024). The 1 - sqrt shape and the decay fraction of 0.2 follow Haegele et al.,
    "Scaling Laws and Compute-Optimal Training Beyond Fixed Training Durations" (NeurIPS 2024). Unlike with a cosine
    schedule, extending a run before its decay begins is equivalent to planning the longer run from the start.
    """

    warmup_steps: int = Field(default=20, ge=0, description="number of linear warm-up steps")
    decay_share: float = Field(
        default=0.2, ge=0, le=1, description="fraction of all steps over which the learning rate decays"
    )
    decay: Shape = Field(default="sqrt", description="shape of the decay: steep at first, or linear")
    final: float = Field(default=0.1, ge=0, le=1, description="final learning rate as a fraction of the peak")

    def decay_start(self, total: int) -> int:
        """Return the number of updates before the decay."""
        return max(self.warmup(total), total - round(self.decay_share * total))

    def factor(self, update: int, total: int) -> float:
        """Return a multiplier that rises to 1, holds, and reaches `final` just after the last step."""
        warmup = self.warmup(total)
        if update < warmup:
            return (update + 1) / warmup
        begin = self.decay_start(total)
        done = min(1.0, max(0, update - begin) / max(1, total - begin))
        return self.final + (1 - self.final) * DECAY_CURVES[self.decay](done)
