"""What a host trains: a recipe, or a user's script (`integrations.scripts`). The launcher treats both alike."""

from __future__ import annotations

import abc
import contextlib
import tempfile
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from trainingkit.config.chosen_layout import with_chosen_layout
from trainingkit.config.recipe import KitConfig, Recipe, resolved_text, save_recipe
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.read_files import recording_reads
from trainingkit.launch.checks import announce_checks, has_snapshots, show_warnings
from trainingkit.launch.hosts.invitations import InviteOptions
from trainingkit.launch.hosts.layout import check_or_postpone
from trainingkit.launch.hosts.offer import (
    Offer,
    downloaded_inputs,
    host_fingerprint,
    inputs_to_share,
    serve_inputs,
    shared_table,
)
from trainingkit.launch.hosts.received_paths import input_digests
from trainingkit.launch.phases.tokenizer import pack_tokenizer
from trainingkit.launch.sharing.shared_data import SharedData
from trainingkit.launch.workers.fork_server import WORKER_MODULE
from trainingkit.trainer.memory.sample_length import with_fitting_length
from trainingkit.trainer.setup.open_data import open_data_once

INTERRUPT_NOTICE = "Finishing this step and saving. Ctrl-C again exits immediately, without saving."


class WorkerCommand(NamedTuple):
    """A worker's interpreter arguments, additional environment variables and working folder."""

    arguments: list[str]
    variables: dict[str, str] | None = None
    folder: Path | None = None


class Workload(abc.ABC):
    """The training job of one host.

    Attributes:
        config: The settings that the launcher knows. A script may add its own.
        command, join_arguments: The first host's command, and what follows the invitation in the command that joins.
        needs_first_worker: Whether this host's outputs are written by its first worker, after training.
        passes_exit_code: Whether the command ends with its workers' exit code, even if they have left the run.
        interrupt_notice: What to print when Ctrl-C reaches the workers, or "".
    """

    command = "train"
    join_arguments = ""
    needs_first_worker = False
    passes_exit_code = False
    interrupt_notice = INTERRUPT_NOTICE

    def __init__(self, config: KitConfig, workers: int) -> None:
        self.config = config
        self.workers = workers

    @abc.abstractmethod
    def check(self, run: RunFolder, *, resuming: bool) -> dict[str, Any]:
        """Check this host's inputs, and return the fingerprint that all hosts must have."""

    @abc.abstractmethod
    def describe(self, offer: Offer) -> Offer:
        """Return `offer` with what another host needs to train the same job."""

    def update_offer(self, offer: Offer, run: RunFolder) -> Offer:
        """Return a result of `describe` with what the workers have chosen since, for a host that joins late."""
        return offer

    @abc.abstractmethod
    def serve(self, invite: InviteOptions | None, ip: str, stack: contextlib.ExitStack) -> SharedData | None:
        """Serve the files that `invite` shares, or without it those that were received, until `stack` closes."""

    @abc.abstractmethod
    def save(self, run: RunFolder) -> None:
        """Store what `resume` needs in the run folder."""

    def restore_if_refused(self, run: RunFolder, verdict: Verdict) -> Verdict:
        """Undo `save` if the workers have refused the settings, and return `verdict`. Recipes are checked earlier."""
        return verdict

    @abc.abstractmethod
    def announce_open_run(self) -> None:
        """Print what the user should know before other hosts join."""

    @abc.abstractmethod
    def worker_command(self, run: RunFolder, stack: contextlib.ExitStack, *, has_peers: bool) -> WorkerCommand:
        """Return how to start a worker. The command is valid until `stack` closes."""

    def adapt_to_failure(self, verdict: Verdict) -> bool:
        """Change the workers if that avoids the failure of the last launch, and return whether to launch again."""
        return False

    def after_copied_result(self, *, reports: bool = False) -> Workload | None:
        """Return the job that turns a final snapshot into this host's outputs, if one is needed.

        Args:
            reports: Whether this host is the one that reports to trackers and uploads.
        """
        return None


class RecipeWorkload(Workload):
    """Trains a recipe with TrainingKit's trainer.

    Args:
        chooses_length: Whether `check` may limit `data.seq_len` to the memory. Only the host that starts a run may.
    """

    def __init__(self, recipe: Recipe, *, chooses_length: bool = False) -> None:
        super().__init__(recipe, recipe.workers)
        self.recipe = recipe
        self._chooses_length = chooses_length
        self._read_files: set[Path] = set()

    def check(self, run: RunFolder, *, resuming: bool) -> dict[str, Any]:
        """Check and download the model and the data, and return their fingerprint with that of the settings."""
        announce_checks()
        with recording_reads() as self._read_files, open_data_once():
            if self._chooses_length and not has_snapshots(run):
                self.recipe = with_fitting_length(self.recipe)
            self.recipe, info, _ = check_or_postpone(self.recipe, run, resuming=resuming, may_split=False)
        self.config = self.recipe
        self.workers = self.recipe.workers
        show_warnings(info)
        return host_fingerprint(self.recipe, info)

    def describe(self, offer: Offer) -> Offer:
        """Return `offer` with the recipe."""
        table = shared_table(self.recipe)
        return replace(offer, recipe=table, tokenizer=pack_tokenizer(self.recipe), digests=self._digests)

    @cached_property
    def _digests(self) -> dict[str, str]:
        return input_digests(shared_table(self.recipe))

    def update_offer(self, offer: Offer, run: RunFolder) -> Offer:
        """Return `offer` with the chosen layout. The workers store it before they report themselves as members."""
        if not self.recipe.parallel.auto:
            return offer
        return replace(offer, recipe=shared_table(with_chosen_layout(self.recipe, run)))

    def serve(self, invite: InviteOptions | None, ip: str, stack: contextlib.ExitStack) -> SharedData | None:
        """Serve the data and the model."""
        inputs = inputs_to_share(self.recipe, invite) if invite else downloaded_inputs(self.recipe)
        return serve_inputs(inputs, ip, stack, self._read_files)

    def save(self, run: RunFolder) -> None:
        """Store the recipe."""
        save_recipe(run, self.recipe)

    def announce_open_run(self) -> None:
        """Say if the batch depends on the number of hosts."""
        if self.recipe.batch.global_size is None:
            print_line(
                "Note: Each machine that joins enlarges the batch. To keep the training the same, set batch.global."
            )

    def worker_command(self, run: RunFolder, stack: contextlib.ExitStack, *, has_peers: bool) -> WorkerCommand:
        """Return the command of the trainer's worker."""
        arguments = ["-m", WORKER_MODULE, str(run.root)]
        if has_peers:  # on a shared disk, the stored recipe has another host's paths
            recipe_file = Path(stack.enter_context(tempfile.TemporaryDirectory()), "recipe.toml")
            recipe_file.write_text(resolved_text(self.recipe), encoding="utf-8")
            arguments.append(str(recipe_file))
        return WorkerCommand(arguments)
