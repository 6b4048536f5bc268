"""Decide which workers write the Trainer's checkpoints, and which one reports to trackers and pushes to the Hub."""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Callable, Iterator
from functools import wraps
from pathlib import Path
from typing import Any

import numpy as np
import torch

from trainingkit.cluster.disks import find_disks
from trainingkit.compat import trainer as private
from trainingkit.core.logging import print_line
from trainingkit.integrations.unchanged.worker_group import WorkerGroup

WEIGHT_FILES = ("model*", "adapter_*", "pytorch_model*", "config.json")


class Outputs:
    """One worker's part in the script's outputs.

    Args:
        undo: Is closed when the script ends.
        reports: Whether this worker starts as the one that reports.
    """

    def __init__(self, undo: contextlib.ExitStack, *, reports: bool) -> None:
        self._undo, self._reports = undo, reports
        self._writes, self._shares_folder = True, False
        self._trackers: list[Any] = []
        self._idle_trackers: list[Any] = []
        self._saved_steps: set[int] = set()

    def guard_hub(self, trainer_class: type) -> None:
        """Make the Trainer, models and tokenizers push to the Hub only on the reporting worker."""
        from transformers.utils import PushToHubMixin

        def guarded(method: Callable[..., Any]) -> Callable[..., Any]:
            return wraps(method)(
                lambda *arguments, **keywords: method(*arguments, **keywords) if self._reports else None
            )

        def push_or_save(trainer: Any, *arguments: Any, **keywords: Any) -> Any:
            if self._reports:
                return push(trainer, *arguments, **keywords)
            with private.replaced(trainer.args, "push_to_hub", False):
                return trainer.save_model()  # as a push does

        push = vars(trainer_class)["push_to_hub"]
        self._undo.enter_context(private.replaced(trainer_class, "push_to_hub", push_or_save))
        methods = [(trainer_class, "init_hf_repo"), (trainer_class, private.PUSH_CHECKPOINT)]
        methods += [(each, "push_to_hub") for each in (PushToHubMixin, *PushToHubMixin.__subclasses__())]
        for owner, name in methods:
            self._undo.enter_context(private.replaced(owner, name, guarded(getattr(owner, name))))

    @contextlib.contextmanager
    def during_training(self, trainer: Any) -> Iterator[None]:
        """Limit trackers and checkpoints. Afterwards, hosts with the same `output_dir` finish the script in turn."""
        save = getattr(trainer, private.SAVE_CHECKPOINT)

        def save_once(*arguments: Any, **keywords: Any) -> None:
            if self._writes:
                save(*arguments, **keywords)
            self._saved_steps.add(trainer.state.global_step)

        self._saved_steps = set()
        self._trackers = [each for each in trainer.callback_handler.callbacks if _is_tracker(each)]
        self._idle_trackers = [] if self._reports else list(map(trainer.pop_callback, self._trackers))
        with (
            private.replaced(trainer, private.SAVE_CHECKPOINT, save_once),
            private.replaced(type(trainer.args), "should_save", property(lambda _: self._writes)),
        ):
            yield
        if self._shares_folder:
            folder = os.open(trainer.args.output_dir, os.O_RDONLY)
            self._undo.callback(os.close, folder)
            with contextlib.suppress(OSError):  # Some network file systems cannot lock a folder.
                fcntl.flock(folder, fcntl.LOCK_EX)

    def update_reporting(self, trainer: Any, group: WorkerGroup) -> None:
        """Start or stop reporting if this worker has become, or no longer is, the first one."""
        if self._reports == (group.kit.rank == 0):
            return
        self._reports, handler = group.kit.rank == 0, trainer.callback_handler
        if not self._reports:
            handler.callbacks = [each for each in handler.callbacks if each not in self._trackers]
            return
        try:
            with private.replaced(handler, "callbacks", self._idle_trackers):
                handler.call_event("on_train_begin", trainer.args, trainer.state, trainer.control)
            handler.callbacks, self._idle_trackers = handler.callbacks + self._trackers, []
            if trainer.args.push_to_hub:
                trainer.init_hf_repo()
        except Exception as error:  # This host may lack the credentials, which must not end the run.
            trainer.args.push_to_hub = False
            group.notify_once(f"Warning: this host cannot take over the trackers or the push to the Hub: {error}")

    def choose_writers(self, trainer: Any, group: WorkerGroup) -> None:
        """Let the first of the workers that see the same `output_dir` write to it. All workers call it."""
        folder, place = Path(trainer.args.output_dir), group.kit.session.place
        folder.mkdir(parents=True, exist_ok=True)
        disks = find_disks(folder, place.rank, lambda _key, value: group.gather(value))
        self._writes = disks.is_leader
        self._shares_folder = len(disks.local_ranks) > place.local_world_size and not place.local_rank

    def accept_best_checkpoint(self, trainer: Any) -> None:
        """Accept the best checkpoint in `output_dir` as this run's, because this worker resumes its own work."""
        self._saved_steps.add(trainer.state.best_global_step)

    def locate_best_checkpoint(self, trainer: Any) -> bool:
        """Return whether this worker has the best checkpoint, and point the Trainer to it."""
        state = trainer.state
        if state.best_global_step in self._saved_steps and _best_folder(trainer).is_dir():
            state.best_model_checkpoint = str(_best_folder(trainer))
        return state.best_model_checkpoint is not None

    def share_best_checkpoint(self, trainer: Any, group: WorkerGroup) -> None:
        """Copy the best checkpoint's weights to the hosts that joined after it was saved. All workers call it."""
        self.choose_writers(trainer, group)
        has_best, writes = zip(*group.gather((self.locate_best_checkpoint(trainer), self._writes)), strict=True)
        if not any(has_best):
            return
        source, files = has_best.index(True), {}
        receivers = [rank for rank, is_writer in enumerate(writes) if is_writer and not has_best[rank]]
        if receivers and group.kit.rank == source:
            paths = [
                path for pattern in WEIGHT_FILES for path in Path(trainer.state.best_model_checkpoint).glob(pattern)
            ]
            files = {path.name: torch.from_numpy(np.fromfile(path, np.uint8)) for path in paths if path.is_file()}
        files = group.send(files, source, receivers)
        for name, content in files.items() if group.kit.rank in receivers else ():
            _best_folder(trainer).mkdir(exist_ok=True)
            content.numpy().tofile(_best_folder(trainer) / Path(name).name)
        group.gather(None)  # No worker reads the files before they are complete.
        self.accept_best_checkpoint(trainer)


def disable_saving(trainer: Any) -> None:
    """Keep a script's `finally` clause from saving or pushing a partly trained model as its result."""
    trainer.save_model = trainer.push_to_hub = trainer.model.save_pretrained = trainer.model.push_to_hub = _skip_saving


def _skip_saving(*_: object, **__: object) -> None:
    print_line("Note: The script's model is not saved, because training has not finished on this host.")


def _best_folder(trainer: Any) -> Path:
    return Path(trainer.args.output_dir, f"checkpoint-{trainer.state.best_global_step}")


def _is_tracker(callback: object) -> bool:
    return any(each.__module__.startswith("transformers.integrations") for each in type(callback).__mro__)
