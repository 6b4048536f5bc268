"""A training run of `bench balance`, which reports its per-rank batch sizes and sample counts."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from trainingkit.config.recipe import Recipe
from trainingkit.core.records import StepRecord
from trainingkit.data.loader import Loader
from trainingkit.trainer.balance.batch_split import ideal_shares
from trainingkit.trainer.balance.global_loader import DealtBatch
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loss import call_model
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.setup.global_batch import ModelCosts, make_global_loader
from trainingkit.trainer.state.lr_schedule import RecipeSchedule
from trainingkit.trainer.trainer import Trainer
from trainingkit_lab.bench.training import ENDLESS_STEPS, build_model, own_records


class Trial(NamedTuple):
    """One rank's timing of several steps: start and end times, the mean global batch size, and its stall time."""

    began_s: float
    ended_s: float
    hides: bool
    samples: float
    stall_s: float


class BalancedTraining:
    """A run that advances a few steps at a time.

    Args:
        session: Several instances may share its process groups, but each needs its own run folder.
        as_trainer: Whether to prepare the model as `trainingkit train` does, with packing and fused layers.
    """

    def __init__(self, session: Session, recipe: Recipe, *, as_trainer: bool = False) -> None:
        self.recipe, self.run = recipe, session.run
        self.kit, self._loader = (_build_with_trainer if as_trainer else _build_without_trainer)(session, recipe)
        self.kit.model.train()
        self._loop = self.kit.loop
        self._batches: Iterator[Any] = iter(self.kit.batches(self._loader))

    def first_split(self) -> list[float]:
        """Fetch the first batch without training on it, and return its `split`. All ranks must call this."""
        self._batches = itertools.chain([next(self._batches)], self._batches)
        return self.split()

    def split(self) -> list[float]:
        """Return each rank's batch size. With `batch.global`, this is its ideal share of the global batch."""
        if (balance := self._loop.state.balance).by_length:
            return ideal_shares(self._loader.global_batch, balance.speeds)
        return list(map(float, self._loader.counts))

    def train_steps(self, steps: int) -> float:
        """Train, and return the mean global batch size. Exit silently if the worker was asked to stop."""
        self._loop.state.clock.restart()  # The first step must not include other runs' trials.
        samples = 0.0
        for _ in range(steps):
            if (batch := next(self._batches, None)) is None:
                raise SystemExit
            self.kit.step(call_model, batch)
            is_dealt = isinstance(batch, DealtBatch)
            samples += math.fsum(each.samples for each in batch.costs) if is_dealt else self._loader.global_batch
        return samples

    def time_steps(self, steps: int) -> Trial:
        """Time several training steps, and wait for any pending gradient exchange.

        With an overlapped (`hidden|`) exchange, one untimed step runs first. With local steps, timing starts after a
        sync round has been applied, and the step count must be a multiple of the sync period.
        """
        sync = self._loop.runtime.sync
        self.train_steps(sync.sync_period()[1])
        hidden = sync.hidden
        if hides := hidden is not None and hidden.hides:
            self.train_steps(1)
        began_s = time.perf_counter()
        samples = self.train_steps(steps)
        ended_s = time.perf_counter()
        if hidden is not None:
            hidden.wait()
        stall_s = sum(each.phases.get("stall", 0.0) for each in own_records(self.kit, StepRecord)[-steps:])
        return Trial(began_s, ended_s, hides, samples, stall_s)

    def close(self) -> None:
        """Stop this run's threads, and leave the shared process groups open."""
        self._loader.close()
        self._loop.runtime.close()


def _build_with_trainer(session: Session, recipe: Recipe) -> tuple[Kit, Loader]:
    trainer = Trainer(recipe)
    kit, corpus = trainer.begin(session=session)
    return kit, trainer.loader(kit, corpus)


def _build_without_trainer(session: Session, recipe: Recipe) -> tuple[Kit, Loader]:
    corpus = recipe.data_section().open()
    model, optimizer = build_model(recipe, corpus, session)
    rate = RecipeSchedule(optimizer, recipe.schedule_section(), ENDLESS_STEPS)
    kit, costs = Kit(session, model, optimizer, recipe, rate=rate, data=corpus.info), ModelCosts.of_model(model, recipe)
    kit.loop.state.balance.set_workload(costs.workload(recipe, corpus))
    if recipe.batch.global_size is not None:
        return kit, make_global_loader(recipe, corpus, session, costs, model)
    return kit, Loader(corpus.train, recipe.batch.size, recipe.run.seed, session.rank, session.world_size)
