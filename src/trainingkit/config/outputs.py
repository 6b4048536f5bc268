"""Check the paths to which a run's settings make it write."""

from __future__ import annotations

import tomllib
from pathlib import Path

from trainingkit.config.local_settings import input_paths
from trainingkit.config.saved import resolved_text
from trainingkit.config.schema import KitConfig
from trainingkit.core import toml
from trainingkit.core.bucket_state import own_url
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import check_local_path
from trainingkit.core.gate import Gate
from trainingkit.core.output_paths import check_new_run_folder, check_output_file
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import choose
from trainingkit.trackers import TRACKERS


def check_output_paths(config: KitConfig, run: RunFolder | None = None) -> None:
    """Raise `ConfigError` if a tracker's folder is a URL, or if a bucket would receive a credential.

    A new run's folder must also hold none of the user's files under the names that a run writes.

    Args:
        run: The run folder, if it has been chosen in another way than by `run.folder`.
    """
    if run is None and config.run.folder is not None:
        run = RunFolder(config.run.folder)
    if run is not None:
        check_new_run_folder(run, field="run.folder")
        _refuse_credential_in_bucket(config, run)
    for table in config.trackers:
        for key, path in choose(TRACKERS, table, field="trackers").output_paths().items():
            check_local_path(path, field=f"trackers.{key}")


def _refuse_credential_in_bucket(config: KitConfig, run: RunFolder) -> None:
    url = own_url(run)
    if url is None:
        return
    # Refusing to resume would not take back a credential that the bucket already has.
    stored = run.recipe.read_bytes() if run.recipe.is_file() else b""
    if kind := Gate().find_credential(toml.dump(config.model_dump(mode="json")), sent=stored):
        raise ConfigError(
            f"The recipe holds {kind}, and would be uploaded to {url}.",
            next_step="Remove it, and export a variable such as HF_TOKEN or MLFLOW_TRACKING_URI instead.",
        )


def check_json_output(path: Path | None, recipe_name: str, recipe: KitConfig) -> None:
    """Raise `ConfigError` if `--json` would replace a run's file, the recipe, or the model or data that it names."""
    if path is not None:
        inputs = input_paths(tomllib.loads(resolved_text(recipe)))
        check_output_file(path, "--json", [recipe_name, *inputs.values()])
