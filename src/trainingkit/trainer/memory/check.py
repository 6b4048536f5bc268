"""Check whether a recipe fits in this host's free memory and in `memory.budget`.

    check_memory   before every launch: a lower bound from the shapes of the parameters (`footprint.py`)
    check_fit      for `trainingkit memory`: the predicted peak with activations (`predict.py`), and remedies

Most launches need neither a model nor torch here, so the modules that do are imported on first use.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from trainingkit.cluster.machine import available_memory
from trainingkit.config.sections import BUDGET
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import format_bytes
from trainingkit.device import find_cuda, unreserved_bytes
from trainingkit.parallel import Degrees
from trainingkit.trainer.worker_memory import PROCESS_BYTES

if TYPE_CHECKING:
    import torch

    from trainingkit.config.recipe import Recipe
    from trainingkit.core.datainfo import DataInfo
    from trainingkit.trainer.memory.accounting import Remedy
    from trainingkit.trainer.memory.predict import Prediction

AMPLE_BYTES_PER_PARAMETER = 64
"""More than any recipe's lower bound. With this much memory, the check skips building the model and its imports."""
GPU_SHARE = 0.9
"""Usable fraction of free GPU memory. The rest is for library workspaces and fragmentation."""


class MinimumMemory(NamedTuple):
    """Lower bounds on one worker's bytes, without activations. `gpu` is 0 on a CPU."""

    host: int
    gpu: int = 0

    def __str__(self) -> str:
        host = format_bytes(self.host)
        return f"{format_bytes(self.gpu)} of GPU memory and {host} of host memory" if self.gpu else host


