"""`Runtime`: everything that is built for one set of workers. Its counterpart is `trainer.loop.state.TrainState`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from trainingkit.compat.ddp import remove_reducer
from trainingkit.config.recipe import Recipe
from trainingkit.device import is_gpu
from trainingkit.recovery.journal import slots
from trainingkit.trainer.balance.build import record_split
from trainingkit.trainer.balance.split_policy import SplitChange
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.checkpoint.backlog import Backlog
from trainingkit.trainer.checkpoint.checkpointer import Checkpointer
from trainingkit.trainer.checkpoint.journal import open_journal
from trainingkit.trainer.checkpoint.optimizer_settings import get_hyperparameters, start_probe
from trainingkit.trainer.checkpoint.rank_state import settle
from trainingkit.trainer.checkpoint.replay import ReplayTarget
from trainingkit.trainer.checkpoint.resume import RollbackPlanner, StartPoint, begin_or_resume
from trainingkit.trainer.checkpoint.saving import SaveCoordinator
from trainingkit.trainer.evaluate import eval_limit
from trainingkit.trainer.loop.build import make_replica_sync
from trainingkit.trainer.loop.guards import (
    DenominatorGuard,
    Fp32Retry,
    NonFiniteGuard,
    OutOfMemoryGuard,
    RepeatedSpikeGuard,
    SpikeGuard,
    StepGuard,
)
from trainingkit.trainer.loop.step import StepEngine
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.control import Collectives, Control, StopRequest
from trainingkit.trainer.state.data_position import data_digest
from trainingkit.trainer.state.rng import random_state, set_random_state
from trainingkit.trainer.state.train_state import TrainState

USUAL_WEIGHT_KEY = "usual_weight"


@dataclass(frozen=True)
class Handover:
    """The state that a closed runtime passes to its successor, in memory.

    Attributes:
        sync: The synchronizer's state: residuals, compression level and, with local steps, the global model.
        usual_weight: See `StepEngine.usual_weight`.
        random: The state of the global random generators, from which reconnecting may draw.
        checkpointer: See `Checkpointer.state_dict`.
        islands: Replaces `sync.islands`, after the members have changed.
    """

    sync: dict[str, Any]
    usual_weight: float
    random: dict[str, Any]
    checkpointer: dict[str, Any]
    islands: str | None = None


class Runtime:
    """Owns every object that holds a process group: synchronizer, engine, guards, checkpointer and journal.

    All ranks construct it together. The session's own groups belong to the caller.

    Args:
        handover: The result of `suspend` on the runtime that this one replaces.
        backlog: Keeps the recent messages of an elastic run.
    """

    def __init__(
        self,
        state: TrainState,
        session: Session,
        events: Dispatcher,
        stop: StopRequest,
        handover: Handover | None = None,
        backlog: Backlog | None = None,
    ) -> None:
        self.session = session
        self._state = state
        self._events = events
        self._stop = stop
        self.collectives = Collectives(lambda: session.control_group)
        self.sync, buffer_group = make_replica_sync(state, session, islands=handover.islands if handover else None)
        self.buffers = ModelBuffers(state.model, buffer_group)
        self.backlog = backlog
        with contextlib.ExitStack() as on_error:  # a rank may be lost now, and another runtime be built later
            on_error.callback(remove_reducer, self.sync.module)
            on_error.callback(self.sync.close)
            self._open_storage()
            on_error.callback(self.saving.close)
            self._build_step()
            on_error.callback(self.engine.close)
            if handover is not None:
                self._take_over(handover)
            on_error.pop_all()

    def _build_step(self) -> None:
        state, session, events = self._state, self.session, self._events
        self._has_backlog = self.backlog is not None and self.backlog.listen(self.sync, state, session.world_size)
        self.engine = StepEngine(
            state,
            session,
            self.sync,
            self.buffers,
            self.collectives,
            requests=self._requests,
            notify=partial(events.notify, "device"),
            probe=self._probe_optimizer if self.journal is not None or self._has_backlog else None,
        )
        self.rollback = RollbackPlanner(
            session,
            state,
            alone=lambda: self.engine.is_local_step,
            written=self.checkpointer.wait,
            notify=events.notify,
        )
        self.guards = self._make_guards()

    def _take_over(self, handover: Handover) -> None:
        self.sync.load_state_dict(handover.sync)
        self.engine.restore_usual_weight(handover.usual_weight)
        self.checkpointer.load_state_dict(handover.checkpointer)
        self._align_history()
        set_random_state(handover.random)

    def restore(self) -> StartPoint:
        """Load the newest snapshot into the state and replay the journal, if the run folder has them."""
        state = self._state
        begun = begin_or_resume(
            self.session,
            state.config,
            self.checkpointer,
            ReplayTarget(self.sync, state.model, state.optimizer, state.rate, self.buffers, state.updates),
            self._events.defer,
            data=state.data,
            restored_steps=state.history.load_state_dict,
        )
        if begun.state is not None:
            state.restore(begun.step, begun.state)
            self.engine.restore_usual_weight(
                self.collectives.gather(begun.state.get(USUAL_WEIGHT_KEY, 0.0), doing="resuming")[0]
            )
            self._align_history()
        return begun

    def settle(self) -> bool:
        """Merge the replicas after local steps, and return whether the model changed. All ranks call it."""
        changed = settle(self.sync, self._events.notify)
        self.saving.changed = self.saving.changed or changed
        return changed

    def report_shares(self, move: SplitChange | None) -> None:
        """Record and announce new batch shares, if there are any."""
        if move is not None:
            self._events.notify("balance", record_split(self.session, move, self._state.step))

    def suspend(self) -> Handover:
        """Close the runtime between two steps, and return what its successor needs. All ranks call it."""
        self.saving.save_due()
        self.engine.wait_for_control()
        handover = Handover(
            self.sync.state_dict(), self.engine.usual_weight, random_state(), self.checkpointer.state_dict()
        )
        self.checkpointer.wait()
        self.close()
        remove_reducer(self.sync.module)
        if self.journal is not None:
            self._remove_empty_segment()
        return handover

    def salvage(self) -> dict[str, Any]:
        """Close the runtime at any point of a step, without collectives, and return `Sync.salvage`.

        The collectives in flight must have finished or been interrupted.
        """
        self.abort()
        self.checkpointer.abandon()
        sync_state = self.sync.salvage()
        remove_reducer(self.sync.module)
        self.engine.cancel()
        return sync_state

    def close(self) -> None:
        """Wait for pending writes, then stop the threads and remove the hooks.

        Raises:
            CheckpointError: If the last snapshot could not be written.
        """
        self.abort()
        self.checkpointer.close()
        self.sync.close()

    def abort(self) -> None:
        """Release what can be released without waiting for other ranks."""
        self.saving.close()
        self.engine.close()

    def _remove_empty_segment(self) -> None:
        """Remove the journal segment that a snapshot of this step has opened, because the successor opens it again."""
        session = self.session
        for slot in slots(session.run.journal):
            if (slot.rank, slot.attempt, slot.first_step) == (session.rank, session.attempt, self._state.step + 1):
                slot.path.unlink()

    def _open_storage(self) -> None:
        state, config, notify = self._state, self._state.config, self._events.defer
        self.checkpointer = Checkpointer(
            self.session,
            config.snapshot,
            model=state.model,
            optimizer=state.optimizer,
            rate=state.rate,
            sync=self.sync,
            seed=config.run.seed,
            notify=notify,
            placed=state.parallel,
            budgeted=config.memory.budget is not None,
            validation=f"{state.data.sha256}:{eval_limit(config, state.data, state.model) or 0}"
            if state.data and isinstance(config, Recipe)
            else "",
        )
        self.journal = open_journal(
            self.session,
            config.journal,
            sync=self.sync,
            model=state.model,
            buffers=self.buffers,
            clip_norm=state.clipper.limit if config.step.clip == "norm" else None,
            notify=notify,
        )
        self.saving = SaveCoordinator(
            self.checkpointer,
            self.journal,
            self.buffers,
            self._events,
            self._loop_state,
            tensors=state.kept_tensors,
            fixed=data_digest(state.data),
        )

    def _loop_state(self) -> dict[str, Any]:
        usual = self.engine.usual_weight
        return self._state.state_dict() | ({USUAL_WEIGHT_KEY: usual} if usual else {})

    def _make_guards(self) -> list[StepGuard]:
        """Return the guards in order: those that detect a bad step, then those that try to recover from it."""
        state = self._state
        guards: list[StepGuard] = [NonFiniteGuard()]
        if state.spikes is not None:
            guards.append(SpikeGuard(state.spikes, self.collectives, self._spike_loss))
        if is_gpu(self.session.device):
            guards.append(DenominatorGuard(self.collectives))
        if state.balance.width:
            guards.append(OutOfMemoryGuard(state.balance, self.session.control_group, self.report_shares))
        if state.compute.runs_low:
            guards.append(Fp32Retry(state.model, state.compute, state.scaler, self.collectives, self._events))
        if state.spikes is not None:
            guards.append(RepeatedSpikeGuard(state.spikes, self._events, self.rollback.plan))
        return guards

    def _spike_loss(self) -> float:
        """Return the step's loss over all ranks, or 0 for a pipeline, whose spikes are detected by the norm alone."""
        control = self.engine.wait_for_control()
        return control.weighted_loss / control.weight if control.weight and not self.engine.loss_in_backward else 0.0

    def _requests(self) -> Control:
        state = self._state
        return Control(
            stop=self._stop.asked(),
            finish=state.finish_request is not None,
            save=state.save_request,
            snapshot_due=self.checkpointer.requests_snapshot(),
            defer_snapshot=state.kept.holds_tensors(),
            admit=self.backlog is not None and self.session.has_joiner(),
            speeds=state.balance.figures(),
        )

    def _probe_optimizer(self) -> tuple[tuple[Mapping[str, Any], ...], Callable[[], dict[str, int]]]:
        optimizer = self._state.optimizer
        probes = self._has_backlog or (self.journal is not None and self.journal.probes)
        return get_hyperparameters(optimizer), start_probe(optimizer) if probes else dict

    def _align_history(self) -> None:
        if not self.sync.local_steps:
            self._state.history.broadcast(self.collectives)
