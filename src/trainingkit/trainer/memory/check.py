"""Check before every launch whether a recipe fits in this host's GPUs, free memory and `memory.budget`.

The estimate comes from the shapes of the parameters (`launch_estimate.py`).
Most launches need neither a model nor torch here, so the modules that do are imported on first use.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from trainingkit.cluster.machine import available_memory
from trainingkit.cluster.rank import ALONE, Place
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import cache_folder
from trainingkit.core.logging import Detail
from trainingkit.core.units import format_bytes
from trainingkit.device import find_cuda, gpu_memory
from trainingkit.device.gpus import have_same_formats
from trainingkit.recovery.diskspace import free_bytes
from trainingkit.trainer.worker_memory import PROCESS_BYTES, HostMemory, MinimumMemory, SlowestLink

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe
    from trainingkit.core.datainfo import DataInfo
    from trainingkit.trainer.memory.launch_estimate import LaunchEstimate, LaunchEstimator

AMPLE_BYTES_PER_PARAMETER = 64
"""More than any recipe's lower bound. With this much memory, the check skips building the model and its imports."""


class LayoutNeeded(Exception):
    """Raised by a launch check if a full replica does not fit, so that the caller can choose a parallel layout."""

    def __init__(self, info: DataInfo) -> None:
        super().__init__("The model does not fit whole.")
        self.info = info


def host_memory(recipe: Recipe, *, hosts: int = 1) -> HostMemory:
    """Return this host's memory. GPUs count in full, because asking what is free would create a CUDA context."""
    gpus: tuple[int, ...] = ()
    if recipe.run.device != "cpu" and find_cuda().count >= recipe.workers:
        with contextlib.suppress(RuntimeError, AssertionError):  # The workers report a GPU that does not start.
            gpus = tuple(map(gpu_memory, range(recipe.workers)))
    return HostMemory(available_memory(), gpus, recipe.workers, hosts)


def launched_host_memory(recipe: Recipe, place: Place) -> HostMemory:
    """Return this host's memory as a rank of srun, torchrun or MPI sees it. Other hosts are assumed to equal it."""
    workers = place.local_world_size
    visible = 0 if recipe.run.device == "cpu" else find_cuda().count
    gpus: tuple[int, ...] = ()
    if visible:  # With --gpus-per-task, a rank sees only its own GPU.
        with contextlib.suppress(RuntimeError, AssertionError):
            gpus = tuple(gpu_memory(index % visible) for index in range(workers))
    ram = available_memory() + workers * PROCESS_BYTES  # The processes already exist, and must not count twice.
    return HostMemory(ram, gpus, workers, math.ceil(place.world_size / workers), is_launched=True)


def minimum_memory(recipe: Recipe, info: DataInfo, *, hosts: int = 1) -> list[MinimumMemory]:
    """Return lower bounds on a worker's memory, one per pipeline position."""
    from trainingkit.trainer.memory.launch_estimate import LaunchEstimator

    return LaunchEstimator(info, host_memory(recipe, hosts=hosts)).estimate(recipe).bounds


def check_memory(
    recipe: Recipe,
    info: DataInfo,
    parameters: int | None,
    *,
    hosts: int = 1,
    show: Callable[[str], None] = lambda _line: None,
    may_split: bool = False,
    place: Place = ALONE,
) -> tuple[str, ...]:
    """Raise ConfigError, with settings that would fit, if the workers cannot fit on this host. Return warnings.

    Args:
        parameters: The size of the model, or None if only running the user's code would tell.
        show: Receives a line that says how a pretrained model will fit.
        may_split: Raise `LayoutNeeded` for a model that does not fit whole, unless the recipe names a layout.
        place: The rank that a launcher has given this process. Its counts replace `recipe.workers` and `hosts`.
    """
    if recipe.splits_over_gpus and not place.alone:
        return ()  # The estimate for a launcher's rank counts one GPU, and could refuse a model that fits on several.
    host = host_memory(recipe, hosts=hosts) if place.alone else launched_host_memory(recipe, place)
    recipe = recipe.model_copy(update={"workers": host.workers})
    is_pretrained = recipe.model_section().is_pretrained()
    may_split = may_split and place.alone and can_pool_memory(recipe, info) and not recipe.splits_over_gpus
    if recipe.splits_over_gpus and _check_gpu_split(recipe, info):
        check_workers_fit(recipe.workers, minimum_memory(recipe, info, hosts=hosts)[0].host, available_bytes=host.ram)
        show(Detail(f"Estimated memory: the model stays resident on the {recipe.gpus_per_worker} GPUs of a worker."))
        return ()
    depends_on_others = (recipe.parallel.auto and not may_split) or recipe.parallel.pipeline > host.workers
    if not parameters or (host.hosts > 1 and depends_on_others):
        eager_bytes = recipe.model_section().eager_bytes(info, parameters) if parameters else 0
        _check_eager_build(recipe, eager_bytes, host)
        check_workers_fit(recipe.workers, PROCESS_BYTES + eager_bytes, available_bytes=host.ram)
        return ()
    if _is_ample(recipe, info, parameters, host):
        if is_pretrained:
            show(Detail(f"Estimated memory: the model stays resident {'on the GPU' if host.gpus else 'in RAM'}."))
        return ()
    from trainingkit.trainer.memory.launch_estimate import LaunchEstimator

    estimator = LaunchEstimator(info, host)
    estimate = estimator.estimate(recipe)
    if may_split and not estimate.fits_whole:
        raise LayoutNeeded(info)
    if exceeded := estimate.exceeded_gpu():
        raise ConfigError(
            "Training does not fit in this GPU's memory.",
            field="model",
            found=estimate.describe_needs(exceeded[1]),
            expected=f"at most the GPU's {format_bytes(exceeded[0])}",
            next_step=_advise(estimator, estimate, info),
        )
    if not estimate.is_replica and host.workers * estimate.bound.host > host.ram:
        _check_eager_build(recipe, recipe.model_section().eager_bytes(info, parameters), host)
    if estimate.bound.host > host.ram:
        raise ConfigError(
            "The workers do not fit in this machine's memory.",
            field="workers",
            found=f"at least {format_bytes(estimate.bound.host)} per worker",
            expected=f"at most {format_bytes(host.ram)}, which is free now",
            next_step=_advise(estimator, estimate, info),
        )
    check_workers_fit(recipe.workers, estimate.bound.host, available_bytes=host.ram, is_launched=host.is_launched)
    if recipe.quantization and estimate.streamed_from_disk:
        _check_spill_space(recipe.workers * estimate.streamed_from_disk)
    if is_pretrained and estimate.is_replica:
        show(f"Estimated memory: {estimate.describe_fit()}")
    return _warnings(estimate, info)


