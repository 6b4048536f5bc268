"""Save a recipe in its run folder, and read it when the run resumes."""

from __future__ import annotations

import os
import re
import zlib
from pathlib import Path
from typing import Any

from trainingkit.config.local_settings import as_overrides, moved_inputs, with_inputs_at
from trainingkit.config.schema import REGISTRIES, KitConfig, Recipe
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path, write_atomic
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section, choose
from trainingkit.core.units import report_reading
from trainingkit.core.urls import is_url
from trainingkit.upgrade.batches import upgrade_batch
from trainingkit.upgrade.data_position import keep_earlier_data, upgrade_skipping
from trainingkit.upgrade.inputs import upgrade_inputs
from trainingkit.upgrade.recipes import defining_settings, upgrade_recipe

_CHECKSUM = re.compile(rb"# crc32 ([0-9a-f]{8}) of what follows[^\n]*\n")
_ADVICE = "change settings with `trainingkit resume RUN --set section.key=value`"


def resolved_text(config: KitConfig) -> str:
    """Return the recipe as TOML, including all defaults."""
    table = config.model_dump(mode="json")
    del table["script"]  # Most runs have no Trainer, so only the keys that were changed are listed.
    if script := config.script.model_dump(exclude_defaults=True):
        table["script"] = script
    if config.run.epochs is not None:
        table["run"]["steps"] = None  # The trainer derives the steps from the epochs at every start.
    if isinstance(config, Recipe):
        for key, registry in REGISTRIES.items():
            section = choose(registry, getattr(config, key), field=key)
            table[key] = {"kind": table[key]["kind"], **_make_paths_absolute(section.model_dump(mode="json"))}
    return toml.dump(table)


def save_recipe(run: RunFolder, config: KitConfig) -> None:
    """Write the resolved recipe to the run folder, with a checksum line that detects corruption and edits."""
    text = resolved_text(config)
    keep_earlier_data(run)
    write_atomic(run.recipe, f"# crc32 {zlib.crc32(text.encode()):08x} of what follows; {_ADVICE}\n{text}")


def check_recipe_file(path: Path) -> None:
    """Raise ConfigError if a saved recipe fails its checksum. A file without a checksum is accepted."""
    raw = path.read_bytes()
    match = _CHECKSUM.match(raw)
    if match is None:
        return
    checksum = f"{zlib.crc32(raw[match.end() :]):08x}"
    if checksum != match[1].decode():
        raise ConfigError(
            "This run's recipe.toml was modified or corrupted.",
            field=str(path),
            found=f"CRC-32 {checksum}",
            expected=match[1].decode(),
            next_step=f"Restore the file from a backup. To {_ADVICE}; if you edited it on purpose, delete its "
            "first line.",
        )


def _make_paths_absolute(table: dict[str, Any]) -> dict[str, Any]:
    """Make a table's local paths absolute, so that they work from any directory."""
    anchored = dict(table)
    if isinstance(table.get("path"), str) and table.get("revision") is None and not is_url(table["path"]):
        anchored["path"] = str(user_path(table["path"]).absolute())
    if table.get("extra_paths"):
        paths = table["extra_paths"]
        anchored["extra_paths"] = [path if is_url(path) else str(user_path(path).absolute()) for path in paths]
    if table.get("sources"):
        anchored["sources"] = list(map(_make_paths_absolute, table["sources"]))
    for key in ("validation_path", "tokenizer", "chat_template"):
        value = table.get(key)
        is_local = key == "validation_path" and table.get("validation_revision") is None
        if isinstance(value, str) and not is_url(value) and (is_local or os.access(user_path(value), os.F_OK)):
            anchored[key] = str(user_path(value).absolute())
    file, colon, name = str(table.get("ref", "")).rpartition(":")
    if colon and file.endswith(".py"):
        anchored["ref"] = f"{user_path(file).absolute()}:{name}"
    return anchored


def read_upgraded_table(run: RunFolder) -> toml.Table:
    """Return a run's recipe in today's format."""
    stored = upgrade_batch(upgrade_skipping(toml.load(run.recipe), run), run)
    return upgrade_recipe(upgrade_inputs(stored, run))


def read_stored_recipe(run: RunFolder) -> toml.Table:
    """Return a run's recipe in today's format, with the present paths of inputs that have moved with its folder."""
    table = read_upgraded_table(run)
    moved = moved_inputs(table, run.root)
    for key, path in moved.items():
        report_reading(f"{key} (moved with the run folder)", path)
    return toml.apply_overrides(table, as_overrides(with_inputs_at(table, moved)))


def with_stored_defaults(recipe: Recipe, run: RunFolder | None, *, inherits_batch: bool = False) -> Recipe:
    """Return `recipe` with the unset keys that define the model or its input taken from the run that it resumes.

    Args:
        inherits_batch: The result of `inherits_global_batch`. A run that has a `batch.size` then keeps it.
    """
    if not (stored := resumable_table(recipe, run)):
        return recipe
    batch = stored.get("batch", {})
    if inherits_batch and recipe.batch.global_size and "size" in batch and "global" not in batch:
        recipe = recipe.with_batch_size(batch["size"], accumulate=recipe.step.accumulate)
    for name, values in defining_settings(stored).items():
        given = getattr(recipe, name)
        if isinstance(given, Section):
            unset = {key: value for key, value in values.items() if key not in given.model_fields_set}
            recipe = recipe.model_copy(update={name: given.model_copy(update=unset)})
        elif given.get("kind") == stored[name].get("kind"):
            recipe = recipe.model_copy(update={name: {**values, **given}})
    return recipe


def resumable_table(recipe: Recipe, run: RunFolder | None) -> toml.Table:
    """Return the stored recipe of `run` or `run.folder` if it has a snapshot, or else an empty table."""
    run = run or (RunFolder(recipe.run.folder) if recipe.run.folder else None)
    if run is None or not os.access(run.recipe, os.R_OK) or not any(run.snapshots.glob("step-*")):
        return {}
    try:
        return read_upgraded_table(run)
    except ConfigError:  # Resuming reports a damaged recipe.
        return {}
