"""A training run that advances a few steps at a time, so that several runs can alternate in one process."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from trainingkit.config.recipe import Recipe
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.loader import Loader
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loss import call_model
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.lr_schedule import RecipeSchedule
from trainingkit.trainer.state.rng import seed_all

STEPS = 1_000_000
"""A value for `run.steps` that no benchmark reaches."""


class Training:
    """A model with its `Kit` and an endless stream of batches.

    Args:
        session: Several instances may share its process groups, but each needs its own run folder.
    """

    def __init__(self, session: Session, recipe: Recipe) -> None:
        self.recipe = recipe
        corpus: Any = recipe.data_section().open()
        seed_all(recipe.run.seed)
        model = recipe.model_section().build(corpus.info).to(session.device)
        optimizer = recipe.optimizer_section().build(model)
        rate = RecipeSchedule(optimizer, recipe.schedule_section(), STEPS)
        self.kit = Kit(session, model, optimizer, recipe, rate=rate, data=corpus.info)
        self.kit.model.train()
        loader = Loader(corpus.train, recipe.batch.size, recipe.run.seed, session.rank, session.world_size)
        self._batches: Iterator[Any] = iter(self.kit.batches(loader))

    @property
    def run(self) -> RunFolder:
        """The run folder."""
        return self.kit.session.run

    def take(self, steps: int) -> None:
        """Train for `steps` steps. Exit silently if the worker was asked to stop."""
        for _ in range(steps):
            batch = next(self._batches, None)
            if batch is None:
                raise SystemExit
            self.kit.step(call_model, batch)