def needed_gpus_per_worker(recipe: Recipe) -> int:
    """Return over how many of this host's GPUs a frozen base must be split. It is 1 if that is needless or futile."""
    if recipe.workers == 1 or not (recipe.freezes_weights and recipe.leaves_layout_open and host_memory(recipe).gpus):
        return 1
    from trainingkit.trainer.balance.split_memory import split_obstacle
    from trainingkit.trainer.memory.layouts import LayoutComparison, host_devices
    from trainingkit.trainer.setup.open_data import open_data

    host = host_memory(recipe)
    corpus = open_data(recipe)
    if split_obstacle(recipe, corpus.info) or not have_same_formats(range(recipe.workers)):
        return 1
    if _is_ample(recipe, corpus.info, recipe.model_section().parameter_count(corpus.info) or 0, host):
        return 1
    return LayoutComparison(recipe, corpus, on_gpu=True).gpus_per_worker(host_devices(recipe, host))


def _check_gpu_split(recipe: Recipe, info: DataInfo) -> bool:
    """Refuse an unsupported `gpus_per_worker`, and return whether a worker's GPUs hold the model without streaming."""
    from trainingkit.trainer.balance.split_memory import check_split
    from trainingkit.trainer.memory.layouts import LayoutComparison, host_devices
    from trainingkit.trainer.setup.open_data import open_data

    check_split(recipe, info)
    host = host_memory(recipe.with_worker_per_gpu())
    if not host.gpus:
        return False
    comparison = LayoutComparison(recipe, open_data(recipe), on_gpu=True)
    return comparison.holds_split(host_devices(recipe, host), recipe.gpus_per_worker or 1)


