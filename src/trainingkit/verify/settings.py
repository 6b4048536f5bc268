"""Derive the recipes that `verify` runs from the user's recipe, and describe each change."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from typing import Any

from trainingkit.config.local_settings import as_overrides, flatten
from trainingkit.config.recipe import Recipe, resolved_text
from trainingkit.core import toml
from trainingkit.core.section import check

MAX_ACCUMULATE = 2
"""Two micro-batches exercise accumulation. More would only enlarge the batch that the reference must hold."""

_EXACT = {
    "sync.codec": "none",
    "sync.normalise": False,
    "sync.adaptive": False,
    "precision.compute": "fp32",
    "precision.weights": "fp32",
    "precision.fp8": False,
    "precision.emulate": False,
    "parallel.boundary": "none",
    "optimizer.states": "fp32",
    "optimizer.ns_form": "gram",  # Muon's other form computes in bf16
}


def short_recipe(recipe: Recipe, steps: int) -> tuple[Recipe, list[str]]:
    """Return a recipe of `steps` steps without trackers, run folder or timed choices, and the changes to show."""
    table = tomllib.loads(resolved_text(recipe))
    for section in ("trackers", "snapshot", "journal"):
        table.pop(section, None)
    for key in ("folder", "epochs", "restarts", "min_workers"):
        table["run"].pop(key, None)
    table["run"] |= {"steps": steps, "log_every": 1}
    table["eval"] = {"every": 0, "samples": recipe.workers}
    table["schedule"] = {"kind": "constant", "warmup_steps": 0}
    wanted: dict[str, Any] = {"run.tune": False, "step.accumulate": min(recipe.step.accumulate, MAX_ACCUMULATE)}
    if isinstance(recipe.balance, str):
        wanted["balance"] = "off"
    short, changes = _replace(table, wanted)
    return short, ["the learning rate stays at its peak", *changes]


def exact_recipe(recipe: Recipe, *, equal_batches: bool) -> tuple[Recipe, list[str]]:
    """Return the recipe without the settings that change results by design, and the changes to show.

    Args:
        equal_batches: Whether the reference relies on all ranks having the same batch size.
    """
    table = tomllib.loads(resolved_text(recipe))
    wanted = _EXACT | ({"balance": "off"} if equal_batches else {})
    for section, key in (("sync", "replay"), ("sync", "warmup_steps"), ("precision", "policy")):
        table[section].pop(key, None)
    if table.get("memory", {}).pop("budget", None) is None:
        return _replace(table, wanted)
    exact, changes = _replace(table, wanted | {"parallel.recompute": "full"})
    return exact, [*changes, "no memory.budget, which fp32 could exceed"]


def _replace(table: dict[str, Any], wanted: Mapping[str, Any]) -> tuple[Recipe, list[str]]:
    """Replace those of the wanted settings that the table has."""
    before = flatten(table)
    changed = {key: value for key, value in wanted.items() if before.get(key, value) != value}
    recipe = check(Recipe, toml.apply_overrides(table, as_overrides(changed)))
    return recipe, [f"{key} = {value!r} instead of {before[key]!r}" for key, value in changed.items()]
