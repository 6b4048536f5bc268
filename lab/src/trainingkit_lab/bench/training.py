"""Training runs that advance a few steps at a time, so that several runs can alternate in one process."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.allocator import keep_freed_memory, return_freed_memory
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.config.recipe import Recipe, load_recipe
from trainingkit.core.exitcodes import INTERRUPTED
from trainingkit.core.files import write_atomic
from trainingkit.core.records import Record
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.data.loader import Loader
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loss import call_model
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.lr_schedule import RecipeSchedule
from trainingkit.trainer.state.rng import seed_all
from trainingkit.trainer.trainer import Trainer
from trainingkit_lab.bench.workers import run_records

ENDLESS_STEPS = 1_000_000
"""A value for `run.steps` that no benchmark reaches."""


def build_model(recipe: Recipe, corpus: Corpus, session: Session) -> tuple[nn.Module, Optimizer]:
    """Build a recipe's model in training mode from the recipe's seed, and its optimizer."""
    seed_all(recipe.run.seed)
    model = recipe.model_section().build(corpus.info).to(session.device).train()
    return model, recipe.optimizer_section().build(model)


class Training:
    """A model with its `Kit` and its stream of batches.

    Args:
        session: Several instances may share its process groups, but each needs its own run folder.
    """

    def __init__(self, session: Session, recipe: Recipe) -> None:
        self.recipe = recipe
        self.corpus = corpus = recipe.data_section().open()
        model, optimizer = build_model(recipe, corpus, session)
        rate = RecipeSchedule(optimizer, recipe.schedule_section(), recipe.run.steps or ENDLESS_STEPS)
        self.kit = Kit(session, model, optimizer, recipe, rate=rate, data=corpus.info)
        self.kit.model.train()
        loader = Loader(corpus.train, recipe.batch.size, recipe.run.seed, session.rank, session.world_size)
        self._batches: Iterator[Any] = iter(self.kit.batches(loader))

    @property
    def run(self) -> RunFolder:
        """The run folder."""
        return self.kit.session.run

    def train_steps(self, steps: int) -> None:
        """Train for `steps` steps. Exit silently if the worker was asked to stop."""
        for _ in range(steps):
            batch = next(self._batches, None)
            if batch is None:
                raise SystemExit
            self.kit.step(call_model, batch)


class FixedBatchTraining:
    """A run of `trainingkit train` that repeats one batch. All ranks create it from the same recipe."""

    def __init__(self, recipe: Recipe) -> None:
        self.recipe = recipe
        self.kit: Kit
        self.kit, corpus = Trainer(recipe).begin()
        self.kit.model.train()
        self._batch = next(eval_batches(corpus.train, recipe.batch.size))

    def train_steps(self, steps: int = 1) -> None:
        """Take `steps` optimizer steps."""
        for _ in range(steps * self.recipe.step.accumulate):
            self.kit.step(call_model, self._batch)

    def time_steps(self, group: dist.ProcessGroup, steps: int = 1) -> float:
        """Run some steps and return the slowest rank's time per step."""
        if self.kit.session.mesh is None:  # Allocator settings are process-wide, so restore this run's.
            keep_freed_memory()
        else:
            return_freed_memory()
        dist.barrier(group=group)
        loop = self.kit.loop
        loop.state.clock.restart()  # The recorded step must not include other runs' trials.
        begun_s = time.perf_counter()
        self.train_steps(steps)
        return max_over_ranks(group, time.perf_counter() - begun_s)[0] / steps


def decoder_recipe(folder: Path, name: str, overrides: dict[str, Any], *, model: dict[str, Any], seq: int) -> Recipe:
    """Build a recipe that trains a decoder on generated text, without snapshots.

    Args:
        folder: Holds the text and the run.
        overrides: Values by dotted key.
    """
    text = folder / "text.txt"
    if not text.exists():
        lines = (f"line {number} of {number * number % 9973} words, then another\n" for number in range(20_000))
        write_atomic(text, "".join(lines))
    values = {
        **{f"model.{key}": value for key, value in model.items()},
        "model.kind": "llama",
        "data.kind": "text",
        "data.path": str(text),
        "data.seq_len": seq,
        "run.folder": str(folder / name),
        "run.steps": ENDLESS_STEPS,
        "run.log_every": 0,
        "run.threads": 1,
        "run.device": "cpu",
        "snapshot.every": 0,
        "sync.codec": "none",
        **overrides,
    }
    return load_recipe("default", [f"{key}={value}" for key, value in values.items()])


def own_records[RecordT: Record](kit: Kit, kind: type[RecordT]) -> list[RecordT]:
    """Return the records of one kind that this rank has written."""
    return run_records(kit.session.run, kind, kit.session.rank)


@contextlib.contextmanager
def quiet_worker() -> Iterator[None]:
    """Run a worker on one thread without progress output. Ctrl-C exits at once, since partial results are saved."""
    signal.signal(signal.SIGINT, lambda *_: os._exit(INTERRUPTED))
    torch.set_num_threads(1)
    with contextlib.redirect_stdout(io.StringIO()):
        yield