def _is_ample(recipe: Recipe, info: DataInfo, parameters: int, host: HostMemory) -> bool:
    """Return whether a generous estimate from the parameter count already shows that the recipe fits in memory."""
    state, budget = AMPLE_BYTES_PER_PARAMETER * parameters, recipe.memory.budget_bytes or math.inf
    # A token's checkpointed activations grow with the model's width, and its logits with the vocabulary.
    token = AMPLE_BYTES_PER_PARAMETER * math.isqrt(parameters) + 16 * (info.vocab_size or 0)
    tokens = (info.seq_len or 0) * (1 if recipe.batch.global_size else recipe.batch.size)
    fits_gpus = all(state + tokens * token <= size for size in host.gpus)
    return fits_gpus and PROCESS_BYTES + state <= min(host.ram // host.workers, budget)


def _check_eager_build(recipe: Recipe, eager_bytes: int, host: HostMemory) -> None:
    """Raise ConfigError if the workers cannot all build the whole model, which no parallel layout would change."""
    if host.workers * PROCESS_BYTES > host.ram or host.workers * (PROCESS_BYTES + eager_bytes) <= host.ram:
        return
    is_chosen = recipe.model.get("init") == "eager"
    raise ConfigError(
        "The workers do not fit in this machine's memory, because each one builds the whole model.",
        field="model.init" if is_chosen else "model",
        found=f"{host.workers} workers x at least {format_bytes(PROCESS_BYTES + eager_bytes)}",
        expected=f"at most {format_bytes(host.ram)}, which is free now",
        next_step="Set model.init = 'auto', so that a worker draws only its part of the weights."
        if is_chosen
        else "Run fewer workers per host, or save the initial weights with save_pretrained and start from that folder.",
    )


def _check_spill_space(size: int) -> None:
    """Raise ConfigError unless the cache's disk has room for a temporary file of offloaded 4-bit weights."""
    folder = cache_folder("streamed").absolute()
    free = free_bytes(next(each for each in (folder, *folder.parents) if each.exists()))
    if size > free:
        raise ConfigError(
            "The 4-bit weights fit neither in memory nor on the disk.",
            field="model.quantization",
            found=f"{format_bytes(size)} to stream from a temporary file",
            expected=f"at most the {format_bytes(free)} that are free for {folder}",
            next_step="Free space on that disk, or set XDG_CACHE_HOME to a folder on another one.",
        )


def can_pool_memory(recipe: Recipe, info: DataInfo) -> bool:
    """Return whether a parallel layout may be chosen automatically. Only causal language models are supported."""
    return recipe.leaves_layout_open and info.task == "language" and info.objective in (None, "sft", "causal_lm")


def _advise(estimator: LaunchEstimator, estimate: LaunchEstimate, info: DataInfo) -> str:
    return "\n             ".join([_advise_settings(estimator, estimate), *_advise_pooling(estimate, info)])


def _advise_pooling(estimate: LaunchEstimate, info: DataInfo) -> list[str]:
    """Return advice on how many hosts like this one could hold the model together, if that is possible."""
    from trainingkit.trainer.memory.layouts import LayoutComparison, host_devices
    from trainingkit.trainer.setup.open_data import open_data

    recipe, host = estimate.recipe, estimate.host
    if not can_pool_memory(recipe, info):
        return []
    if host.is_launched:
        has_peers = host.workers * host.hosts > 1
        return ["Or split the model over the job's ranks: add --set parallel=auto."] if has_peers else []
    comparison = LayoutComparison(recipe, open_data(recipe), on_gpu=bool(host.gpus))
    devices = host_devices(recipe, host)
    if host.hosts > 1 and len(host.gpus) > 1 and comparison.rank([devices], SlowestLink()):
        return ["Or split the model over this machine's GPUs: start the run without --invite, or add --hosts 2."]
    if not (count := comparison.hosts_needed(devices)):
        return []
    return [f"Or pool the memory of {count} machines like this one: start the run with --hosts {count} --invite."]


def _advise_settings(estimator: LaunchEstimator, estimate: LaunchEstimate) -> str:
    changes = estimator.settings_that_fit(estimate.recipe)
    if not changes:
        return "Choose a smaller model, or a machine with more memory."
    where = "the command that starts the run" if estimate.host.hosts > 1 else "the command"
    lines = [" ".join(f"--set {setting}" for setting in each.settings) + f"  # {each.costs}" for each in changes]
    return "\n             ".join([f"Add one of these lines to {where}. The first changes the least.", *lines])


def _warnings(estimate: LaunchEstimate, info: DataInfo) -> tuple[str, ...]:
    from trainingkit.trainer.memory_model import GPU_SHARE

    budget, needed = estimate.recipe.memory.budget_bytes, max(each.gpu or each.host for each in estimate.bounds)
    if budget is not None and needed > budget:
        warning = (
            f"memory.budget is {format_bytes(budget)}, but a worker needs {format_bytes(needed)} without activations. "
            "The run will stop when it exceeds the budget; `trainingkit memory` shows how to reduce memory."
        )
        return (" ".join([warning, *_advise_pooling(estimate, info)]),)
    most, host = estimate.max_tokens(GPU_SHARE), estimate.host
    if not estimate.is_replica or most >= estimate.tokens:
        return ()
    if most and estimate.deals_by_length and (host.hosts > 1 or len(set(host.gpus)) > 1):
        return (f"A worker here has room for about {most:,} tokens. Longer samples need a worker with more memory.",)
    return (
        f"Memory is tight: a worker needs about {format_bytes(estimate.needed(estimate.tokens))} of "
        f"{format_bytes(host.device_bytes)}, and may run out. `trainingkit memory` shows how to reduce memory.",
    )


def check_workers_fit(workers: int, each: int, *, available_bytes: int, is_launched: bool = False) -> None:
    """Raise `ConfigError`, with the number of workers that would fit, unless each can have `each` bytes."""
    if workers * each <= available_bytes:
        return
    max_workers = available_bytes // each
    if not max_workers:
        advice = "Choose a smaller model, or run `trainingkit memory` for settings that reduce memory."
    elif is_launched:
        advice = f"Start at most {max_workers} ranks per host."
    else:
        advice = f"Use --workers {max_workers}."
    raise ConfigError(
        "The workers do not fit in this machine's memory.",
        field="workers",
        found=f"{workers} workers x at least {format_bytes(each)} = {format_bytes(workers * each)}",
        expected=f"at most {format_bytes(available_bytes)}, which is free now: {max_workers} workers",
        next_step=advice,
    )
