"""Read what a phase inherits from the run that it starts from. Nothing is written to that run."""

from __future__ import annotations

from dataclasses import dataclass

from trainingkit.config.chosen_layout import latest_layout_choice
from trainingkit.config.phase import PhaseSection
from trainingkit.config.recipe import Recipe, load_run_recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.core.files import user_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.urls import check_url, is_url
from trainingkit.recovery import manifest
from trainingkit.recovery.layout import published_paths, step_of
from trainingkit.recovery.manifest import BadManifest, Manifest
from trainingkit.trainer.checkpoint.phase_start import open_earlier_run
from trainingkit.trainer.setup.open_data import saved_data_info
from trainingkit.trainer.setup.run_data import open_run_data


@dataclass(frozen=True)
class EarlierRun:
    """A run and the snapshot that a phase starts from.

    Args:
        location: Its absolute path or its URL.
        info: Describes the data that it was trained on.
    """

    location: str
    folder: RunFolder
    recipe: Recipe
    info: DataInfo
    snapshot: Manifest

    @classmethod
    def open(cls, phase: PhaseSection) -> EarlierRun:
        """Find the run and the snapshot that `--from` and `--step` name.

        Raises:
            RunFolderError, ConfigError, CheckpointError: If there is no such run or snapshot.
        """
        assert phase.run is not None
        location = absolute_location(phase.run)
        folder = open_earlier_run(location)
        recipe = load_run_recipe(folder)
        snapshot = _read_snapshot(folder, phase.step)
        info = saved_data_info(folder) or open_run_data(recipe, folder).info
        return cls(location, folder, recipe, info, snapshot)

    @property
    def samples_per_step(self) -> int:
        """The global batch at the snapshot."""
        return self.recipe.batch.global_size or self.recipe.samples_per_step(self._data_ranks)

    @property
    def rate_factor(self) -> float:
        """The learning rate of the step after the snapshot, as a fraction of the run's peak."""
        total = self.recipe.total_steps(self.info, self._data_ranks)
        return self.recipe.schedule_section().factor(min(self.snapshot.step, total), total)

    @property
    def layout_choice(self) -> str | None:
        """How its layout was chosen for the hardware: `AUTO_CHOICE`, `LAYOUT_CHOICE`, or None if the user set it."""
        return latest_layout_choice(self.folder)

    @property
    def _data_ranks(self) -> int:
        parallel = self.recipe.parallel
        return max(1, self.snapshot.world_size * parallel.shard // parallel.replica_ranks)


def absolute_location(run: str) -> str:
    """Return a run's URL or path in the form that a recipe stores."""
    return check_url(run, field="--from") if is_url(run) else str(user_path(run).resolve())


def _read_snapshot(folder: RunFolder, step: int | None) -> Manifest:
    """Return the manifest of `step`, or of the newest snapshot. The workers verify its files."""
    paths = {step_of(path) or 0: path for path in published_paths(folder.snapshots)}
    if not paths:
        raise ConfigError("This run has no snapshot to start from.", field="--from", next_step="Train the run first.")
    step = max(paths) if step is None else step
    steps = ", ".join(map(str, sorted(paths)))
    if step not in paths:
        raise ConfigError(
            f"There is no snapshot of step {step}.",
            field="--step",
            found=step,
            expected=f"one of {steps}",
            next_step="Choose one of these, or omit --step to use the newest.",
        )
    try:
        return manifest.read(paths[step])
    except (BadManifest, OSError) as error:
        raise CheckpointError(
            f"The snapshot of step {step} is damaged.",
            field="--step",
            found=str(error),
            next_step=f"Choose another of the steps {steps} with --step.",
        ) from error
