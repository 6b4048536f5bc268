"""The registries and base classes of optimizers and learning rate schedules."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, ClassVar

from pydantic import Field

from trainingkit.core.registry import Registry
from trainingkit.core.section import Section

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer


class OptimizerSection(Section):
    """Base class of optimizer settings, registered in `OPTIMIZERS`."""

    FINETUNING_RATES: ClassVar[dict[str, float]] = {}
    """Default learning rates for pretrained weights, by setting. LoRA uses ten times these rates."""

    def finetuning_rates(self, pretraining_lr: float, *, lora: bool) -> dict[str, float]:
        """Return the default learning rates for pretrained weights.

        The usual rates suit large published models. A small model was pretrained at a far higher rate and would
        barely change. Each rate is therefore at least a fraction of `pretraining_lr`, which is 0 if it is unknown.
        """
        floor = float(f"{pretraining_lr * (0.3 if lora else 0.1):.2g}")
        return {name: max(rate * (10 if lora else 1), floor) for name, rate in self.FINETUNING_RATES.items()}

    def build(self, model: nn.Module) -> Optimizer:
        """Create the optimizer for the model's trainable parameters. Each group's `lr` is its peak rate."""
        raise NotImplementedError(type(self).__name__)


class ScheduleSection(Section):
    """Base class of learning rate schedules, registered in `SCHEDULES`."""

    warmup_steps: int = Field(default=0, ge=0, description="number of linear warm-up steps")
    warmup_share: float | None = Field(
        default=None, ge=0, le=1, description="fraction of all updates used for warm-up; overrides warmup_steps"
    )
    average_weights: bool | None = Field(
        default=None,
        description="end with a moving average of the weights; default: with data.augment = 'photos' and fp32 states",
    )

    def warmup(self, total: int) -> int:
        """Return the number of warm-up updates in a run of `total` updates."""
        return self.warmup_steps if self.warmup_share is None else math.ceil(round(self.warmup_share * total, 6))

    def decay_start(self, total: int) -> int | None:
        """Return the number of updates before the final decay, if the schedule holds its peak rate until then."""
        return None

    def factor(self, update: int, total: int) -> float:
        """Return the learning rate multiplier for the zero-based step `update` of `total`, without side effects."""
        raise NotImplementedError(type(self).__name__)


OPTIMIZERS: Registry[Any] = Registry("optimizer", "trainingkit.optim.optimizers")
SCHEDULES: Registry[Any] = Registry("schedule", "trainingkit.optim.schedules")
