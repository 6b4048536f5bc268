"""Train a recipe's model on one rank, either with `Trainer` or in a plain PyTorch loop.

A benchmark describes its contenders in its own terms, and converts each to a `TrainingTrial` in the worker. The rivals'
start-up is timed, so this module imports the trainer and `compress` only where they are used.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn

from trainingkit.cluster.allocator import keep_freed_memory
from trainingkit.cluster.rendezvous import JoinedRanks
from trainingkit.config.recipe import Recipe
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.state.rng import seed_all
from trainingkit_lab.bench import contenders, curves
from trainingkit_lab.bench.contenders import BuildContext, Builder, Contender
from trainingkit_lab.bench.loop import model_loss
from trainingkit_lab.bench.rank import Rank, RankSettings, Replica
from trainingkit_lab.bench.scales import Scale
from trainingkit_lab.bench.workers import Worker

ALONE = "one-host"


@dataclass(frozen=True)
class TrainingTrial:
    """A recipe with a training method. The fields other than `recipe` configure the plain PyTorch loop.

    Attributes:
        method: `ALONE`, "powersgd", "local-sgd", "compressed" (DDP with `codec`), or a contender's name.
        batch: Samples per step and host.
        period: The steps between two rounds of local SGD, whose outer optimizer has `outer_momentum`.
    """

    recipe: Recipe
    method: str = ALONE
    batch: int = 1
    powersgd_rank: int = 0
    period: int = 1
    outer_momentum: float = 0.0
    codec: str = "none"

    def fit(self, worker: Worker, target: float | None = None) -> None:
        """Train with the trainer until the end or the `target` loss. It records the curve in the worker's folder."""
        from trainingkit.trainer.callbacks.base import Callback
        from trainingkit.trainer.trainer import Trainer

        class StopAtTarget(Callback):
            def on_eval(self, kit: Any, result: Any) -> None:
                if result.metrics["loss"] <= target:
                    kit.request_stop()

        callbacks = [] if target is None else [StopAtTarget()]
        Trainer(self.recipe, run=RunFolder(worker.folder / curves.RUN_FOLDER), callbacks=callbacks).fit(capture=True)

    def open_rank(self, joined: JoinedRanks, eval_every: int, eval_samples: int, eval_batch: int) -> Rank:
        """Limit this process to one thread, open the data and return a `Rank`. Chats are evaluated one at a time."""
        torch.set_num_threads(1)
        keep_freed_memory()
        recipe, corpus = self.recipe, open_data(self.recipe)
        scale = Scale(recipe.model, 1 if corpus.info.variable_length else eval_batch, 0, eval_samples)
        settings = RankSettings(joined.group.size(), seed=recipe.run.seed, eval_every=eval_every)
        return Rank(settings, joined, recipe.precision.compute, (scale, corpus))

    def build_replica(self, rank: Rank, loss: Callable[[nn.Module, Any], torch.Tensor] = model_loss) -> Replica:
        """Build a plain PyTorch loop. Ranks get equal weights, and different dropout seeds unless they train alone."""
        recipe, is_alone = self.recipe, self.method == ALONE
        seed_all(recipe.run.seed)
        model = recipe.build_model(rank.corpus.info).train()
        optimizer = recipe.optimizer_section().build(model)
        seed_all(recipe.run.seed + 1 + (0 if is_alone else rank.joined.rank))
        builders: dict[str, Builder] = {
            ALONE: lambda model, _context: Contender("one host", model),
            "powersgd": partial(contenders.powersgd, rank=self.powersgd_rank, from_first_step=True),
            "local-sgd": partial(contenders.local_sgd, period=self.period, outer_momentum=self.outer_momentum),
            "compressed": _wrap_with_compress,
        }
        context = BuildContext(rank.joined.group, self.codec, curves.TIMEOUT_S, optimizer)
        contender = (builders.get(self.method) or contenders.find_builder(self.method))(model, context)
        lr_factor = partial(recipe.schedule_section().factor, total=recipe.run.steps or 1)
        return Replica(self.method, contender, model, optimizer, rank.compute, self.batch, lr_factor, is_alone, loss)


def _wrap_with_compress(model: nn.Module, context: BuildContext) -> Contender:
    from trainingkit.api.compression import compress

    ddp = contenders.data_parallel(model, context.group)
    sync, counted = compress(ddp, context.codec), 0

    def finish() -> int:
        nonlocal counted
        before, counted = counted, int(sync.stats()["sent_bytes"])
        return counted - before

    return Contender("compressed", ddp, finish=finish)
