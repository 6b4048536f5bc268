"""Coordinate snapshots and the journal while the training loop runs.

Every journal record follows a restorable state: a snapshot, or an earlier attempt's journal after a snapshot. A run can
therefore fail again at any time and still resume from its last completed step.
"""

from __future__ import annotations

import contextlib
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
from trainingkit.trainer.checkpoint.replay import ReplayResult
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.data_position import data_digest
from trainingkit.trainer.state.step_result import StepResult
from trainingkit.trainer.state.train_state import TENSORS, TrainState


class SaveCoordinator:
    """Decides when the loop takes a snapshot, and keeps the journal consistent with the snapshots.

    Args:
        journal: None if the journal is off.
        loop_state: Returns this rank's data position and other JSON state.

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
    ) -> None:
        self._checkpointer = checkpointer
        self._journal = journal
        self._buffers = buffers
        self._events = events
        self._state = state
        self._loop_state = loop_state
        self._due: Callable[[], None] | None = None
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
        """Write a step into the journal."""
        if self._journal is not None:
            self._journal.step(step, result, self._loop_state())

    def snapshot_if_due(self, step: int, result: StepResult, step_s: float, *, stopped: bool, requested: bool) -> None:
        """Take a snapshot on disk or in memory if one is due after this step.

        If the script keeps tensors with `kit.keep`, the snapshot is deferred until the loop body ends, because state
        such as averaged weights is updated after `kit.step`.

        Args:
            stopped: Whether the loop ends here, in which case the call blocks until the snapshot is durable.

        Raises:
            CheckpointError: If an earlier snapshot failed.
        """
        self._checkpointer.check()
        due = self._checkpointer.due(step, step_s, agreed=result.control.snapshot_due > 0)
        if stopped or due or requested:
            self._due = partial(self.save, step, wait=stopped)
        elif self._checkpointer.due_in_memory(step):
            self._due = partial(self._save_in_memory, step)
        if self._due is not None and not result.control.defer_snapshot:
            self.save_due()

    def save_if_best(self, step: int, loss: float) -> None:
        """Save the model if `snapshot.keep_best` is set and its validation loss is the lowest so far."""
        if self._checkpointer.improves(step, loss):
            self.save(step, wait=False)

    def save_due(self) -> None:
        """Take the deferred snapshot, if there is one. All ranks must call this after the same step."""
        if self._due is None:
            return
        due, self._due = self._due, None
        with cpu_default_device():
            due()

    def save_last(self, step: int) -> None:
        """Take the final snapshot, unless the current state is already saved."""
        self._due = None
        if self.changed or step > self._checkpointer.saved_step:
            self.save(step, wait=True)

    def save(self, step: int, *, wait: bool) -> None:
        """Take a snapshot and start a new journal segment. See `Checkpointer.save` for the errors."""
        self._snapshot(step, wait=wait)
        if self._journal is not None:
            self._journal.saved(step)
        self.changed = False

    def close(self) -> None:
        """Close the journal. The checkpointer is closed separately."""
        if self._journal is not None:
            self._journal.close()

    def _save_in_memory(self, step: int) -> None:
        self._buffers.align()
        with self.watch():
            self._checkpointer.save(step, self._snapshot_state(), in_memory=True)

    def _save_if_possible(self, step: int) -> None:
        """Take the snapshot that a newly enabled journal starts from. If the write fails, warn instead of raising."""
        try:
            self.save(step, wait=True)
        except NotWritten as error:
            text = f"{error.problem} Found: {error.found}. The journal begins with the next snapshot."
            self._events.event(step, "snapshot", text)

    def _snapshot(self, step: int, *, wait: bool) -> None:
        began = time.perf_counter()
        self._buffers.align()
        with self.watch():
            self._checkpointer.save(step, self._snapshot_state(), wait=wait)
        self._events.snapshot(step, time.perf_counter() - began, durable=wait)

    def _snapshot_state(self) -> dict[str, Any]:
        self._checkpointer.finish_update()
        state = self._loop_state() | {TENSORS: self._state.kept.tensors()} | data_digest(self._state.data)
        return state | ({} if self._journal is None else {MARK: self._journal.mark})
