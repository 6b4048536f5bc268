"""Coordinate snapshots and the journal while the training loop runs.

Every journal record follows a restorable state: a snapshot, or an earlier attempt's journal after a snapshot. A run can
therefore fail again at any time and still resume from its last completed step.

A resumed script continues with the next batch, so whatever its loop does after `kit.step` must be saved with that step:
evaluations, averaged weights, the random numbers of generated samples. Its snapshots therefore wait for the end of the
loop body. A recipe saves at once, because a resumed recipe repeats the evaluation of its step.
"""

from __future__ import annotations

import contextlib
import copy
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.recovery.diskspace import NotWritten
from trainingkit.recovery.journal import MARK
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.checkpoint.checkpointer import Checkpointer
from trainingkit.trainer.checkpoint.journal import JournalRecorder
from trainingkit.trainer.checkpoint.optimizer_settings import get_hyperparameters, probe
from trainingkit.trainer.checkpoint.phase_start import phase_of
from trainingkit.trainer.checkpoint.replay import RATES_KEY, ReplayResult, unscheduled_rates
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.data_position import data_digest
from trainingkit.trainer.state.guard_driver import GuardDriver
from trainingkit.trainer.state.lr_schedule import PlateauSchedule
from trainingkit.trainer.state.rng import generator_states, preserved_random_state
from trainingkit.trainer.state.step_result import StepResult
from trainingkit.trainer.state.train_state import PLAIN, TENSORS, TrainState


