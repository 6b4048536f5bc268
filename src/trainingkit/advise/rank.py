"""Set up one rank's process group, data and model to measure a recipe."""

from __future__ import annotations

import contextlib
import itertools
from dataclasses import asdict, dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from trainingkit.advise.facts import Facts
from trainingkit.advise.measure import Report, measure
from trainingkit.advise.recipe_codec import read_recipe_codec
from trainingkit.advise.step_time import Stopwatch, Work
from trainingkit.cluster.allocator import keep_freed_memory
from trainingkit.cluster.devices import find_cuda
from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.cluster.rank import Place
from trainingkit.cluster.rendezvous import join, leave
from trainingkit.cluster.threads import threads_per_worker
from trainingkit.config.recipe import Recipe
from trainingkit.core.errors import ConfigError
from trainingkit.data.contract import Corpus
from trainingkit.data.loader import Loader
from trainingkit.precision.compute import choose_compute
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.levels import all_levels
from trainingkit.sync.plain import wrap
from trainingkit.trainer.loop.rng import seed_all
from trainingkit.trainer.setup.open_data import open_data

JOIN_S, TIMEOUT_S = 120.0, 300.0
BATCHES = 4


@dataclass(frozen=True)
class Request:
    """What the ranks should measure.

    Args:
        ranks: The world size to forecast for. By default, the number of measuring ranks.
        link: The link, or None to measure it.
    """

    ranks: int | None = None
    link: Link | None = None

    def to_table(self) -> dict[str, Any]:
        """Return the fields as JSON values."""
        return asdict(self)

    @staticmethod
    def from_table(table: dict[str, Any]) -> Request:
        """Parse the result of `to_table`."""
        link = table["link"]
        return Request(table["ranks"], None if link is None else Link(**link))


def measure_recipe(recipe: Recipe, place: Place, request: Request, report: Report) -> Facts:
    """Join the other ranks, measure the recipe and leave the job. All ranks must call this.

    Raises:
        ConfigError: If the recipe runs on a GPU, which is not supported here.
        ClusterError: If some ranks do not join.
    """
    _check_device(recipe)
    threads = threads_per_worker(place.local_world_size, wanted=recipe.run.threads)
    torch.set_num_threads(threads)
    keep_freed_memory()
    joined = join(place, join_s=JOIN_S, timeout_s=TIMEOUT_S)
    assert joined is not None
    try:
        report("warm-up", 0.0)
        watch = Stopwatch(work_of(recipe, place), joined.group)
        watch.warm()
        ranks = request.ranks or place.world_size
        levels = all_levels(recipe.sync.max_every)
        named = read_recipe_codec(recipe.sync)
        return measure(
            watch,
            joined.group,
            levels,
            ranks=ranks,
            link=request.link,
            report=report,
            named=named,
            embeddings=recipe.sync.embeddings is not False,
        )
    finally:
        leave()


def work_of(recipe: Recipe, place: Place) -> Work:
    """Build this rank's model, optimizer and batches from the recipe."""
    corpus: Corpus = open_data(recipe)
    seed_all(recipe.run.seed)
    model: nn.Module = recipe.build_model(corpus.info)
    compute, _ = choose_compute(recipe.precision, torch.device("cpu"), cpu_has_bf16=has_fast_bf16())
    loader = Loader(
        corpus.train,
        batch_size=recipe.batch.size,
        seed=recipe.run.seed,
        rank=place.rank,
        world_size=place.world_size,
        threads=recipe.batch.threads,
        depth=recipe.batch.depth,
    )
    with contextlib.closing(loader):
        batches = list(itertools.islice(loader, BATCHES))

    def wrapped(module: nn.Module, group: dist.ProcessGroup) -> DistributedDataParallel:
        return wrap(module, group, bucket_mb=recipe.sync.bucket_mb)

    return Work(
        model=model.train(),
        optimizer=recipe.optimizer_section().build(model),
        batches=batches,
        wrap=wrapped,
        accumulate=recipe.step.accumulate,
        clip_norm=recipe.step.clip_norm or None,
        compute=compute,
    )


def _check_device(recipe: Recipe) -> None:
    if recipe.run.device == "cpu" or (recipe.run.device == "auto" and find_cuda().count == 0):
        return
    raise ConfigError(
        "`advise` cannot time steps on a GPU.",
        field="run.device",
        found=recipe.run.device,
        expected="a CPU recipe, or your own measurements",
        next_step="Pass --params 7e9 --step 2.5s --link 10gbit --ranks 8; or --set run.device='\"cpu\"'.",
    )
