"""Tell a user who passes an export to `pretrain` how to keep its weights."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path

from trainingkit.cluster.rank import find_place
from trainingkit.config.recipe import Recipe
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import short_path, user_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.models.model_folder import recorded_pretraining_lr
from trainingkit.trainer.resume_advice import data_options


def note_discarded_weights(given: Recipe, recipe: Recipe) -> None:
    """Print the `--from` command if `recipe` trains the configuration of the export in `given` from random weights."""
    export = user_path(str(given.model.get("path", "")))
    is_export = "path" in given.model and recorded_pretraining_lr(export)
    if not (is_export and "config" in recipe.model and find_place().local_rank == 0):
        return
    run = _find_run(export)
    words = ["trainingkit", "train", "--from", short_path(run) if run else "RUN", *data_options(recipe.data)]
    if "seq_len" in given.data:
        words += ["--max_length", str(given.data["seq_len"])]
    # A dry run prints its recipe to stdout.
    sys.stderr.write(
        f"Note: This run starts from random weights, because `pretrain` takes only the configuration of {export}. "
        f"To continue training that model, use: {shlex.join(words)}\n"
    )


def _find_run(export: Path) -> Path | None:
    """Return the only run that an export can stem from, among the folder that holds it and the runs beside it."""
    parent = export.resolve().parent
    if RunFolder(parent).recipe.is_file():
        return parent
    config = json.loads((export / "config.json").read_bytes())
    recipes = {path.resolve() for pattern in ("*/recipe.toml", "runs/*/recipe.toml") for path in parent.glob(pattern)}
    runs = [path.parent for path in recipes if _has_config(path, config)]
    return runs[0] if len(runs) == 1 else None


def _has_config(recipe: Path, exported: dict[str, object]) -> bool:
    try:
        config = json.loads(toml.read(recipe)["model"]["config"])
    except ConfigError, OSError, KeyError, TypeError, ValueError:
        return False
    sizes = {key: value for key, value in config.items() if isinstance(value, int)}
    sizes.pop("max_position_embeddings", None)  # The export declares the trained length instead.
    return all(exported.get(key) == value for key, value in sizes.items())
