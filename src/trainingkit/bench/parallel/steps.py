"""Run the steps of `trainingkit train` one at a time."""

from __future__ import annotations

import time

import torch.distributed as dist

from trainingkit.cluster.allocator import keep_freed_memory, return_freed_memory
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.config.recipe import Recipe
from trainingkit.data.batch import eval_batches
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loss import call_model
from trainingkit.trainer.trainer import Trainer


class Loop:
    """A training loop that the caller advances one step at a time. All ranks create it from the same recipe."""

    def __init__(self, recipe: Recipe) -> None:
        self.recipe = recipe
        self.kit: Kit
        self.kit, corpus = Trainer(recipe).begin()
        self.kit.model.train()
        self._batch = next(eval_batches(corpus.train, recipe.batch.size))
        self._accumulate = recipe.step.accumulate

    def step(self) -> None:
        """Run one optimizer step, always on the same batch."""
        for _ in range(self._accumulate):
            self.kit.step(call_model, self._batch)

    def turn(self, group: dist.ProcessGroup, steps: int = 1) -> float:
        """Run some steps and return the slowest rank's time per step."""
        if self.kit.session.mesh is None:  # Allocator settings are process-wide, so restore this run's.
            keep_freed_memory()
        else:
            return_freed_memory()
        dist.barrier(group=group)
        self.kit._state.clock.restart()  # the recorded step must not include other loops' trials
        begun_s = time.perf_counter()
        for _ in range(steps):
            self.step()
        return max_over_ranks(group, time.perf_counter() - begun_s)[0] / steps
