"""`Runtime`: everything that is built for one set of workers, and can be closed and rebuilt in mid-run.

Its counterpart is `TrainState` (`trainer/state/train_state.py`), which lasts for the whole run.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

from trainingkit.cluster.speed import describe_gain
from trainingkit.compat.ddp import remove_reducer
from trainingkit.config.recipe import Recipe
from trainingkit.core.exchange_plan import Traffic
from trainingkit.core.logging import Detail
from trainingkit.core.records import SPEED_EVENT
from trainingkit.core.summary import Speedup
from trainingkit.core.units import format_bytes
from trainingkit.recovery.pretrained import pretrained_digests
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.control import detect_lost_peers
from trainingkit.trainer.callbacks.base import StepMetrics
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.checkpoint.backlog import Backlog
from trainingkit.trainer.checkpoint.checkpointer import Checkpointer
from trainingkit.trainer.checkpoint.journal import open_journal
from trainingkit.trainer.checkpoint.replay import ReplayTarget
from trainingkit.trainer.checkpoint.resume import RollbackPlanner, StartPoint, begin_or_resume
from trainingkit.trainer.checkpoint.saving import SaveCoordinator
from trainingkit.trainer.loop.build import make_replica_sync
from trainingkit.trainer.loop.faults import FaultGuard
from trainingkit.trainer.loop.guards import make_guards
from trainingkit.trainer.loop.host_summary import HostSummary
from trainingkit.trainer.loop.late_hosts import LateHosts, make_deadline
from trainingkit.trainer.loop.late_update import LateUpdate
from trainingkit.trainer.loop.speed import SpeedNotices
from trainingkit.trainer.loop.step import StepEngine
from trainingkit.trainer.loop.topology import agree_on_topology, describe_traffic
from trainingkit.trainer.memory.fitting import MemoryFitter
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.setup.epochs import with_total_steps
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.control import Collectives, Control, StopRequest
from trainingkit.trainer.state.guard_driver import GuardDriver
from trainingkit.trainer.state.rng import set_random_state
from trainingkit.trainer.state.statistics import STATISTICS_KEY, StepStatistics
from trainingkit.trainer.state.train_state import TENSORS, TrainState

USUAL_WEIGHT_KEY = "usual_weight"


@dataclass(frozen=True)
class Handover:
    """The state that a closed runtime passes to its successor, in memory.

    Attributes:
        sync: The synchronizer's state: residuals, compression level and, with local steps, the shared weights.
        usual_weight: The per-rank loss weight of the previous step; see `StepEngine.previous_weight`.
        random: The state of the global random generators, from which reconnecting may draw.
        checkpointer: See `Checkpointer.state_dict`.
        islands: Replaces `sync.islands`, after the members have changed.
        members_changed: Whether workers may have left or joined.
        link: The link that the codec "auto" assumes instead of probing it.
    """

    sync: dict[str, Any]
    usual_weight: float
    random: dict[str, Any]
    checkpointer: dict[str, Any]
    islands: str | None = None
    members_changed: bool = False
    link: Link | None = None


class Runtime:
    """Owns every object that holds a process group: synchronizer, engine, guards, checkpointer and journal.

    All ranks construct it together. The session's own groups belong to the caller.

    Args:
        handover: The state of the runtime that this one replaces.
        backlog: Keeps the recent messages of an elastic run.
        fitter: Fits the steps into memory.

    Attributes:
        topology: The invited hosts and their links, or None for a single rank, without a tunnel or with a mesh.
        replica_hosts: The ranks of each host, if each host is one replica and some have several ranks.
        speed: Reports the measured speed, or is None on one host or with a mesh.
        deadline, late_hosts: They are None if every step waits for all hosts.
        weights: Stands between user code and the weights during local steps.
    """

    def __init__(
        self,
        state: TrainState,
        session: Session,
        events: Dispatcher,
        stop: StopRequest,
        handover: Handover | None = None,
        backlog: Backlog | None = None,
        fitter: MemoryFitter | None = None,
    ) -> None:
        self.session = session
        self._state = state
        self._events = events
        self.collectives = Collectives(lambda: session.control_group)
        self.topology = agree_on_topology(state, session, events)
        self.host_summary = None if self.topology is None else HostSummary(state, events, session.world_size)
        self.speed = None
        if session.world_size > 1 and state.parallel is None:
            self.speed = SpeedNotices.across_hosts(self.collectives, session.rank, events, state.job_clock)
        self.deadline = make_deadline(state, session, self.topology)
        self.late_hosts = None
        if self.deadline is not None and session.membership is not None:
            self.late_hosts = LateHosts(self.deadline, session.membership, partial(events.notify, "balance"))
        islands = handover.islands if handover else None
        link = handover.link if handover else None
        with _unfrozen_for_local_steps(state):
            self.sync, buffer_group = make_replica_sync(
                state, session, islands=islands, link=link, topology=self.topology, deadline=self.deadline
            )
        details = self.sync.describe()
        self.replica_hosts = tuple(map(tuple, details["islands"])) if details.get("host_replicas") else ()
        owners = details.get("owners")
        state.owned_share = (session.rank in owners) / len(owners) if owners else None
        self.statistics = StepStatistics(
            state.model,
            # The replicas' own group may be busy with gradients.
            session.control_group if state.parallel is None else buffer_group,
            state.moving_moments,
            # With equal shares, a script's statistics are those of DDP.
            merges_batch_norm=lambda: not state.driver.runs_user_code or state.balance.splits_unequally,
            deadline=self.deadline,
        )
        self.buffers = ModelBuffers(state.model, buffer_group, self.statistics)
        self.weights = GuardDriver(state, self.sync, session.control_group, partial(events.notify, "sync"))
        self.backlog = backlog
        with contextlib.ExitStack() as on_error:  # a rank may be lost now, and another runtime be built later
            on_error.callback(remove_reducer, self.sync.module)
            on_error.callback(self.sync.close)
            self.checkpointer = Checkpointer(session, state, self.sync, events.defer)
            self.journal = open_journal(session, state, self.sync, self.buffers, events.defer)
            self.saving = SaveCoordinator(
                self.checkpointer,
                self.journal,
                self.buffers,
                events,
                state,
                self._loop_state,
                self.weights,
                self._loop_tensors,
            )
            on_error.callback(self.saving.close)
            self.rollback = RollbackPlanner(session, state, self.checkpointer, events.notify)
            self._late_update = LateUpdate(state, self.sync, self.journal, backlog, partial(events.defer, "abort"))
            has_replicas = session.membership is not None and state.parallel is None
            self.engine = StepEngine(
                state,
                session,
                self.sync,
                self.buffers,
                self.collectives,
                statistics=self.statistics,
                guards=make_guards(state, session, self.collectives, events, self.rollback, fitter, stop, self.sync),
                faults=FaultGuard(state, session, self.sync, events, fitter) if has_replicas else None,
                stop=stop,
                checkpointer=self.checkpointer,
                weights=self.weights,
                journal=self.journal,
                backlog=backlog,
                late_update=self._late_update,
                fitter=fitter,
                notify=partial(events.notify, "device"),
                solo_speeds=list if self.speed is None else self.speed.control_values,
                deadline=self.deadline,
            )
            on_error.callback(self.engine.close)
            if handover is not None:
                self._load_handover(handover)
            on_error.pop_all()

    @property
    def lag(self) -> int:
        """The current `Sync.message_lag`, which is the number of steps after which small messages are read."""
        return self.sync.message_lag

    def record_hosts(self, metrics: StepMetrics, control: Control) -> None:
        """Add a step to the summary of the hosts and to the measured speed, and let late hosts idle."""
        if self.late_hosts is not None:
            self._relieve_late_hosts(self.late_hosts, metrics, control)
        if self.host_summary is not None:
            self.host_summary.after_step(metrics, control.speeds, self.traffic)
        if self.speed is not None:
            self.speed.after_step(metrics, control.solo_speeds, self.sync, self._state.steps_left)
        elif self._state.job_clock.fastest_host:
            self._state.job_clock.add_step_alone(metrics.seconds)

    def report_job_speed(self) -> None:
        """Announce the speed of the finished job, if several hosts have taken part in it."""
        clock = self._state.job_clock
        if self.speed is not None:
            self.speed.finish(self.sync.current_level)
        elif clock.fastest_host:
            speedup = Speedup(clock.gain(), clock.fastest_host)
            self._events.notify(SPEED_EVENT, Detail(f"Measured speed: {describe_gain(speedup)}."), asdict(speedup))

    def traffic(self) -> Traffic | None:
        """Return what the run now sends between its invited hosts, which is equal on all ranks. Nothing is sent."""
        return self.topology and describe_traffic(self._state, self.sync, self.topology)

    def restore(self) -> StartPoint:
        """Load the newest snapshot into the state and replay the journal, if the run folder has them."""
        state = self._state
        target = ReplayTarget(self.sync, state, self.buffers)
        start = begin_or_resume(self.session, self.checkpointer, target, self._events.defer)
        replayed = start.replayed
        if replayed is not None and replayed.batch is not None and isinstance(state.config, Recipe) and state.data:
            span = replayed.step - replayed.steps, replayed.batch
            state.config = with_total_steps(state.config, state.data, self.session, step=replayed.step, replayed=span)
            state.resize(self.session.data_ranks)
        if start.state is not None:
            statistics = (start.state.get(TENSORS) or {}).pop(STATISTICS_KEY, {})
            state.restore(start.step, start.state)
            self.statistics.load_state_dict(statistics, self._describe_place())
            self.engine.restore_previous_weight(
                self.collectives.gather(start.state.get(USUAL_WEIGHT_KEY, 0.0), doing="resuming")[0]
            )
            if not self.engine.next_is_local:
                state.history.broadcast(self.collectives)
        return start

    def shared_weights(self) -> contextlib.AbstractContextManager[None]:
        """Return the context in which user code sees the weights that all ranks share.

        It runs no collective, so they include every step only after `settle`. All ranks must make the same changes.
        """
        return self.sync.shared_weights()

    def settle(self, *, is_final: bool = True) -> bool:
        """Merge local steps or apply a delayed update, and return whether the model changed. All ranks call it."""
        sent_before = int(self.sync.stats().get("sent_bytes", 0))
        began_s = time.monotonic()
        has_written = self.weights.share_writes()
        with detect_lost_peers():
            changed = self.weights.end_without_merge() or self.sync.settle()
        self.statistics.merge()
        self._state.job_clock.lose_since(began_s)
        sent = int(self.sync.stats().get("sent_bytes", 0)) - sent_before
        if sent and is_final:  # no step's record includes these
            size = format_bytes(sent)
            text = f"Final synchronization: all ranks have the same model now. This rank sent {size} for it."
            self._events.notify("sync", Detail(text))
        self.saving.changed = self.saving.changed or changed or has_written
        return changed

    def salvage(self) -> dict[str, Any]:
        """Close the runtime at any point of a step, without collectives, and return the recoverable sync state.

        The collectives in flight must have finished or been interrupted.
        """
        self.abort()
        if self.speed is not None:
            self.speed.count_steps()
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
        self.weights.close()
        self.saving.close()
        self.engine.close()
        self.statistics.close()

    def _relieve_late_hosts(self, late_hosts: LateHosts, metrics: StepMetrics, control: Control) -> None:
        balance = self._state.balance
        may_idle = self._state.driver.deals_samples or balance.can_rely_on(late_hosts.root)
        late_hosts.after_step(metrics.step, metrics.seconds, control.late, self.lag if may_idle else 1)
        balance.set_late_ranks(late_hosts.idle_ranks)

    def _load_handover(self, handover: Handover) -> None:
        self.sync.load_state_dict(handover.sync)
        self.engine.restore_previous_weight(handover.usual_weight)
        self.checkpointer.load_state_dict(handover.checkpointer)
        keeps_own_history = self.sync.local_steps if handover.members_changed else self.engine.next_is_local
        if not keeps_own_history:
            self._state.history.broadcast(self.collectives)
        self._late_update.finish_alone(handover.sync)
        set_random_state(handover.random)

    def _loop_state(self) -> dict[str, Any]:
        usual = self.engine.previous_weight
        return self._state.state_dict() | ({USUAL_WEIGHT_KEY: usual} if usual else {})

    def _loop_tensors(self) -> dict[str, Any]:
        statistics = self.statistics.state_dict(self._describe_place())
        return self._state.kept.tensors() | ({STATISTICS_KEY: statistics} if statistics else {})

    def _describe_place(self) -> str:
        session = self.session
        layout = session.world_size if session.mesh is None else session.mesh.degrees
        return f"step {self._state.step}, rank {session.rank} of {layout}"


@contextlib.contextmanager
def _unfrozen_for_local_steps(state: TrainState) -> Iterator[None]:
    """Let local steps cover the parameters that a Trainer's callbacks may unfreeze, since none can be added later."""
    frozen = []
    if state.driver.deals_samples and state.config.sync.setting.local_steps is not None:
        constant = pretrained_digests(state.model)
        optimized = {parameter for group in state.optimizer.param_groups for parameter in group["params"]}
        for name, parameter in state.model.named_parameters():
            may_train = parameter in optimized and parameter.is_floating_point() and name not in constant
            if may_train and not parameter.requires_grad:
                frozen.append(parameter.requires_grad_())
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)
