"""Fit the number of workers to this host's CUDA devices before launch."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from trainingkit.cluster.rank import find_place
from trainingkit.config.recipe import Recipe, bundled_recipes, find_recipe, load_recipe
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path
from trainingkit.core.logging import print_line
from trainingkit.device import find_cuda
from trainingkit.trainer.memory.check import needed_gpus_per_worker


def workers_given(overrides: Iterable[str]) -> list[str]:
    """Return the overrides that set `workers`."""
    return [each for each in overrides if each.partition("=")[0].strip() == "workers"]


def file_sets_workers(name: str) -> bool:
    """Return whether the user's own recipe files set `workers`. The numbers in bundled recipes are meant for CPUs."""
    path = find_recipe(name)
    bundled = bundled_recipes()
    while path.is_file() and path not in bundled.values():
        table = toml.read(path)
        if "workers" in table or "extends" not in table:
            return "workers" in table
        path = (path.resolve().parent / user_path(table["extends"])).resolve()
    return False


def load_for_devices(name: str, overrides: Sequence[str]) -> Recipe:
    """Load the recipe of a new run on one host, with one worker per GPU unless the user has chosen a number."""
    recipe = load_recipe(name, overrides)
    # A parallel layout or per-rank settings may not fit another number of workers.
    is_tied = recipe.parallel.spreads or not isinstance(recipe.balance, str) or not isinstance(recipe.sync.islands, str)
    gpus = 0 if workers_given(overrides) else _usable_gpus(recipe)
    workers = min(gpus, recipe.parallel.replicate or gpus)
    is_needed = recipe.workers < workers or workers == recipe.parallel.replicate
    if is_needed and not file_sets_workers(name) and not is_tied:
        return recipe.model_copy(update={"workers": workers})
    return fit_workers_to_devices(recipe, overrides)


def with_host_workers(recipe: Recipe, overrides: Sequence[str], *, keep: bool) -> Recipe:
    """Set this host's workers for a multi-host run: one per GPU, or one without a GPU, unless overridden.

    Args:
        keep: Keep the recipe's number, because the user's own file or an earlier launch chose it.
    """
    if keep or workers_given(overrides):
        return fit_workers_to_devices(recipe, overrides)
    return recipe.model_copy(update={"workers": 1 if recipe.run.device == "cpu" else max(1, _count_gpu_groups(recipe))})


def with_gpu_split(recipe: Recipe, *, prefix: str = "") -> Recipe:
    """Give each worker of a multi-host run several GPUs if the frozen base fits on this host, but not on one GPU."""
    gpus = 1 if recipe.gpus_per_worker else needed_gpus_per_worker(recipe)
    if gpus == 1:
        return recipe
    print_line(f"{prefix}Layout: the model does not fit on one GPU, so each worker here splits it over {gpus} GPUs.")
    return recipe.model_copy(update={"workers": recipe.workers // gpus, "gpus_per_worker": gpus})


def note_idle_devices(recipe: Recipe, overrides: Iterable[str]) -> None:
    """Print a notice if the recipe leaves GPUs unused and the command line did not ask for that."""
    if workers_given(overrides):
        return
    gpus = _usable_gpus(recipe)
    if recipe.workers < gpus:
        action = "Remove parallel.replicate and add" if recipe.parallel.replicate else "Add"
        print_line(f"Note: Training on {recipe.workers} of {gpus} GPUs. {action} --workers {gpus} to use all.")


def fit_workers_to_devices(recipe: Recipe, overrides: Iterable[str]) -> Recipe:
    """Limit the recipe to one worker per CUDA device, and print a notice if that changes it.

    A number given on the command line is kept. Its workers then train on the CPU if `run.device` is "auto".

    Raises:
        ConfigError: If `run.device` is "cuda" and the command line asks for more workers than there are devices.
    """
    count = 0 if recipe.workers == 1 else _usable_gpus(recipe)
    if count == 0 or recipe.workers <= count:
        return recipe
    plural = "s" if count > 1 else ""
    devices = f"{count} CUDA device{plural}"
    if recipe.splits_over_gpus:
        devices = f"{count} group{plural} of CUDA devices (gpus_per_worker)"
    if not workers_given(overrides):
        print_line(f"{devices} here: training with {count} worker{plural}, not {recipe.workers}.")
        return recipe.model_copy(update={"workers": count})
    if recipe.run.device == "auto":
        return recipe
    raise ConfigError(
        "There are fewer CUDA devices than workers.",
        field="workers",
        found=f"{recipe.workers} workers, {devices}",
        expected="a device for each worker",
        next_step=f"Use --workers {count}, or --set run.device=cpu.",
    )


def _usable_gpus(recipe: Recipe) -> int:
    """Count this host's GPUs, or return 0 if the recipe wants CPUs or an external launcher has set the workers."""
    return 0 if recipe.run.device == "cpu" or not find_place().alone else _count_gpu_groups(recipe)


def _count_gpu_groups(recipe: Recipe) -> int:
    """Return how many workers this host's GPUs suffice for. A single worker makes do with fewer than it asks for."""
    gpus = find_cuda().count
    return max(min(1, gpus), gpus // (recipe.gpus_per_worker or 1))
