"""Combine the settings of an earlier run with those that the user gives for its next phase."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from trainingkit.config.chosen_layout import AUTO_CHOICE
from trainingkit.config.local_settings import as_overrides, covered_by, flatten
from trainingkit.config.recipe import bundled_recipes, find_recipe, resolved_text
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.data.other_data import without_location
from trainingkit.data.weighted_sources import with_sources
from trainingkit.launch.phases import PHASE_RECIPE
from trainingkit.launch.phases.earlier_run import EarlierRun
from trainingkit.parallel.section import AXES

_EXECUTION_KEYS = (
    *("balance", "parallel", "sync", "precision.compute", "journal", "membership"),
    *("run.restarts", "run.min_workers", "run.show_choices"),
)
"""What a bundled recipe such as `cluster` may change. The model, the data and the optimizer are not among them."""
_NOT_INHERITED = ("phase", "run.folder", "parallel.replicate", "sync.replay")
_CHOSEN_WITH_LAYOUT = ("parallel", "batch.size")


def given_settings(name: str, overrides: Sequence[str]) -> toml.Table:
    """Return the settings of the command line and of the user's own recipe files, without those of bundled recipes."""
    table: toml.Table = {}
    for path in reversed(toml.list_extended(find_recipe(name), bundled_recipes())):
        if not _is_bundled(path):
            table = toml.overlay(table, {key: value for key, value in toml.read(path).items() if key != "extends"})
    return toml.apply_overrides(table, overrides)


def inherited_settings(earlier: EarlierRun, name: str, given: toml.Table) -> toml.Table:
    """Return the settings that a phase has where `given` is silent.

    Raises:
        ConfigError: If `name` is a bundled recipe for another kind of training.
    """
    table = tomllib.loads(resolved_text(earlier.recipe))
    for key in (*_NOT_INHERITED, *(_CHOSEN_WITH_LAYOUT if earlier.layout_choice else ())):
        _remove(table, key)
    for axis in (*AXES, "expert"):  # Any degree turns the automatic layout of `cluster` off, even a 1.
        if table.get("parallel", {}).get(axis) == 1:
            del table["parallel"][axis]
    for tracker in table["trackers"]:
        tracker.pop("log_dir", None)  # It has the curves of the earlier run.
    if not {"path", "sources"}.isdisjoint(given.get("data", {})):
        table["data"] = without_location(table["data"])
        if with_sources(table["data"] | given["data"]).get("sources"):  # Each source has its own validation data.
            table["data"] = {key: value for key, value in table["data"].items() if not key.startswith("validation_")}
    if earlier.recipe.data["kind"] == "corpus" and earlier.info.tokenizer_sha256:
        table["data"].setdefault("vocab_digest", earlier.info.tokenizer_sha256)
    if earlier.layout_choice == AUTO_CHOICE:
        table["parallel"] = {"auto": "fallback"}
    return toml.apply_overrides(table, as_overrides(_bundled_settings(earlier, name)))


def _bundled_settings(earlier: EarlierRun, name: str) -> dict[str, Any]:
    """Return what the bundled recipe behind `name` changes in how the earlier run was executed."""
    path = next(filter(_is_bundled, toml.list_extended(find_recipe(name), bundled_recipes())), None)
    if path is None or path.stem in (PHASE_RECIPE, earlier.recipe.name):
        return {}
    if path.stem == "finetune" and not earlier.recipe.model_section().is_pretrained():
        raise ConfigError(
            "A phase keeps the model and the objective, so it cannot turn pretraining into a fine-tune.",
            field="RECIPE",
            found=name,
            next_step=f"Run `trainingkit export {earlier.location} MODEL`, and then `train finetune --model MODEL`.",
        )
    return {key: value for key, value in flatten(toml.read(path)).items() if covered_by(key, _EXECUTION_KEYS)}


def _is_bundled(path: Path) -> bool:
    return any(path == each.resolve() for each in bundled_recipes().values())


def _remove(table: toml.Table, dotted: str) -> None:
    section, _, key = dotted.rpartition(".")
    (table[section] if section else table).pop(key, None)
