"""Keep `run.steps` equal to `run.epochs` of streamed text, whose true length shows only as it is read."""

from __future__ import annotations

import math

from trainingkit.config.recipe import Recipe
from trainingkit.data.loader import EXCESS
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.setup.epochs import expected_samples
from trainingkit.trainer.state.lr_schedule import RecipeSchedule
from trainingkit.trainer.state.train_state import TrainState


def follow_epoch_length(state: TrainState, session: Session) -> None:
    """Update the run's steps and its schedule between two steps.

    They depend only on the data position, so all ranks and a resumed run find the same.
    """
    recipe = state.config
    if recipe.run.epochs is None or not isinstance(recipe, Recipe) or state.data is None:
        return
    loader = (state.position.state_dict()["feed"] or {}).get("loader") or {}
    if loader.get(EXCESS) is None:
        return
    remaining = expected_samples(recipe, state.data) + loader[EXCESS] - loader["samples"]
    steps = state.step + max(0, math.ceil(remaining / recipe.samples_per_step(session.data_ranks)))
    state.config = recipe.model_copy(update={"run": recipe.run.model_copy(update={"steps": steps})})
    if isinstance(state.rate, RecipeSchedule):
        state.rate.end_after(steps)
