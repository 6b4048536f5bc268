"""Run a training loop's steps and collectives so that they can recover when workers fail, leave or join.

This module decides when the members change, and where the loop continues. `elastic_worker.py` carries out each change.

Members may have been interrupted in different operations, but at most one collective operation apart. One that the
others had completed returns their result, and any other is repeated. An interrupted step is repeated with new batches.

Workers are admitted only while a batch is being fetched, which is also where a new worker's loop begins. Training
pauses there while the run has fewer workers than its minimum. Before its first step, an open run also waits briefly for
hosts that are already loading.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import gc
import math
import signal
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

from torch.utils.data import DistributedSampler

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.machine import available_memory
from trainingkit.cluster.membership.membership import POLL_S, REMINDER_S, YIELD_SIGNAL, Membership
from trainingkit.cluster.membership.roster import Phase
from trainingkit.cluster.membership.states import State
from trainingkit.core.logging import Detail
from trainingkit.core.units import format_seconds
from trainingkit.data.contract import Source
from trainingkit.data.loader import HostLoader, Loader
from trainingkit.data.script_loaders import iter_samplers
from trainingkit.recovery.diskspace import NotWritten
from trainingkit.trainer.loop.epoch_length import follow_epoch_length
from trainingkit.trainer.loop.loop import OTHER_RANK, Loop
from trainingkit.trainer.membership import download, leaving
from trainingkit.trainer.membership.elastic_worker import ElasticWorker
from trainingkit.trainer.membership.join_memory import MISSING_BYTES
from trainingkit.trainer.membership.spares import SpareChoice
from trainingkit.trainer.session.session import Session

SMALL_STATE_SHARE = 0.05
"""A training state below this share of the available host memory leaves room for the buckets of two runtimes."""

FIRST_STEP_WAIT_S = 30.0
"""The longest delay of an open run's first step for a host that is already loading."""

TOO_FEW_WORKERS = "a lack of workers"
"""The value of `kit.stopped` if no worker has joined in time."""

_END = object()


class _Pass(enum.Enum):
    """The state of the current pass over the training data."""

    NONE = enum.auto()
    OUTDATED = enum.auto()
    """The loader must be opened at the saved position, for the current members."""
    OPEN = enum.auto()


@dataclasses.dataclass
class _BecameSpare(Exception):
    """Signals that this worker has left the roster. It is not handled like a failure of the members."""

    must_save: bool


