"""Read the layout that was chosen for a run from its folder. This module does not import torch.

The choice is the shape of one replica, and never their number (`trainer/layout/layout_choice.py`).
"""

from __future__ import annotations

from typing import Any

from trainingkit.config.schema import Recipe
from trainingkit.core import decisions, toml
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import check
from trainingkit.parallel.section import ParallelSection

LAYOUT_CHOICE = "layout"
"""Key in `decisions.jsonl` of the `[parallel]` settings that the launchers have chosen."""
AUTO_CHOICE = "parallel"
"""Key there of the mesh that the workers have chosen for `parallel.auto`."""


def latest_layout_choice(run: RunFolder) -> str | None:
    """Return `AUTO_CHOICE` or `LAYOUT_CHOICE` for how a run got its present layout, or None if the user has set it."""
    automatic = (AUTO_CHOICE, LAYOUT_CHOICE)
    # `resume --set` records a choice such as parallel.shard.
    choices = (row["choice"] for row in reversed(decisions.read(run.decisions)))
    latest = next((choice for choice in choices if choice.partition(".")[0] in automatic), None)
    return latest if latest in automatic else None


def with_layout_open(recipe: Recipe, run: RunFolder, ranks: int) -> Recipe:
    """Return to `parallel.auto` if that has chosen a stored run's layout, and `ranks` cannot form it."""
    # Without `batch.global`, the chosen micro-batches are all that records the batch.
    if ranks % recipe.parallel.replica_ranks == 0 or recipe.batch.global_size is None:
        return recipe
    if latest_layout_choice(run) != AUTO_CHOICE:
        return recipe
    kept = recipe.parallel.model_dump(include={"boundary", "tied_rows"})
    batch = type(recipe.batch).model_validate(recipe.batch.model_dump(exclude={"size"}))
    return recipe.model_copy(update={"parallel": ParallelSection(auto=True, **kept), "batch": batch})


def with_chosen_layout(recipe: Recipe, run: RunFolder) -> Recipe:
    """Replace `parallel = "auto"` with the run's stored layout. Until there is one, return the recipe as it is."""
    if not recipe.parallel.auto or not run.recipe.is_file():
        return recipe
    stored = toml.load(run.recipe)
    parallel = check(ParallelSection, stored.get("parallel", {}), field="parallel")
    if parallel.auto:
        return recipe
    # The planner chooses the micro-batches together with the layout.
    batch = {key: value for key, value in stored.get("batch", {}).items() if key == "size"}
    step = {key: value for key, value in stored.get("step", {}).items() if key == "accumulate"}
    return recipe.model_copy(
        update={
            "parallel": parallel,
            "batch": recipe.batch.model_copy(update=batch),
            "step": recipe.step.model_copy(update=step),
        }
    )


def chosen_settings(recipe: Recipe, run: RunFolder) -> dict[str, Any]:
    """Return the stored `[parallel]` settings that the launchers chose, if `recipe` itself names no layout."""
    if not recipe.leaves_layout_open or not run.recipe.is_file():
        return {}
    keys = [key for row in decisions.read(run.decisions, LAYOUT_CHOICE) for key in row["value"]]
    return {key: value for key, value in toml.load(run.recipe).get("parallel", {}).items() if key in keys}
