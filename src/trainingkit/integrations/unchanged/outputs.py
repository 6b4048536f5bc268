"""Decide which workers write the Trainer's checkpoints, and which one reports to trackers and pushes to the Hub."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from trainingkit.cluster.disks import find_disks
from trainingkit.compat import trainer as private
from trainingkit.core.failpoints import failpoint
from trainingkit.core.gate import Gate
from trainingkit.core.logging import print_line
from trainingkit.core.received_files import make_folder, new_aside, receiving, require_inside
from trainingkit.core.run_files import delete_written
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.unchanged.worker_group import WorkerGroup
from trainingkit.launch.sharing.best_files import record_best_files, select_best_files, stamp_files
from trainingkit.launch.sharing.versions import Stamp
from trainingkit.recovery.file_copies import send_files

ASIDE = "_aside"
"""The folder in `output_dir` for checkpoints that a received one replaces. The Trainer does not push it."""


class Outputs:
    """One worker's part in the script's outputs.

    Args:
        undo: Is closed when the script ends.
        reports: Whether this worker starts as the one that reports.
        is_first_on_host: Whether it starts as the first worker of its host, which callbacks see as process zero.
    """

    def __init__(self, undo: contextlib.ExitStack, *, reports: bool, is_first_on_host: bool = True) -> None:
        self._is_first_on_host = is_first_on_host
        self._undo = undo
        self._reports = reports
        self._writes = True
        self._shares_folder = False
        self._trackers: list[Any] = []
        self._idle_trackers: list[Any] = []
        self._saved_steps: set[int] = set()
        self._before_save: dict[str, Stamp] = {}
        self._run: RunFolder | None = None

    @property
    def reports(self) -> bool:
        """Whether this is the worker that reports to trackers and pushes to the Hub."""
        return self._reports

    @property
    def writes(self) -> bool:
        """Whether this is the first of the workers that share its `output_dir`."""
        return self._writes

    @contextlib.contextmanager
    def during_training(self, trainer: Any) -> Iterator[None]:
        """Limit trackers and checkpoints. Afterwards, hosts with the same `output_dir` finish the script in turn."""
        save = getattr(trainer, private.SAVE_CHECKPOINT)

        def save_once(*arguments: Any, **keywords: Any) -> None:
            if self._writes:
                self._before_save = stamp_files(_checkpoint_folder(trainer.args, trainer.state.global_step))
                save(*arguments, **keywords)
            self._saved_steps.add(trainer.state.global_step)

        self._saved_steps = set()
        self._trackers = [each for each in trainer.callback_handler.callbacks if _is_tracker(each)]
        self._idle_trackers = [] if self._reports else list(map(trainer.pop_callback, self._trackers))
        handler = trainer.callback_handler
        with (
            private.replaced(handler, "call_event", partial(self._call_event, handler.call_event)),
            private.replaced(trainer, private.SAVE_CHECKPOINT, save_once),
            private.replaced(type(trainer.args), "should_save", property(lambda _: self._writes)),
        ):
            yield
        if self._shares_folder:
            folder = os.open(trainer.args.output_dir, os.O_RDONLY)
            self._undo.callback(os.close, folder)
            with contextlib.suppress(OSError):  # Some network file systems cannot lock a folder.
                fcntl.flock(folder, fcntl.LOCK_EX)

    def _call_event(self, call: Callable[..., Any], event: str, args: Any, state: Any, *rest: Any, **named: Any) -> Any:
        """Run the callbacks, so that what they guard with `is_world_process_zero` happens once on each host."""
        with (
            private.replaced(state, "is_world_process_zero", self._is_first_on_host),
            private.replaced(state, "is_local_process_zero", self._is_first_on_host),
        ):
            control = call(event, args, state, *rest, **named)
        if event == "on_save":
            self._record_saved_files(_checkpoint_folder(args, state.global_step), state)
        return control

    def _record_saved_files(self, folder: Path, state: Any) -> None:
        """Record what the Trainer and its callbacks have just written, if that is the best checkpoint."""
        if self._writes and self._run is not None and state.global_step == state.best_global_step:
            names = [name for name, stamp in stamp_files(folder).items() if stamp != self._before_save.get(name)]
            record_best_files(self._run, state.global_step, names)

    def update_reporting(self, trainer: Any, group: WorkerGroup) -> None:
        """Start or stop reporting if this worker has become, or no longer is, the first one."""
        if group.kit.session.place.local_rank == 0 and not self._is_first_on_host:
            from transformers import ProgressCallback

            self._is_first_on_host = True
            trainer.pop_callback(ProgressCallback)  # Only the first worker has created a progress bar.
        if self._reports == (group.kit.rank == 0):
            return
        self._reports = group.kit.rank == 0
        handler = trainer.callback_handler
        if not self._reports:
            handler.callbacks = [each for each in handler.callbacks if each not in self._trackers]
            return
        try:
            with private.replaced(handler, "callbacks", self._idle_trackers):
                handler.call_event("on_train_begin", trainer.args, trainer.state, trainer.control)
            handler.callbacks = handler.callbacks + self._trackers
            self._idle_trackers = []
            if trainer.args.push_to_hub:
                trainer.init_hf_repo()
        except Exception as error:  # This host may lack the credentials, which must not end the run.
            trainer.args.push_to_hub = False
            group.notify_once(f"Warning: this host cannot take over the trackers or the push to the Hub: {error}")

    def choose_writers(self, trainer: Any, group: WorkerGroup) -> None:
        """Let the first of the workers that see the same `output_dir` write to it. All workers call it."""
        folder = Path(trainer.args.output_dir)
        place = group.kit.session.place
        folder.mkdir(parents=True, exist_ok=True)
        disks = find_disks(folder, place.rank, lambda _key, value: group.gather(value))
        self._writes = disks.is_leader
        self._run = group.kit.session.run
        self._shares_folder = len(disks.local_ranks) > place.local_world_size and not place.local_rank

    def recover_best_checkpoint(self, trainer: Any, earlier_output_dir: str | None) -> None:
        """Accept the best checkpoint of a resumed run. Copy it if `output_dir` has changed, as a timestamp does."""
        best = _best_folder(trainer)
        earlier = Path(earlier_output_dir or best.parent, best.name)
        if os.access(earlier, os.R_OK) and not best.exists():
            with _receiving_checkpoint(best) as staging:
                shutil.copytree(earlier, staging)
        self._saved_steps.add(trainer.state.best_global_step)

    def record_best_checkpoint(self, trainer: Any, run: RunFolder) -> None:
        """Link the best checkpoint into the run folder, where spares and this host's later workers find it."""
        link = run.best_checkpoint / str(trainer.state.best_global_step)
        if not (self._writes and trainer.args.load_best_model_at_end and self.locate_best_checkpoint(trainer)):
            return
        with contextlib.suppress(OSError):  # The link exists already, or the disk is full.
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(Path(trainer.state.best_model_checkpoint).absolute())
            for older in set(link.parent.iterdir()) - {link}:
                delete_written(run, older)

    def adopt_recorded_checkpoint(self, trainer: Any, run: RunFolder) -> None:
        """Accept the best checkpoint if this host has it from an earlier worker, or has copied it as a spare."""
        recorded = run.best_checkpoint / str(trainer.state.best_global_step)
        best = _best_folder(trainer)
        if not recorded.is_dir():
            return
        if recorded.resolve() != best.resolve():
            with _receiving_checkpoint(best) as staging:
                shutil.copytree(recorded, staging)
            delete_written(run, recorded)  # Otherwise each later worker would copy it again.
            if not recorded.exists():  # The user's files may remain.
                recorded.symlink_to(best.absolute())
        self._saved_steps.add(trainer.state.best_global_step)

    def locate_best_checkpoint(self, trainer: Any) -> bool:
        """Return whether this worker has the best checkpoint, and point the Trainer to it."""
        state = trainer.state
        if state.best_global_step in self._saved_steps and _best_folder(trainer).is_dir():
            state.best_model_checkpoint = str(_best_folder(trainer))
        return state.best_model_checkpoint is not None

    def share_best_checkpoint(self, trainer: Any, group: WorkerGroup) -> None:
        """Copy the best checkpoint to the hosts that joined after it was saved. All workers call it."""
        self.choose_writers(trainer, group)
        has_best, writes = zip(*group.gather((self.locate_best_checkpoint(trainer), self._writes)), strict=True)
        if not any(has_best):
            return
        receivers = [rank for rank, is_writer in enumerate(writes) if is_writer and not has_best[rank]]
        if receivers:
            failpoint("best.copy")
            folder = Path(trainer.state.best_model_checkpoint or _best_folder(trainer))
            _send_folder(folder, trainer.state.best_global_step, group, has_best.index(True), receivers)
        group.gather(None)  # No worker reads the files before they are complete.
        self._saved_steps.add(trainer.state.best_global_step)


