"""Compare a recipe's minimum memory with this host's free memory and with `memory.budget`, before launch."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trainingkit.cluster.machine import available_memory
from trainingkit.cluster.worker_memory import PROCESS_BYTES
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import format_bytes
from trainingkit.device import find_cuda
from trainingkit.parallel import Degrees

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe
    from trainingkit.core.datainfo import DataInfo

AMPLE_BYTES_PER_PARAMETER = 64
"""More than any recipe's lower bound. With this much memory, the check skips building the model and its imports."""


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
    most = available_bytes // each
    raise ConfigError(
        "The workers do not fit in this machine's memory.",
        field="workers",
        found=f"{workers} workers x at least {format_bytes(each)} = {format_bytes(workers * each)}",
        expected=f"at most {format_bytes(available_bytes)}, which is free now: {most} workers",
        next_step=f"Use --workers {most}."
        if most
        else "Choose a smaller model, or run `trainingkit memory` for settings that reduce memory.",
    )