def minimum_memory(recipe: Recipe, info: DataInfo, *, hosts: int = 1) -> list[MinimumMemory]:
    """Return the bounds for each pipeline position. `parallel = "auto"` is assumed to shard over all ranks."""
    from trainingkit.trainer.memory.accounting import EXCHANGE
    from trainingkit.trainer.memory.footprint import build_on_meta, footprints, lower_bound

    section, ranks = recipe.parallel, recipe.workers * hosts
    replicas = section.replicate or max(1, ranks // (section.shard * section.tensor * section.pipeline))
    degrees = (
        Degrees(shard=ranks) if section.auto else Degrees(replicas, section.shard, section.tensor, section.pipeline)
    )
    on_gpu = recipe.run.device != "cpu" and find_cuda().count >= recipe.workers
    movable = [EXCHANGE] if on_gpu and recipe.sync.residuals == "auto" and recipe.memory.budget is None else []
    model = build_on_meta(lambda: recipe.build_model(info, weights=False))
    return [
        MinimumMemory(
            PROCESS_BYTES + lower_bound(each.host, without=movable), lower_bound(each.device) if on_gpu else 0
        )
        for each in footprints(model, recipe, info, degrees, on_gpu=on_gpu, hosts=hosts)
    ]


def check_memory(recipe: Recipe, info: DataInfo, parameters: int | None, *, hosts: int = 1) -> tuple[str, ...]:
    """Raise ConfigError if the workers cannot fit on this host. Return a warning if they cannot keep the budget.

    Args:
        parameters: The size of the model, or None if only running the user's code would tell.
    """
    free, budget = available_memory(), recipe.memory.budget_bytes
    bounds = [MinimumMemory(PROCESS_BYTES)]
    ample = PROCESS_BYTES + AMPLE_BYTES_PER_PARAMETER * (parameters or 0)
    knows_layout = hosts == 1 or not recipe.parallel.auto
    if parameters and knows_layout and ample > min(free // recipe.workers, budget or free):
        bounds = minimum_memory(recipe, info, hosts=hosts)
    sizes = [each.host for each in bounds]  # one host of several may get the smallest pipeline stage
    check_workers_fit(recipe.workers, min(sizes) if hosts > 1 else sum(sizes) // len(sizes), available_bytes=free)
    needed = max(each.gpu or each.host for each in bounds)
    if not parameters or budget is None or needed <= budget:
        return ()
    return (
        f"memory.budget is {format_bytes(budget)}, but a worker needs {format_bytes(needed)} without activations. "
        "The run will stop when it exceeds the budget; `trainingkit memory` shows how to reduce memory.",
    )


def check_workers_fit(workers: int, each: int, *, available_bytes: int) -> None:
    """Raise `ConfigError`, with the number of workers that would fit, unless each can have `each` bytes."""
    if workers * each <= available_bytes:
        return
    max_workers = available_bytes // each
    raise ConfigError(
        "The workers do not fit in this machine's memory.",
        field="workers",
        found=f"{workers} workers x at least {format_bytes(each)} = {format_bytes(workers * each)}",
        expected=f"at most {format_bytes(available_bytes)}, which is free now: {max_workers} workers",
        next_step=f"Use --workers {max_workers}."
        if max_workers
        else "Choose a smaller model, or run `trainingkit memory` for settings that reduce memory.",
    )


@dataclass(frozen=True)
class MemoryFit:
    """A memory prediction and the limit that applies to it.

    Args:
        limit: Bytes available to one rank, including the process overhead.
        limited_by: A description of where the limit comes from.
        min_peak: Peak bytes with all blocks checkpointed, or None if that was not predicted.
        remedies: Suggested remedies if the recipe does not fit.
        host_limit: Free host memory per rank, which limits the host tensors of a GPU run.
    """

    prediction: Prediction
    limit: int
    limited_by: str
    min_peak: int | None
    remedies: Sequence[Remedy]
    host_limit: int = 0

    @property
    def fits(self) -> bool:
        """Whether the recipe fits, if necessary with activation checkpointing."""
        return min(self.prediction.total, self.min_peak or self.prediction.total) <= self.limit

    @property
    def host_fits(self) -> bool:
        """Whether the host tensors of a GPU run fit."""
        return self.prediction.host <= self.host_limit


def check_fit(recipe: Recipe, *, ranks: int, device: torch.device, hosts: int = 1) -> MemoryFit:
    """Predict peak memory and compare it with each rank's part of the free memory, or a smaller `memory.budget`.

    Raises:
        ConfigError, DataError, ModelError: In the same cases as `predict`.
    """
    from trainingkit.trainer.memory.accounting import find_remedies
    from trainingkit.trainer.memory.budget import USABLE_FRACTION
    from trainingkit.trainer.memory.predict import predict

    limit, limited_by = _free_memory(ranks // hosts, device)
    if (budget := recipe.memory.budget_bytes) is not None and budget <= limit:
        limit, limited_by = budget, BUDGET
    prediction, min_peak = predict(recipe, ranks=ranks, device=device, hosts=hosts), None
    if prediction.total > limit and limited_by == BUDGET and prediction.blocks:
        min_peak = predict(recipe, ranks=ranks, device=device, hosts=hosts, checkpointed=True).total
    excess = prediction.total - limit
    recipe = recipe.model_copy(update={"batch": recipe.batch.model_copy(update={"size": prediction.micro_batch})})
    blocks = 0 if min_peak is not None else prediction.blocks
    remedies = (
        find_remedies(prediction.parts, recipe, ranks=ranks, blocks=blocks, missing=excess, limit=limit)
        if excess > 0
        else []
    )
    return MemoryFit(
        prediction,
        limit,
        limited_by,
        min_peak,
        remedies if min_peak is None or min_peak > USABLE_FRACTION * limit else [],
        available_memory() * hosts // ranks,
    )


def _free_memory(ranks: int, device: torch.device) -> tuple[int, str]:
    """Return the free bytes of each of a host's `ranks`, and a description of that limit."""
    if device.type == "cuda":
        free = unreserved_bytes(device)  # excludes the CUDA context, which a worker needs too
        return int(GPU_SHARE * free), f"{GPU_SHARE:.0%} of the GPU's free memory"
    return (
        available_memory() // ranks,
        f"free memory of this machine, shared by {ranks}" if ranks > 1 else "free memory",
    )
