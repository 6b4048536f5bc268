"""Tell the user how to resume or restart a run, which differs between recipes and scripts."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from trainingkit.config.local_settings import as_overrides
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.core import toml
from trainingkit.core.bucket_state import run_url
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import CheckpointError, ConfigError, DataError
from trainingkit.core.files import short_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import SnapshotStatus


def made_by_script(run: RunFolder) -> bool:
    """Return whether `attach` created the run. An unreadable recipe is treated as a script's."""
    try:
        return "model" not in toml.load(run.recipe)
    except ConfigError:
        return True


def is_resumed_by_script(run: RunFolder) -> bool:
    """Return whether `trainingkit resume` cannot continue the run, because it does not know the script's command."""
    return made_by_script(run) and not run.script.is_file()


def describe_how_to_resume(run: RunFolder) -> str:
    """Return a lowercase clause that tells the user how to resume the run."""
    if is_resumed_by_script(run):
        return f"start the script again with run.folder = {str(run.root)!r}"
    return f"continue it with `trainingkit resume {shlex.quote(str(run.root))}`"


def restart_advice(run: RunFolder, *, has_snapshots: bool) -> str:
    """Return a sentence that tells the user how to restart training from the beginning.

    Args:
        has_snapshots: Whether the folder already holds snapshots, so that a new folder is needed.
    """
    if made_by_script(run):
        return "Start the script again" + (" with another run.folder" if has_snapshots else "")
    recipe = shlex.quote(str(run.recipe))
    return f"Train again: trainingkit train {recipe}" + (" --set run.folder=NEW" if has_snapshots else "")


def data_options(table: Mapping[str, Any]) -> list[str]:
    """Return the command-line options that name the training data of a `[data]` table."""
    if table.get("sources"):
        return ["--set", *as_overrides({"data.sources": table["sources"]})]
    paths = filter(None, [table.get("path"), *(table.get("extra_paths") or ())])
    return [word for path in paths for word in ("--data", path)]


def require_same_length(saved: Mapping[str, Any], data: DataInfo, run: RunFolder, config: KitConfig) -> None:
    """Raise DataError if the data position in a rank's `saved` state belongs to data with another number of samples."""
    length = ((saved.get("feed") or {}).get("loader") or {}).get("length", data.train_samples)
    if length != data.train_samples:
        options = data_options(config.data) if isinstance(config, Recipe) else []
        command = shlex.join(["trainingkit", "train", "--from", run_url(run) or short_path(run.root), *options])
        raise DataError(
            "The run cannot continue, because its data has changed.",
            field="data.path",
            found=f"{data.train_samples} training samples",
            expected=f"{length}, as when the run began",
            next_step=f"Resume with the original data, or start a new phase on this data: {command}",
        )


def no_snapshot_error(run: RunFolder, damaged: Sequence[SnapshotStatus]) -> CheckpointError:
    """Build the error for a run that has no intact snapshot.

    Args:
        damaged: The unusable snapshots that `newest_good` found.
    """
    has_snapshots = any(not snapshot.unfinished for snapshot in damaged)
    advice = restart_advice(run, has_snapshots=has_snapshots) + (
        ", or restore the folder from a backup" if has_snapshots else ""
    )
    return CheckpointError(
        "No snapshot of this run is intact." if damaged else "This run has no snapshot.",
        field="snapshots",
        found=f"{len(damaged)} damaged: {damaged[0].problem}" if damaged else f"none in {run.root}",
        expected="at least one that passes its manifest",
        next_step=f"{advice}.",
    )