class MembershipChanges:
    """Keeps one worker's loop running while the members change.

    Attributes:
        backlog: To be passed to every runtime.
        leader_progress: From a failure until the next step, the `LoopProgress.describe` of the most advanced member.
    """

    def __init__(self, loop: Loop, membership: Membership) -> None:
        assert membership.elastic is not None
        self._loop = loop
        self._state = loop.state
        self._membership = membership
        self._elastic = membership.elastic
        self._worker = ElasticWorker(loop, membership, self._mark_runtime_replaced)
        self.backlog = self._worker.backlog
        self.leader_progress: dict[str, Any] | None = None
        self._pass = _Pass.NONE
        self._has_old_runtime = False
        self._may_delay_first_step = bool(self._elastic.open_run)
        loop.stop.can_leave = True
        if self._elastic.open_run:
            signal.signal(YIELD_SIGNAL, lambda *_: loop.stop.request(leaving.OTHER_BRANCH, leave=True))

    @property
    def is_in_lockstep(self) -> bool:
        """Whether this worker runs the same collectives as the members. See `State.ADMITTED`."""
        return self._worker.status not in (State.ADMITTED, State.LEFT)

    @property
    def awaits_joiner(self) -> bool:
        """Whether the first step waits for another host. A worker that must measure its memory first admits none."""
        has_room = self._worker.donor.hello[MISSING_BYTES] == 0
        return has_room and self._state.step == 0 and self._loop.session.expects_joiner()

    def begin(self) -> None:
        """Start as one of the run's initial workers, once the state has been restored. All of them call this."""
        self._worker.begin()

    def join(self, source: Source | None) -> None:
        """Join a running job. See `ElasticWorker.join`."""
        self._worker.join(source)

    def run[T](self, operation: Callable[[], T], otherwise: Callable[[], T]) -> T:
        """Run a collective operation, such as an evaluation, recovering from lost workers. It must return JSON values.

        Args:
            otherwise: Runs instead of `operation` on a worker that has just joined (see `is_in_lockstep`).
        """
        while self.is_in_lockstep:
            try:
                result = operation()
            except Exception as error:
                self._worker.check_recoverable(error)
            else:
                self._worker.progress.results.append(result)
                return result
            # Recovery comes after the handler, whose traceback holds the interrupted operation's tensors.
            if completed := self._recover():
                (result,) = completed
                self._worker.progress.results.append(result)
                return result
        return otherwise()

    @contextlib.contextmanager
    def attempting_step(self) -> Iterator[None]:
        """Suppress the error with which a lost worker interrupts a step. The caller must then call `recover_step`."""
        if self._has_old_runtime:
            self._free_old_runtime()
        self.leader_progress = None
        try:
            yield
        except Exception as error:
            self._worker.check_recoverable(error)
        else:
            self._worker.record_completed_step()

    def recover_step(self) -> None:
        """Regroup after an interrupted step. The next batch then starts a step."""
        self._recover()

    def batches(self, loader: Iterable[Any], open_pass: Callable[[], Generator[Any]]) -> Generator[Any]:
        """Yield the batches of `open_pass()`, which is called again at the saved position after each change."""
        if self._worker.status == State.LEFT:
            return

        def reshard_and_open() -> Generator[Any]:
            self.reshard(loader)
            return open_pass()

        self.reshard(loader)
        self._worker.progress.position = self._state.position.opening(loader)
        yield from self.iterate(reshard_and_open)

    def iterate(self, open_pass: Callable[[], Generator[Any]]) -> Iterator[Any]:
        """Yield the items of `open_pass()`, and let workers join and leave between them. Each change calls it again."""
        self._pass = _Pass.OUTDATED
        batches = None
        try:
            while True:
                self._worker.enter(State.TRAINING)
                try:
                    if batches is not None and self._pass == _Pass.OPEN:
                        self._between_steps()
                        if self._worker.status == State.LEFT:
                            batches.close()
                            return
                    if batches is None or self._pass != _Pass.OPEN:  # at the start, and after each change
                        batches = self._reopen_pass(batches, open_pass)
                        continue
                    batch = next(batches, _END)
                except _BecameSpare as change:
                    self._wait_as_spare(must_save=change.must_save)
                    continue
                except Exception as error:
                    if self._worker.status == State.JOINING:  # It was dropped, and has no members to regroup with.
                        raise
                    self._worker.check_recoverable(error)
                else:
                    if batch is _END:
                        break
                    yield batch
                    continue
                if self._recover(is_fetch=True):  # Another member had already reached the end of the pass.
                    break
            self._worker.progress.results.append(None)  # The end of a pass counts as a completed operation.
        finally:
            self._pass = _Pass.NONE

    def save_committed_step(self) -> None:
        """Leave the members after an error, and save the last committed step if this worker writes its host's disk."""
        self._worker.save_committed_step()

    def reshard(self, loader: Any) -> None:
        """Point a loader at this worker's current shard of the data, if any worker has left or joined the run."""
        if not self._worker.has_first_members:
            reshard(loader, self._loop.session)

    def _reopen_pass(self, old: Generator[Any] | None, open_pass: Callable[[], Generator[Any]]) -> Generator[Any]:
        if old is not None:
            old.close()
        batches = open_pass()
        self._pass = _Pass.OPEN
        return batches

    def _mark_runtime_replaced(self) -> None:
        """Make the next step free the old runtime, and the next fetch reopen the loader."""
        self._has_old_runtime = True
        if self._pass == _Pass.OPEN:
            self._pass = _Pass.OUTDATED

    def _free_old_runtime(self) -> None:
        """Free the old buckets and residuals, so that the first step after a change reuses their memory.

        Reference cycles hold them, and the loop's own frames refer to the old runtime until its next step. A full
        collection takes up to half a second. With ample memory, the one that the loop runs a few steps later is enough.
        """
        self._has_old_runtime = False
        if self._worker.has_memory_limit or download.state_bytes(self._state) > SMALL_STATE_SHARE * available_memory():
            with self._state.clock.excluded():
                gc.collect()

    @cpu_default_device()
    def _between_steps(self) -> None:
        """Serve downloads, let hosts leave, admit the workers that are ready, and wait while there are too few."""
        state = self._state
        runtime = self._loop.runtime
        if not runtime.engine.between_steps or state.stopped or state.finished_early or state.all_done:
            return
        with state.clock.excluded():
            if self._may_delay_first_step and state.step == 0 and self._worker.has_first_members:
                began_s = time.monotonic()
                self._wait_for_loading_hosts()
                state.job_clock.lose_since(began_s)
            self._worker.donor.between_steps(state.step, self._worker.state_views)
        is_changing = state.admitting or self._loop.is_leave_due
        shortage = None if is_changing else self._elastic.shortage(self._membership.roster.members)
        if shortage:
            self._wait_for_workers(shortage)
        if self._loop.is_leave_due:
            self._let_hosts_leave()
        elif state.admitting:
            self._admit_joiners()
        elif not state.stopped:
            with state.clock.excluded():
                choice = self._worker.standby.review()
            if choice is not None:
                self._send_away_spares(choice)

    def _wait_for_loading_hosts(self) -> None:
        """Delay the first step until a host that is already loading can be admitted. All members call this.

        Until then, a joiner has the members' weights and the optimizer has no state, so nothing has to be sent.
        """
        self._may_delay_first_step = False
        session = self._loop.session
        deadline_s = time.monotonic() + FIRST_STEP_WAIT_S
        is_announced = False
        may_wait = self.awaits_joiner and not self._worker.standby.prefers_late_join()
        while True:
            spares, _ = self._membership.list_outsiders()
            is_expected = may_wait and self.awaits_joiner and not (spares or self._worker.donor.is_asked_for_steps)
            gives_up = not is_expected or self._loop.stop.poll() or time.monotonic() > deadline_s
            # Members see signals, the deadline and joiners at different times, so they act only on the sums.
            ready, given_up = self._loop.runtime.collectives.sum(session.has_joiner(), gives_up)
            if ready or given_up:
                self._state.admitting = bool(ready)
                return
            if not is_announced:
                is_announced = True
                limit = format_seconds(FIRST_STEP_WAIT_S)
                text = f"Another host is loading. The first step waits up to {limit}."
                self._loop.events.notify("membership", Detail(text))
            self._worker.donor.between_steps(0, self._worker.state_views, is_waiting=True)
            time.sleep(POLL_S)

    def _admit_joiners(self) -> None:
        """Pause training, and continue with the workers that are ready to join. All members call this."""
        began_s = time.monotonic()
        runtime = self._loop.runtime
        self._worker.standby.begin_trial()
        # The runtime is closed as after a failure (`Runtime.salvage`), so everything in flight must finish first.
        runtime.saving.save_due()
        runtime.engine.wait_for_control()
        runtime.weights.share_writes()
        runtime.sync.rest()
        runtime.checkpointer.wait()
        runtime.collectives.barrier()
        self._continue_with_new_members(began_s)

    def _continue_with_new_members(self, began_s: float) -> None:
        """Carry out a change that all members have paused for since `began_s`."""
        self._worker.change_members(self._worker.close_and_keep_state(), Phase.PAUSING, began_s)
        self._restore_data_position()

    def _send_away_spares(self, choice: SpareChoice) -> None:
        """Continue without the chosen workers, or raise `_BecameSpare` on one of them. All members call this."""
        began_s = time.monotonic()
        roster = self._membership.roster
        leaving.merge_work(self._loop, choice.ranks)
        spares = [roster.members[rank] for rank in choice.ranks]
        if self._membership.member in spares:
            self._worker.standby.step_aside(choice.spare)
            raise _BecameSpare(leaving.is_last_on_disk(self._loop.session, roster.members, spares))
        self._worker.forget_spares(roster, spares)
        self._continue_with_new_members(began_s)

    @cpu_default_device()
    def _wait_as_spare(self, *, must_save: bool) -> None:
        """Close the runtime, wait until the run needs this worker, and join it again."""
        self._worker.enter(State.REGROUPING)
        replica = self._worker.close_and_keep_state()
        if must_save:  # if all members are lost, this host continues from there
            self._worker.save_alone(replica)
        self._worker.become_joiner(replica)
        self._worker.change_members(replica, Phase.READY, time.monotonic())
        self._restore_data_position()

    def _let_hosts_leave(self) -> None:
        """Continue without the workers that have asked to leave, or leave as one of them. All members call this."""
        began_s = time.monotonic()
        loop = self._loop
        departure = leaving.hand_over(loop, self._membership)
        if departure is None:
            return
        self._worker.standby.end_trial()
        if self._membership.member not in departure.members:
            self._continue_with_new_members(began_s)
            return

        def close(saves: bool) -> None:
            replica = self._worker.close_and_keep_state()
            if saves:
                self._worker.save_alone(replica)

        self._worker.enter(State.LEFT)
        leaving.leave(loop, self._membership, departure, close)

    def _wait_for_workers(self, shortage: str) -> None:
        """Save a snapshot, then serve downloads until the members change or stop. All of them call this.

        Args:
            shortage: Describes the remaining workers for the user.
        """
        state = self._state
        runtime = self._loop.runtime
        stop = self._loop.stop
        wait_s = state.config.membership.wait_s
        began_s = time.monotonic()
        reminded_s = -math.inf
        with state.clock.excluded():
            saved = f"Step {state.step} is saved."
            try:
                runtime.saving.save(state.step, wait=True)
            except NotWritten as error:
                saved = error.problem
            while not (state.admitting or state.stopped or self._loop.is_leave_due):
                waited_s = time.monotonic() - began_s
                if waited_s > reminded_s + REMINDER_S:
                    reminded_s = waited_s
                    left = format_seconds(max(0.0, wait_s - waited_s))
                    text = f"Only {shortage} remain. {saved} Waiting up to {left} for one to join."
                    self._loop.events.notify("waiting", text)
                time.sleep(POLL_S)
                self._worker.donor.between_steps(state.step, self._worker.state_views, is_waiting=True)
                wants_stop = stop.poll() and not stop.leaves
                # Members see signals, the deadline and joiners at different times, so they act only on the sums.
                stops, leaves, expired, ready = runtime.collectives.sum(
                    wants_stop, stop.leaves, waited_s > wait_s, runtime.session.has_joiner()
                )
                state.admitting = bool(ready and not stops)
                self._loop.is_leave_due = bool(leaves and not (stops or expired))
                if stops:
                    state.stopped = stop.requested or OTHER_RANK
                elif expired and not ready:
                    state.stopped = stop.requested or TOO_FEW_WORKERS

    @cpu_default_device()
    def _recover(self, *, is_fetch: bool = False) -> list[Any]:
        """Regroup after a failure. Return `[result]` if a member completed the interrupted operation, else `[]`."""
        began_s = time.monotonic()
        self._membership.abandon()
        self._worker.standby.end_trial()
        self._loop.report_interrupted()
        self._worker.record_completed_step()
        step = self._worker.progress.step
        done = len(self._worker.progress.results)
        merged = self._worker.change_members(self._worker.close_and_keep_state(), Phase.REGROUPING, began_s)
        leader_progress = merged.leader_progress
        self.leader_progress = dict(leader_progress)
        is_at_same_step = step == leader_progress["step"] and self.is_in_lockstep
        completed = leader_progress["results"][done : done + 1] if is_at_same_step else []
        if not (is_fetch and completed):  # a fetch has a result only at the end of the pass
            self._restore_data_position()
        return completed

    def _restore_data_position(self) -> None:
        if self._pass != _Pass.NONE:
            self._state.position.move_to(self._worker.progress.position)
            follow_epoch_length(self._state, self._loop.session)


def reshard(loader: Any, session: Session) -> None:
    """Update TrainingKit's `Loader` or a `DistributedSampler` in place. Other loaders are left unchanged."""
    if isinstance(loader, HostLoader):
        loader.resize_host(*session.data_shard)
    if isinstance(loader, Loader):
        loader.resize(session.data_rank, session.data_ranks)  # with the same rank too, to discard an unequal split
        return
    for sampler in iter_samplers(loader):
        if isinstance(sampler, DistributedSampler):
            dataset: Any = sampler.dataset
            share = len(dataset) / session.world_size
            sampler.rank = session.rank
            sampler.num_replicas = session.world_size
            sampler.num_samples = math.floor(share) if sampler.drop_last else math.ceil(share)
            sampler.total_size = sampler.num_samples * session.world_size
