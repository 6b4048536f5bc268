"""Tell the planner which layouts a recipe runs in, by making the checks that a dry run and the workers make."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from torch import nn

from trainingkit.config.compatibility import allows_layout, check_compatibility
from trainingkit.config.recipe import Recipe
from trainingkit.config.rules import Feature
from trainingkit.config.shares import check_shares
from trainingkit.core.errors import ConfigError
from trainingkit.models.packing import structure_obstacle
from trainingkit.parallel.block_plans import find_block_plan
from trainingkit.parallel.blocks import outline_model
from trainingkit.parallel.section import Degrees
from trainingkit.parallel.stage_planning import check_stages, schedule_spec
from trainingkit.parallel.tensor import find_parallel_plans
from trainingkit.planner.launch import parallel_settings
from trainingkit.planner.layout import Layout
from trainingkit.planner.schedule import SCHEDULES
from trainingkit.planner.trainable import WITHOUT_CONTEXT
from trainingkit.trainer.setup.prepare_model import model_features
from trainingkit.trainer.setup.sync_checks import check_sync


def splits_context(recipe: Recipe, model: nn.Module) -> bool:
    """Return whether the recipe's settings and its model's structure allow context parallelism."""
    config: Any = getattr(model, "config", None)
    if not hasattr(config, "get_text_config"):  # A custom model may have a configuration of its own kind.
        return False
    if config.is_encoder_decoder or config.model_type in WITHOUT_CONTEXT or structure_obstacle(model):
        return False
    return allows_layout(recipe, {"context": 2})


class LayoutFilter:
    """Accepts the layouts that the trainer's checks accept for a recipe.

    Args:
        model: The recipe's model, usually on the meta device.

    Attributes:
        first_refusal: The error for the first layout that a check has refused.
        has_accepted: Whether any layout has passed all checks.
    """

    def __init__(self, recipe: Recipe, model: nn.Module) -> None:
        self._recipe = recipe
        self._model = model
        self._outline = outline_model(model)
        self._observed = model_features(model)
        if not (getattr(model.config, "base_model_tp_plan", None) or find_block_plan(model)):
            self._observed.add(Feature.NO_TENSOR_PLAN)  # A plan for the head alone would not give the predicted gain.
        self._splits_context = splits_context(recipe, model)
        # A search has thousands of layouts, so each check runs once for each value of the settings that it reads.
        self._passes = functools.cache(self._try_check)
        self.first_refusal: ConfigError | None = None
        self.has_accepted = False

    def __call__(self, layout: Layout) -> bool:
        """Return whether the recipe runs in this layout."""
        sync = self._recipe.sync
        needs_gradients = sync.normalise or sync.adaptive or sync.warmup_steps is not None or sync.replay is not None
        if layout.every > 1 and needs_gradients:
            return False
        if SCHEDULES.get(layout.schedule).splits and self._recipe.parallel.recompute != "none":
            return False  # The recipe's checkpointing would stay, and a split backward pass would repeat it.
        if layout.cp > 1 and not self._splits_context:
            return False
        settings = parallel_settings(vars(layout))
        is_accepted = (
            self._passes(self._check_settings, *settings.items())
            and self._passes(
                self._check_blocks, layout.tp, layout.cp, layout.ep, settings["shard"] if layout.ep > 1 else 1
            )
            and self._passes(self._check_stages, layout.pp, settings["schedule"], layout.virtual)
        )
        self.has_accepted |= is_accepted
        return is_accepted

    def _try_check(self, check: Callable[..., None], *arguments: Any) -> bool:
        try:
            check(*arguments)
        except ConfigError as error:
            self.first_refusal = self.first_refusal or error
            return False
        return True

    def _check_settings(self, *items: tuple[str, Any]) -> None:
        settings = dict(items)
        # The search has asked the schedule about the real number of micro-batches. One per rank suits every schedule.
        count = settings["pipeline"]
        recipe = self._recipe.with_layout(settings | {"micro_batches": count}).with_batch_size(count, accumulate=1)
        degrees = recipe.degrees(settings["replicate"] * recipe.parallel.replica_ranks)
        check_compatibility(recipe, world_size=degrees.ranks, observed=self._observed)
        check_shares(recipe.balance, degrees)
        check_sync(recipe.sync, degrees.replicate)

    def _check_blocks(self, tensor: int, context: int, expert: int, shard: int) -> None:
        find_parallel_plans(self._model, Degrees(shard=shard, context=context, tensor=tensor, expert=expert))

    def _check_stages(self, ranks: int, schedule: str, chunks: int) -> None:
        if ranks > 1:
            check_stages(self._model, self._outline, schedule_spec(schedule, chunks), ranks)