class SaveCoordinator:
    """Decides when the loop takes a snapshot, and keeps the journal consistent with the snapshots.

    Args:
        journal: None if the journal is off.
        loop_state: Returns this rank's data position and other JSON state.
        loop_tensors: Returns the tensors of this rank's loop, which only snapshots store.

    Attributes:
        changed: Whether the model has changed outside a step since the last snapshot.
        watch: Returns the context in which a snapshot is taken, so that a memory budget can measure it.
    """

    def __init__(
        self,
        checkpointer: Checkpointer,
        journal: JournalRecorder | None,
        buffers: ModelBuffers,
        events: Dispatcher,
        state: TrainState,
        loop_state: Callable[[], dict[str, Any]],
        weights: GuardDriver,
        loop_tensors: Callable[[], dict[str, Any]],
    ) -> None:
        self._weights = weights
        self._recorded_writes = 0
        self._checkpointer = checkpointer
        self._journal = journal
        self._buffers = buffers
        self._events = events
        self._state = state
        self._loop_state = loop_state
        self._loop_tensors = loop_tensors
        self._due: Callable[[], None] | None = None
        self._held_record: Callable[[], None] | None = None
        self._holds_records = isinstance(state.rate, PlateauSchedule)
        self._state_at_stop: list[Any] | None = None
        self.watch: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
        self.changed = False

    def begin(self, step: int, restored: Mapping[str, Any] | None, replayed: ReplayResult | None) -> None:
        """Start saving after `step`, with an initial snapshot if the journal needs one.

        Args:
            restored: The loop state from which the run resumed, or None for a new run.
            replayed: The result of the journal replay, if there was one.

        Raises:
            CheckpointError: If the first snapshot of a new run cannot be written.
        """
        if self._journal is None:
            if replayed is not None:
                self.save(step, wait=False)
            elif restored is None and phase_of(self._state.config):  # The earlier run may delete its snapshot.
                self.save(step, wait=True)
            return
        followed = self._journal.follows(restored or {})
        if restored is None:
            self.save(step, wait=True)
        elif followed is None:
            self._save_if_possible(step)
        elif replayed is None:
            self._journal.begin(step, base_attempt=followed)
        else:
            self._journal.begin(step, base_attempt=replayed.attempt)
            self._snapshot(step, wait=False)

    def journal_step(self, step: int, result: StepResult) -> None:
        """Write a step's journal record, or defer it if the rest of the script's loop body may change the state."""
        journal = self._journal
        if journal is None:
            return
        messages = journal.take_messages(step, result, follows_write=self._weights.writes > self._recorded_writes)
        self._recorded_writes = self._weights.writes
        if messages is None:
            return

        def write(loop_state: dict[str, Any]) -> None:
            journal.append(step, result, messages, loop_state | {RATES_KEY: unscheduled_rates(self._state)})

        loop_state = self._loop_state()
        if self._state.in_loop_body and (self._holds_records or loop_state[PLAIN]):
            self._held_record = lambda: write(self._loop_state())
        else:
            write(loop_state)

    def snapshot_if_due(
        self,
        step: int,
        result: StepResult,
        step_s: float,
        *,
        stopped: bool,
        requested: bool,
        deferred: bool,
        merge: Callable[[], None],
    ) -> None:
        """Take a snapshot on disk or in memory if one is due after this step.

        In a script, the snapshot is deferred until the loop body ends. A stop cannot rely on having that much time, so
        it saves at once, unless the body updates tensors of `kit.keep`.

        Args:
            stopped: Whether the loop ends here, in which case the call blocks until the snapshot is durable.
            deferred: Whether a recipe's snapshot waits for the end of the loop body too.
            merge: Brings the shared weights up to date, if that pays off. A stop has no time for it before it saves.

        Raises:
            CheckpointError: If an earlier snapshot failed.
        """
        self._checkpointer.check()
        due = self._checkpointer.due(step, step_s, agreed=result.control.snapshot_due > 0)
        if (due or requested) and not stopped:
            merge()
        if stopped or due or requested:
            self._due = partial(self.save, step, wait=stopped)
        elif self._checkpointer.due_in_memory(step):
            self._due = partial(self._save_in_memory, step)
        if (
            self._due is None
            or result.control.defer_snapshot
            or ((self._state.in_loop_body or deferred) and not stopped)
        ):
            return
        self.save_due()
        if self._state.in_loop_body:
            self._state_at_stop = self._summarize_state()

    def after_evaluation(self, step: int, loss: float) -> None:
        """Save a new best model for `snapshot.keep_best`, or redo a script's snapshot taken before this evaluation."""
        state = self._state
        is_script = state.driver.runs_user_code
        is_stopped = state.stopped is not None
        self._holds_records = self._holds_records or state.in_loop_body
        if is_script and is_stopped and not state.in_loop_body:  # a resumed script runs this code again
            return
        has_own_batches = not (state.position.is_in_pass or state.position.in_epochs)
        if self._checkpointer.improves(step, loss):
            if is_script and (state.in_loop_body or state.position.in_epochs):
                self._due = partial(self.save, step, wait=is_stopped)
            else:
                self._due = None
                self.save(step, wait=False)
                self._checkpointer.secure_best()
        elif is_script and has_own_batches and step == self._checkpointer.saved_step > state.start_step:
            self.save(step, wait=False)  # such a loop has no known end of its body, so this step is already saved

    def end_loop_body(self, any_rank: Callable[[bool], bool]) -> None:
        """Write deferred saves after the script's loop body. Save again if the body changed the state after a stop."""
        if self._state_at_stop is not None:
            before, self._state_at_stop = self._state_at_stop, None
            with cpu_default_device():
                if any_rank(before != self._summarize_state()):
                    self._due = partial(self.save, self._state.step, wait=True)
        if self._journal is not None and not self._holds_records and self._state.driver.runs_user_code:
            self._holds_records = self._held_record is None and self._journal.has_random_state_changed()
        self.save_due()

    @property
    def is_due(self) -> bool:
        """Whether a snapshot has been deferred. This is the same on all ranks."""
        return self._due is not None

    def save_due(self) -> None:
        """Write the deferred journal record and snapshot, if any. All ranks must call this after the same step."""
        if self._held_record is not None:
            self._write_held_record()
        if self._due is None:
            return
        due, self._due = self._due, None
        with cpu_default_device():
            due()

    def save_last(self, step: int) -> None:
        """Take the final snapshot, unless the current state is already saved, and collect its shards."""
        state = self._state
        has_ended = step > 0 and (state.finished_early or state.all_done) and state.stopped is None
        if has_ended:
            state.finish_request = None  # it has been served, so running the script again continues the training
        is_outdated = self.changed or self.is_due or (has_ended and state.finished_early)
        self._due = None
        if state.stopped is None:
            self._checkpointer.share_best(step, is_last=True)
        if is_outdated or not self._checkpointer.is_saved(step):
            self.save(step, wait=True, is_last=not state.restarting)
        if state.stopped is not None and not state.restarting:  # Any host may resume alone.
            self._checkpointer.share_best(step, is_last=True)
        self._checkpointer.collect(has_finished=state.stopped is None or (state.all_done and not state.restarting))

    def save(self, step: int, *, wait: bool, is_last: bool = False) -> None:
        """Take a snapshot and start a new journal segment. See `Checkpointer.save` for the errors."""
        self._write_held_record()
        is_stopping = self._state.stopped is not None and not self._state.restarting
        if not is_stopping:  # A stop may have little time, so it saves first.
            self._checkpointer.share_best(step)
        self._snapshot(step, wait=wait, is_last=is_last or is_stopping)
        if self._journal is not None:
            self._journal.saved(step)
        self.changed = False

    def close(self) -> None:
        """Close the journal. The checkpointer is closed separately."""
        if self._journal is not None:
            self._journal.close()

    def _write_held_record(self) -> None:
        write, self._held_record = self._held_record, None
        if write is not None:
            with cpu_default_device():
                write()

    def _summarize_state(self) -> list[Any]:
        """Return a fingerprint of the training state, to detect changes that the script makes after a snapshot."""
        self._weights.reclaim()
        state, optimizer = self._state, self._state.optimizer
        rates = [float(group["lr"]) for group in optimizer.param_groups]
        plateau = state.rate.state_dict() if isinstance(state.rate, PlateauSchedule) else None
        values = copy.deepcopy([state.kept.plain(), state.finish_request, plateau, get_hyperparameters(optimizer)])
        return [*values, rates, probe(optimizer), generator_states()]

    def _align_model(self) -> None:
        """Make equal what a snapshot stores only once. The ranks may not have heard of the latest write yet."""
        self._weights.reclaim()
        self._weights.share_writes()
        self._buffers.align()

    def _save_in_memory(self, step: int) -> None:
        self._align_model()
        with self.watch():
            self._checkpointer.save(step, self._snapshot_state(), in_memory=True)

    def _save_if_possible(self, step: int) -> None:
        """Take the snapshot that a newly enabled journal starts from. If the write fails, warn instead of raising."""
        try:
            self.save(step, wait=True)
        except NotWritten as error:
            text = f"{error.problem} Found: {error.found}. The journal begins with the next snapshot."
            self._events.event(step, "snapshot", text)

    def _snapshot(self, step: int, *, wait: bool, is_last: bool = False) -> None:
        began = time.perf_counter()
        self._align_model()
        with self.watch():
            if wait and is_last:
                self._checkpointer.save_only_copy(step, self._snapshot_state(), self._notify_now)
            else:
                self._checkpointer.save(step, self._snapshot_state(), wait=wait, is_last=is_last)
        with preserved_random_state():  # the snapshot lacks what `on_checkpoint` draws
            self._events.snapshot(
                step, time.perf_counter() - began, durable=wait and not self._checkpointer.missing_snapshot
            )

    def _notify_now(self, text: str) -> None:
        self._events.flush()  # The notice of an earlier failure comes first.
        self._events.notify("snapshot", text)

    def _snapshot_state(self) -> dict[str, Any]:
        self._checkpointer.finish_update()
        state = self._loop_state() | {TENSORS: self._loop_tensors()} | data_digest(self._state.data)
        return state | ({} if self._journal is None else {MARK: self._journal.mark})
