"""The public `Trainer`, which adds several workers and the HTML report to the trainer of one rank."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch.distributed as dist

from trainingkit.api.command import run_command
from trainingkit.cluster.rank import find_place
from trainingkit.config.changed_settings import script_setting_changes
from trainingkit.config.local_settings import overrides_from
from trainingkit.config.recipe import Recipe, resolved_text
from trainingkit.core import exitcodes
from trainingkit.core.errors import RunFolderError
from trainingkit.core.logging import LOG, print_line
from trainingkit.core.records import last_start
from trainingkit.core.registry import has_user_entries
from trainingkit.core.runfolder import RunFolder, new_run_path
from trainingkit.launch.extension import rewind_if_extended
from trainingkit.launch.workers.worker_count import file_sets_workers, workers_given
from trainingkit.report import read_run, write
from trainingkit.report.history import FOR_STATUS
from trainingkit.report.status import read_status
from trainingkit.trainer import trainer
from trainingkit.trainer.callbacks.base import Callback
from trainingkit.trainer.session.session import RUNS
from trainingkit.trainer.trainer import FitResult


class Trainer(trainer.Trainer):
    """Trains from a recipe with your callbacks, in this process or as one rank of a launcher's job.

    If your overrides or your recipe set `workers`, it starts that many processes, or prints why it cannot. For several
    machines, data in memory, chat and export, use `trainingkit.train`.

    Args:
        recipe: A path, the name of a bundled recipe, or a `Recipe`.
        overrides: Settings, as a mapping such as `{"run.steps": 100}` or as strings of the form `section.key=value`.
        run: The run folder. If it holds a run, that run is resumed.
        callbacks: Observers of the run; see docs/reference/loops.md.

    Raises:
        ConfigError: If the recipe is invalid.
    """

    def __init__(
        self,
        recipe: str | Path | Recipe = "default",
        overrides: Mapping[str, Any] | Iterable[str] = (),
        *,
        run: RunFolder | str | os.PathLike[str] | None = None,
        callbacks: Iterable[Callback] = (),
    ) -> None:
        overrides = overrides_from(overrides)
        super().__init__(recipe, overrides, run=run, callbacks=callbacks)
        self._overrides_workers = bool(workers_given(overrides))
        self._file_sets_workers = not isinstance(recipe, Recipe) and file_sets_workers(str(recipe))

    def fit(self, *, capture: bool = False, joins: bool = False) -> FitResult:
        """Train until the run finishes or is stopped, and write its report.

        Args:
            capture: Whether to redirect output, other than the progress display, to the log file.
            joins: Whether this rank's launcher already holds the lock on the run folder.

        Raises:
            TrainingKitError: If training fails. In this process, exceptions from user code propagate unchanged.
        """
        if self.recipe.workers > 1 and find_place().alone and not dist.is_initialized() and not joins:
            run = self._run or RunFolder((self.recipe.run.folder or new_run_path(RUNS, self.recipe.name)).absolute())
            if not (reason := self._reason_for_one_worker(run)):
                return self._launch(run)
            print_line(f"Note: Training on one worker instead of {self.recipe.workers}, because {reason}")
        if not joins:
            self._prepare_extension()
        result = super().fit(capture=capture, joins=joins)
        if result.leads_disk:
            try:
                write(result.run, has_ended=True)
            except RunFolderError as error:
                LOG.warning("%s", error)
        return result

    def _prepare_extension(self) -> None:
        """Roll a stored run back to before its decay phase if the recipe makes it longer, as `resume` does."""
        folder = self.recipe.run.folder
        run = self._run or (RunFolder(folder.absolute()) if folder else None)
        if run and self.recipe.snapshot.keep_stable and run.recipe.is_file() and any(run.snapshots.glob("step-*")):
            script_setting_changes(run, self.recipe)  # A refused change must leave the snapshots in place.
            rewind_if_extended(run, self.recipe, has_peers=dist.is_initialized() and dist.get_world_size() > 1)

    def _reason_for_one_worker(self, run: RunFolder) -> str:
        references = (str(table.get("ref")) for table in (self.recipe.model, self.recipe.data))
        if self._callbacks or has_user_entries() or any(each.startswith("__main__:") for each in references):
            launch = f"torchrun --nproc-per-node {self.recipe.workers}"
            return f"new processes would lack this program's callbacks or classes. Start it with `{launch}`."
        if not (self._overrides_workers or self._file_sets_workers):
            return "Trainer starts workers only on request. Set `workers` in the overrides, or use trainingkit.train."
        if (start := last_start(run.metrics(0))) and start.world_size == 1 and any(run.snapshots.glob("step-*")):
            return "this run has used one so far. To change that, use trainingkit.open_run(RUN).resume(workers=N)."
        return ""

    def _launch(self, run: RunFolder) -> FitResult:
        options = {"resume": True, "set": overrides_from({"run.folder": run.root})}
        with tempfile.TemporaryDirectory() as temporary:
            (file := Path(temporary, "recipe.toml")).write_text(resolved_text(self.recipe), encoding="utf-8")
            try:
                run_command(
                    ["train", str(file)], options | {"workers": self._overrides_workers and self.recipe.workers}
                )
            except KeyboardInterrupt:
                if read_status(run).state != "stopped":  # As in one process, a saved stop is a result.
                    raise
        status, evaluations = read_status(run), read_run(run, FOR_STATUS).evals
        code = exitcodes.DONE if status.state == "finished" else exitcodes.PREEMPTED
        return FitResult(run, status.step, evaluations[-1].metrics if evaluations else {}, code, leads_disk=True)
