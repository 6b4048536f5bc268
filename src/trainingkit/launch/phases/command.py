"""What `train --from` adds to starting a run, and to repeating its command with `--resume`."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath

from trainingkit.config.phase import PhaseSection
from trainingkit.config.recipe import Recipe
from trainingkit.config.saved import read_upgraded_table
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.phases.derive import phase_table
from trainingkit.launch.phases.earlier_run import absolute_location
from trainingkit.launch.phases.inherited import given_settings


def asks_for_phase(recipe: Recipe) -> bool:
    """Return whether a recipe names an earlier run, and has yet to inherit its settings."""
    return recipe.phase.run is not None and recipe.phase.snapshot_time is None


@contextlib.contextmanager
def phase_recipe(name: str, overrides: Sequence[str]) -> Iterator[str]:
    """Yield the path of a temporary file with the phase's complete recipe."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "recipe.toml")
        path.write_text(toml.dump(phase_table(name, overrides)), encoding="utf-8")
        yield str(path)


def default_folder_name(name: str, overrides: Sequence[str]) -> str:
    """Return the name below runs/ for `--resume`. The recipe's name would be that of the earlier run's folder."""
    given = given_settings(name, overrides)
    return given.get("name") or f"{PurePosixPath(absolute_location(given['phase']['run'])).name}-next"


def repeated_settings(name: str, overrides: Sequence[str], run: RunFolder) -> toml.Table:
    """Return the user's settings for a phase that `run` already holds. The earlier run need not exist any more.

    Raises:
        ConfigError: If `run` did not start from the run and the step that they name.
    """
    given = given_settings(name, overrides)
    asked = PhaseSection.model_validate(given.pop("phase"))
    stored = PhaseSection.model_validate(read_upgraded_table(run).get("phase", {}))
    assert asked.run is not None
    # Only the names are compared, because a new machine may have both runs in another place.
    names = {PurePosixPath(each).name for each in (absolute_location(asked.run), stored.run or "")}
    if len(names) > 1 or asked.step not in (None, stored.step):
        raise ConfigError(
            "This run folder holds another run than the phase that `--from` asks for.",
            field="run.folder",
            found=f"a phase after step {stored.step} of {stored.run}" if stored.run else "a run that is no phase",
            next_step="Give each phase a folder of its own, with --output_dir.",
        )
    return given
