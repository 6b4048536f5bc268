"""Fit the number of workers to this host's CUDA devices before launch."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from trainingkit.cluster.rank import find_place
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trainingkit.config.recipe import Recipe


def workers_given(overrides: Iterable[str]) -> list[str]:
    """Return those of the `section.key=value` overrides that set `workers`."""
    return [each for each in overrides if each.partition("=")[0].strip() == "workers"]


def file_sets_workers(name: str) -> bool:
    """Return whether the user's own recipe files set `workers`. The numbers in bundled recipes are meant for CPUs."""
    from trainingkit.config.recipe import bundled_recipes, find_recipe
    from trainingkit.core import toml

    path, bundled = find_recipe(name), bundled_recipes()
    while path.is_file() and path not in bundled.values():
        table = toml.read(path)
        if "workers" in table or "extends" not in table:
            return "workers" in table
        path = (path.resolve().parent / user_path(table["extends"])).resolve()
    return False


def load_for_devices(name: str, overrides: Sequence[str]) -> Recipe:
    """Load the recipe of a new run on one host, with one worker per GPU unless the user has chosen a number."""
    from trainingkit.config.recipe import load_recipe
    from trainingkit.device import find_cuda

    recipe = load_recipe(name, overrides)
    if workers_given(overrides) or recipe.run.device == "cpu" or not find_place().alone:
        return fit_workers_to_devices(recipe, overrides)
    count = find_cuda().count
    if recipe.workers < count and not file_sets_workers(name) and not _assumes_worker_count(recipe):
        return recipe.model_copy(update={"workers": count})
    return fit_workers_to_devices(recipe, overrides)


def _assumes_worker_count(recipe: Recipe) -> bool:
    """Return whether the recipe has a parallel layout or per-rank settings, which another number may not fit."""
    return recipe.parallel.spreads or not isinstance(recipe.balance, str) or not isinstance(recipe.sync.islands, str)


def with_host_workers(recipe: Recipe, overrides: Sequence[str], *, keep: bool) -> Recipe:
    """Set this host's workers for a multi-host run: one per GPU, or one without a GPU, unless overridden.

    Args:
        keep: Keep the recipe's number, because the user's own file or an earlier launch chose it.
    """
    if keep or workers_given(overrides):
        return fit_workers_to_devices(recipe, overrides)
    from trainingkit.device import find_cuda

    return recipe.model_copy(update={"workers": 1 if recipe.run.device == "cpu" else max(1, find_cuda().count)})


def note_idle_devices(recipe: Recipe, overrides: Iterable[str]) -> None:
    """Print a notice if the recipe leaves GPUs unused and the command line did not ask for that."""
    if workers_given(overrides) or recipe.run.device == "cpu" or not find_place().alone:
        return
    from trainingkit.device import find_cuda

    count = find_cuda().count
    if recipe.workers < count:
        sys.stdout.write(f"Note: Training on {recipe.workers} of {count} GPUs. Add --workers {count} to use all.\n")


def fit_workers_to_devices(recipe: Recipe, asked: Iterable[str]) -> Recipe:
    """Limit the recipe to one worker per CUDA device, and print a notice if that changes it.

    A number given on the command line is kept. Its workers then train on the CPU if `run.device` is "auto".

    Args:
        asked: The command line's `section.key=value` overrides.

    Raises:
        ConfigError: If `run.device` is "cuda" and the command line asks for more workers than there are devices.
    """
    if recipe.workers == 1 or recipe.run.device == "cpu" or not find_place().alone:
        return recipe
    from trainingkit.device import find_cuda

    count = find_cuda().count
    if count == 0 or recipe.workers <= count:
        return recipe
    devices, end = (f"{count} CUDA devices", "s") if count > 1 else ("1 CUDA device", "")
    if not workers_given(asked):
        sys.stdout.write(f"{devices} here: training with {count} worker{end}, not {recipe.workers}.\n")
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