def _send_folder(folder: Path, step: int, group: WorkerGroup, source: int, receivers: list[int]) -> None:
    """Copy the source's checkpoint to each receiver, without credentials or the user's files. All workers call it."""
    control_group = group.kit.session.control_group
    assert control_group is not None
    gate = Gate()
    run = group.kit.session.run
    saved = select_best_files(run, step, sorted(stamp_files(folder))) if group.kit.rank == source else []
    offered = {name: folder / name for name in saved if gate.admits(folder / name)}
    # A loader may expect the folder of a module that has no files.
    subfolders = [str(path.relative_to(folder)) for path in folder.rglob("*") if saved and path.is_dir()]
    names, subfolders = group.gather((list(offered), subfolders))[source]
    require_inside(subfolders)
    with contextlib.ExitStack() as stack:
        if group.kit.rank in receivers:
            folder = stack.enter_context(_receiving_checkpoint(folder))
            for name in subfolders:
                make_folder(folder, name)
        label = "Copying the best checkpoint"
        send_files(control_group, names, offered, folder, source=source, receivers=receivers, label=label)
    if group.kit.rank in receivers:
        record_best_files(run, step, names)


def _receiving_checkpoint(folder: Path) -> contextlib.AbstractContextManager[Path]:
    return receiving(folder.parent, folder.name, aside=new_aside(folder.parent / ASIDE))


def disable_saving(trainer: Any) -> None:
    """Keep a script's `finally` clause from saving or pushing a partly trained model as its result."""
    trainer.save_model = _skip_saving
    trainer.push_to_hub = _skip_saving
    trainer.model.save_pretrained = _skip_saving
    trainer.model.push_to_hub = _skip_saving


def _skip_saving(*_: object, **__: object) -> None:
    print_line("Note: The script's model is not saved, because training has not finished on this host.")


def _best_folder(trainer: Any) -> Path:
    return _checkpoint_folder(trainer.args, trainer.state.best_global_step)


def _checkpoint_folder(args: Any, step: int | None) -> Path:
    return Path(args.output_dir, f"checkpoint-{step}")


def _is_tracker(callback: object) -> bool:
    return any(each.__module__.startswith("transformers.integrations") for each in type(callback).__mro__)
