"""Keep the average of `optim/weight_average.py` during a recipe's run, and decide when it replaces the weights."""

from __future__ import annotations

from torch import nn
from torch.optim import Optimizer

from trainingkit.config.recipe import Recipe
from trainingkit.optim.weight_average import adopt_average, update_average
from trainingkit.trainer.callbacks.base import Callback, RunContext, StepMetrics
from trainingkit.trainer.state.lr_schedule import RecipeSchedule

BATCH_NORM_STEPS, MAX_BATCH_NORM_SHARE = 20, 0.02
"""BatchNorm's statistics belong to the latest weights. They get this many steps to adapt to the averaged ones."""


def averaging_callbacks(recipe: Recipe, model: nn.Module, optimizer: Optimizer, rate: RecipeSchedule) -> list[Callback]:
    """Start to average the weights if the recipe asks for it. Call this before the journal is replayed."""
    if not recipe.averages_weights:
        return []
    has_statistics = any(getattr(module, "track_running_stats", False) for module in model.modules())
    return [WeightAveraging(optimizer, rate, has_statistics=has_statistics)]


class WeightAveraging(Callback):
    """Averages in a hook of the optimizer, which also runs when the journal is replayed.

    Args:
        has_statistics: Whether the model has BatchNorm layers.
    """

    def __init__(self, optimizer: Optimizer, rate: RecipeSchedule, *, has_statistics: bool) -> None:
        self._rate = rate
        self._has_statistics = has_statistics
        self._steps = 0
        optimizer.register_step_post_hook(self._after_update)

    def on_train_start(self, kit: RunContext) -> None:
        """Note the steps so far, which include the skipped ones that the schedule does not count."""
        self._steps = kit.step_number

    def on_world_change(self, kit: RunContext) -> None:
        """Note the steps of the other members."""
        self._steps = kit.step_number

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        """Count the step."""
        self._steps = metrics.step

    def _after_update(self, optimizer: Optimizer, *_arguments: object) -> None:
        total = self._rate.total
        last = total - min(BATCH_NORM_STEPS, int(MAX_BATCH_NORM_SHARE * total)) if self._has_statistics else total
        step = max(self._steps, self._rate.updates) + 1
        update_average(optimizer, self._rate.updates + 1, may_start=step <= last)
        if step >= last:
            adopt_average(optimizer)
