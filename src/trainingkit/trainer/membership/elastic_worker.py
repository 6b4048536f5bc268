"""Move one worker from one set of members to the next. `changes.py` decides when that happens.

`ElasticWorker.change_members` is the same for a failure, a departure and a join:

    download   only on a joining worker, while the members still train (`download.py`)
    agree      the workers adopt a new member list (`cluster.membership`)
    rebuild    they connect, take the state of the most advanced one (`regroup.py`), and build a runtime
    install    the loop continues on that runtime

If a further worker is lost before the last stage, the others agree again. `cluster/membership/states.py` names the
states through which a worker passes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent import futures
from functools import partial
from typing import Any

from trainingkit.cluster import groups
from trainingkit.cluster.membership.membership import BEGUN, BLOCKED, JOIN_VARIABLE, STATUS, Dropped, Membership
from trainingkit.cluster.membership.roster import Member, Phase, Policy, Roster
from trainingkit.cluster.membership.states import WORKER_TRANSITIONS, HostStatus, State
from trainingkit.cluster.network import Address
from trainingkit.codec.loading import wait_for_kernels, wait_for_precompiler
from trainingkit.core.background import in_background
from trainingkit.core.errors import ClusterError, PeerLost
from trainingkit.core.failpoints import failpoint
from trainingkit.core.files import short_path
from trainingkit.core.logging import LOG, Detail
from trainingkit.core.units import format_bytes
from trainingkit.data.contract import Source
from trainingkit.device import is_gpu, synchronize
from trainingkit.recovery.branches import Branch, extend_lineage, read_lineage, switch_branch, write_lineage
from trainingkit.recovery.journal.rollback import read_history, write_history
from trainingkit.recovery.mirror import mirror_records
from trainingkit.recovery.pretrained import PRETRAINED, pretrained_digests
from trainingkit.trainer.checkpoint.backlog import Backlog
from trainingkit.trainer.checkpoint.rank_state import seed_new_rank
from trainingkit.trainer.loop.build import adopt_precision
from trainingkit.trainer.loop.loop import Loop
from trainingkit.trainer.loop.runtime import Runtime
from trainingkit.trainer.membership import download, leaving, siblings
from trainingkit.trainer.membership.donor import Donor
from trainingkit.trainer.membership.join_memory import MISSING_BYTES, JoinMemory, wait_for_room
from trainingkit.trainer.membership.lost_hub import HubLost, is_hub_lost, save_alone, writes_alone
from trainingkit.trainer.membership.regroup import (
    CONNECT_S,
    Arrival,
    MergeResult,
    RunHandover,
    merge,
    reopen_session,
    report_change,
    resize_state,
)
from trainingkit.trainer.membership.replica import LoopProgress, Replica, SharedState, load_stored
from trainingkit.trainer.membership.standby import Standby
from trainingkit.trainer.membership.warm_up import needs_warm_up, warm_up
from trainingkit.trainer.session.session import Session

LOSS_REPORT_WAIT_S = 1.0
"""How long an unexplained RuntimeError waits for news of a lost worker, which would explain it."""
BLOCKED_S = 10.0
"""How long a worker must lack a majority before its launcher may end it to meet the other hosts again."""
REPORT_S = 0.5
"""The shortest time between two reports of the step to the launcher."""
MAX_FAILURES = 8
"""The limit on consecutive failures without a completed step or a change of members."""

SEPARATED = (
    "Note: The inviting host or the relay does not answer, so hosts without a direct link now duplicate each other's "
    "work. They train together again once it is back."
)


class _StageClock:
    """Times each stage of a membership change."""

    def __init__(self, began_s: float) -> None:
        self.seconds: dict[str, float] = {}
        self._last_s = began_s

    def end(self, stage: str) -> None:
        before_s = self._last_s
        self._last_s = time.monotonic()
        self.seconds[stage] = self.seconds.get(stage, 0.0) + self._last_s - before_s


class ElasticWorker:
    """Holds what one worker needs to continue with other members, and carries out each change.

    Args:
        on_new_runtime: Called in each change, shortly before the loop gets its new runtime.

    Attributes:
        status: Whether this worker is joining, training or regrouping, for example.
        progress: Where it continues after a change. The object is replaced after each step.
        backlog: The recent messages, from which a worker that is behind catches up.
        donor: Serves the downloads of joining workers.
        standby: Decides whether this worker waits as a spare.
    """

    def __init__(self, loop: Loop, membership: Membership, on_new_runtime: Callable[[], None]) -> None:
        assert membership.elastic is not None
        state = loop.state
        self._loop = loop
        self._state = state
        self._events = loop.events
        self._stop = loop.stop
        self._membership = membership
        self._elastic = membership.elastic
        self._on_new_runtime = on_new_runtime
        self._section = state.config.membership
        self._timeout_s = state.config.sync.timeout_s
        has_host_budget = state.config.memory.budget is not None and not is_gpu(loop.session.device)
        self.backlog = Backlog(0 if has_host_budget else round(1e6 * self._section.backlog_mb))
        initial = download.copy_initial_weights(state) if self._elastic.open_run else {}
        self.donor = Donor(self.backlog, timeout_s=self._timeout_s, initial=initial)
        self._join_memory = JoinMemory(loop.state)
        self.standby = Standby(loop, membership)
        self.progress = LoopProgress(0, state.position.state_dict(), is_current=False)
        self._handover: RunHandover | None = None
        self._replica: Replica | None = None  # It holds the state while there is no runtime.
        self._lineage: list[Branch] = []
        self._pretrained: Mapping[str, str] = {}
        self._roster: Roster | None = None
        self._first_roster: Roster | None = None
        self.status = State.STARTING
        self._failures = 0
        self._is_merging = False
        self._reported_at = -math.inf

    @property
    def has_memory_limit(self) -> bool:
        """Whether this worker trains on a GPU or under `memory.budget`."""
        return is_gpu(self._loop.session.device) or self._state.config.memory.budget is not None

    @property
    def has_first_members(self) -> bool:
        """Whether this worker still trains with the members that it started the run with."""
        return self._roster is self._first_roster

    def begin(self) -> None:
        """Start as one of the run's initial workers, once the state has been restored. All of them call this."""
        state = self._state
        runtime = self._loop.runtime
        self.progress = LoopProgress(state.step, state.position.state_dict())
        self._roster = self._membership.roster
        self._first_roster = self._roster
        self._begin_branch(runtime.session, read_lineage(runtime.session.run))
        download.share_tracker_id(runtime, has_trackers=bool(state.config.trackers))
        self._offer_downloads(runtime)
        self.enter(State.TRAINING)
        self._elastic.report(BEGUN, True)
        if not self._elastic.host_id:  # otherwise the launcher says how to join
            own = self._membership.member
            self._events.notify(
                "membership", f"To add a worker, start it with {JOIN_VARIABLE}={Address(own.ip, own.port)}"
            )

    def join(self, source: Source | None) -> None:
        """Download the state of a running job, wait to be admitted, and build this worker's `Runtime`.

        Args:
            source: A recipe's training data, on which a split replica warms up first.
        """
        session = self._loop.session
        assert session.joins is not None
        self.enter(State.JOINING)
        self._pretrained = pretrained_digests(self._state.model)
        with self._join_errors_as_peer_lost():
            self._membership.introduce(self._elastic.wait_for_addresses())
            if source is not None and needs_warm_up(self._state):
                self._warm_up(source)
        empty = Replica(self._state, {}, self._pretrained, has_optimizer=False)
        replica = load_stored(empty, session.joins) if session.mesh is None else empty
        self.change_members(replica, Phase.READY, time.monotonic())
        self._elastic.report(BEGUN, True)

    def enter(self, state: State) -> None:
        """Change `status`, and tell the launcher of an open run."""
        if state != self.status:
            assert state in WORKER_TRANSITIONS[self.status], f"{self.status} -> {state}"
            self.status = state
            self._report_status()

    def record_completed_step(self) -> None:
        """If a step has completed since the last call, update `progress` and what joining workers are told."""
        state = self._state
        if state.step != self.progress.step:
            self.progress = LoopProgress(state.step, state.position.state_dict())
            self._failures = 0
            self.donor.hello["step"] = state.step
            self.donor.hello |= download.describe_trained(state, self._pretrained)
            self.donor.hello[MISSING_BYTES] = self._join_memory.missing_bytes(self._loop.session)
            if time.monotonic() - self._reported_at > REPORT_S:
                self._report_status()
            if state.step <= state.start_step + 2:  # a hidden step updates the optimizer one step late
                self.donor.hello |= download.describe_optimizer(state)
            if state.config.sync.setting.is_auto:
                self.donor.hello["level"] = download.current_level(self._loop.runtime)
            self.donor.hello |= self.standby.describe_for_joiners()

    def state_views(self) -> tuple[SharedState, dict[str, Any]]:
        """Return views of the shared state and the loop's progress, which `donor` copies for a joining worker."""
        shared = SharedState.from_live_state(self._state, self._loop.runtime.sync.state_views(), self._pretrained)
        return shared, self.progress.describe(self._state) | {"results": []}

    def check_recoverable(self, error: Exception) -> None:
        """Raise `error` again unless a lost worker has caused it."""
        is_lost = isinstance(error, PeerLost) or (
            isinstance(error, RuntimeError) and self._membership.wait_for_interruption(LOSS_REPORT_WAIT_S)
        )
        self._failures += 1
        if is_lost:
            self._membership.raise_if_replica_lost()
        if not is_lost or self._failures > MAX_FAILURES:
            raise error
        # The error's next step is omitted, because it advises resuming a run that is about to continue.
        cause = f"{error.problem} {error.found or ''}".rstrip() if isinstance(error, PeerLost) else error
        LOG.info("interrupted after step %d: %s", self._state.step, cause)

    def close_and_keep_state(self) -> Replica:
        """Close the runtime without collectives, and return the state for `change_members`."""
        runtime = self._loop.runtime
        self._save_handover_values(runtime)
        replica = Replica(self._state, runtime.salvage(), self._pretrained, has_optimizer=True)
        self.backlog.release()
        self._replica = replica
        return replica

    def change_members(self, replica: Replica, phase: Phase, began_s: float) -> MergeResult:
        """Agree on the new set of workers and install a runtime for them, retrying if further workers fail.

        Args:
            phase: Why this worker takes part: it is `READY` to join, `PAUSING` for a planned change, or `REGROUPING`
                after a failure.
            began_s: When training paused, from which the reported duration counts.
        """
        membership = self._membership
        seen = self._roster
        stages = _StageClock(began_s)
        stages.end("close")
        if self.status == State.TRAINING:
            self.enter(State.REGROUPING)
        while True:
            try:
                with contextlib.ExitStack() as stack:
                    incoming = None
                    if phase == Phase.READY:
                        incoming = self._download(replica, stack)
                        if incoming is None:
                            continue
                        stages = _StageClock(time.monotonic())
                    roster = self._agree(replica, phase)
                    stages.end("agree")
                    failpoint("regroup.agreed")
                    if seen is None or roster.ids != seen.ids:
                        seen = roster
                        self._failures = 0
                    runtime, merged = self._rebuild(replica, incoming, stages)
                break
            except Dropped:
                if self._state.parallel is not None:  # A new replica takes its place.
                    raise
                self._start_over(replica)
                phase = Phase.READY
            except Exception as error:
                with self._join_errors_as_peer_lost():
                    self.check_recoverable(error)
                if membership.has_roster:
                    membership.abandon()
                    phase = Phase.REGROUPING
                stages.end("failed")
        self._install(runtime, merged.handover)
        stages.end("install")
        self._state.job_clock.lose_since(time.monotonic() - sum(stages.seconds.values()))
        failpoint("regroup.installed")
        report_change(
            self._events,
            membership,
            self._roster,
            replica,
            merged,
            self.progress,
            stages.seconds,
            data_per_host=runtime.session.data_per_host,
        )
        self._report_majority_rule()
        self._report_separation(roster)
        self._events.flush_if_started()
        self._roster = roster
        self.enter(State.TRAINING if self.status == State.REGROUPING else State.ADMITTED)
        return merged

    def become_joiner(self, replica: Replica) -> None:
        """Stop counting as a member, so that the next `change_members` takes the state from the others."""
        self.progress.is_current = False
        self._roster = None
        replica.forget_own_work()
        self.enter(State.JOINING)

    def forget_spares(self, roster: Roster, spares: Sequence[Member]) -> None:
        """Remove the spares from the previous members (`roster`), so that the next change reports no departure."""
        self._roster = dataclasses.replace(roster, members=tuple(each for each in roster.members if each not in spares))

    def save_alone(self, replica: Replica) -> None:
        """Write a snapshot of the last completed step without any collective, while the runtime is closed.

        A rank of a split replica does nothing, because it has only a part of the model.
        """
        if self._state.parallel is not None:
            return
        assert self._handover is not None
        save_alone(replica, self.progress, self._loop.session, self._handover.checkpointer, self._notify)

    def save_committed_step(self) -> None:
        """Leave the members after an error, and save the last committed step if this worker writes its host's disk."""
        session = self._loop.session
        if not (self.status.is_member and writes_alone(session)):
            return
        self._membership.abandon()
        if len(session.disks.local_ranks) == 1:  # Otherwise the others must wait, because they write to this disk too.
            self._membership.close()
        if self._replica is None:
            self.record_completed_step()
        replica = self._replica or self.close_and_keep_state()
        if not replica.lacks_last_update:
            self.save_alone(replica)

    def _warm_up(self, source: Source) -> None:
        """Compile this split replica's blocks while the members still train. All of its ranks call this."""
        membership = self._membership
        try:
            warm_up(self._state, source, running_ranks=len(membership.running_members()))
        except RuntimeError, PeerLost:
            membership.wait_for_interruption(LOSS_REPORT_WAIT_S)
            membership.raise_if_replica_lost()
            raise
        membership.raise_if_replica_lost()  # An aborted NCCL collective raises nothing.

    def _download(self, replica: Replica, stack: contextlib.ExitStack) -> download.Download | None:
        """Connect to donors, and download the state while they train if the link allows. `stack` closes the result.

        A spare first waits until it is needed. The result is None if this worker has become one instead.
        """
        self.standby.check_count()
        self.standby.wait()
        membership = self._membership
        position = membership.position_of(membership.member)
        holders = [each for each in membership.running_members() if membership.position_of(each) == position]
        members = download.choose_donors(holders, membership.member)
        if not members:
            raise PeerLost("No running worker holds this one's part of the model.", next_step="Join the run again.")
        incoming = download.Download(self._membership, members, timeout_s=self._timeout_s)
        stack.callback(incoming.close)
        hello = wait_for_room(incoming.hello, self._stop.poll)
        failpoint("join.connected")
        download.check_and_prepare(hello, members[0], self._state, self._loop.session)
        adopt_precision(self._state, self._loop.session, self._loop.collectives, self._events, hello["formats"])
        self._pretrained = hello[PRETRAINED]
        replica.omitted = self._pretrained
        self.standby.check_work(hello)
        if self.standby.spare is not None:
            return None
        self._membership.wait_for_other_joiners()
        is_auto = self._state.config.sync.setting.is_auto
        copies_state = hello["can_follow"] and not replica.has_optimizer and hello["step"] > 0
        can_catch_up = incoming.can_catch_up(
            hello["state_bytes"],
            needs_rate=is_auto,
            copies_state=copies_state,
            needs_steps=partial(self.standby.needs_steps, hello),
        )
        hello = self.standby.check_gain(incoming, hello)
        if self.standby.spare is not None:
            return None
        # The kernels have been loading during the probes. After the admission, the members would wait for them too.
        if hello["step"] > 0:
            wait_for_kernels()
        if is_auto and hello["step"] > 0:
            wait_for_precompiler()
            hello = incoming.hello()
        self._catch_up(replica, incoming, hello, can_catch_up=can_catch_up)
        return incoming

    def _catch_up(
        self, replica: Replica, incoming: download.Download, hello: Mapping[str, Any], *, can_catch_up: bool
    ) -> None:
        """Download as much as possible while the members train, and say what they will have to pause for."""
        size = format_bytes(hello["state_bytes"])
        rate = incoming.probed_link().bytes_per_s
        fetch_weights = partial(incoming.fetch_weights, replica, self.donor.initial, hello["step"])
        is_auto = self._state.config.sync.setting.is_auto
        may_round = is_auto and hello["state_bytes"] / rate > download.MAX_EXACT_PAUSE_S
        if may_round and (start := self.standby.stream_start) is not None:
            self._notify(f"Downloading only the progress, instead of {size}, while the run continues.")
            # The run takes this many steps during a download, so it would be no closer afterwards.
            fetch_weights(download.WAITED_STEPS + download.change_bytes(self._state) / rate / start.step_s)
            return
        if can_catch_up and hello["can_follow"] and not (may_round and hello["step"] == 0):
            text = f"Catching up with {incoming.hosts} while the run continues. The full training state is {size}."
            self._notify(Detail(text, brief="Catching up with the run."))
            if incoming.update(replica, self.progress, should_stop=self._stop.poll):
                return
        pause = f"The run pauses to send up to about {size}."
        if may_round:
            self._notify(
                "Downloading the weights while the run continues. All hosts then round the training state slightly, "
                f"so that the run pauses for about {format_bytes(hello['rounded_bytes'])} instead of {size}."
            )
            fetch_weights(download.MAX_ROUNDED_STEPS)
        elif not can_catch_up:
            self._notify(f"The link to {incoming.hosts} is too slow to catch up while the run continues. {pause}")
        elif not hello["can_follow"]:
            self._notify(Detail(f"This host receives the training state when it is admitted. {pause}", brief=pause))

    def _agree(self, replica: Replica, phase: Phase) -> Roster:
        """Agree on the new member list. In a tunnel, first save a snapshot if the hub or the majority is lost."""
        membership = self._membership
        was_blocked = False
        synchronize(self._loop.session.device)  # The peers abort their communicators once all have agreed.

        def check(waited_s: float) -> None:
            if waited_s > LOSS_REPORT_WAIT_S and (membership.blocked_since is not None or is_hub_lost()):
                raise HubLost
            self._raise_if_timed_out(waited_s)

        def check_after_saving(waited_s: float) -> None:
            nonlocal was_blocked
            is_blocked = time.monotonic() - (membership.blocked_since or math.inf) > BLOCKED_S
            if is_blocked != was_blocked:
                was_blocked = is_blocked
                self._elastic.report(BLOCKED, is_blocked)
            self._raise_if_timed_out(waited_s)

        if membership.policy == Policy.MAJORITY and self.progress.is_current and writes_alone(self._loop.session):
            with contextlib.suppress(HubLost):
                return self._membership.agree(phase, patience_s=self._timeout_s, check=check)
            self.save_alone(replica)
        try:
            return membership.agree(phase, patience_s=self._timeout_s, check=check_after_saving)
        finally:
            if was_blocked:
                self._elastic.report(BLOCKED, False)

    def _raise_if_timed_out(self, waited_s: float) -> None:
        if (self._stop.poll() and waited_s > LOSS_REPORT_WAIT_S + CONNECT_S) or waited_s > self._section.wait_s:
            why = f"{self._stop.requested} arrived" if self._stop.requested else "membership.wait_s has passed"
            raise ClusterError(
                f"The workers had not agreed on new members when {why}.",
                next_step="If the other hosts are still training, join them with their invitation or address: "
                "`trainingkit join INVITE`. Otherwise continue with `trainingkit resume`.",
            )

    def _rebuild(
        self, replica: Replica, incoming: download.Download | None, stages: _StageClock
    ) -> tuple[Runtime, MergeResult]:
        """Connect the agreed members, give them the same state, and build their runtime. All of them call this."""
        state = self._state
        loop = self._loop
        was_current = self.progress.is_current
        replica.use_global_weights()
        if self.has_memory_limit:
            gc.collect()  # the new buckets may not fit beside the activations of an interrupted step
        if is_gpu(loop.session.device):  # An orderly shutdown could wait for a worker that has left.
            groups.abort_collectives(loop.session.device)
        groups.discard_groups()
        with groups.connecting_within(CONNECT_S):
            settings: dict[str, Any] = {"codec": state.config.sync.codec, "timeout_s": self._timeout_s}
            if incoming is not None:
                settings["on_connected"] = partial(incoming.finish, replica, wait=False)
            session = reopen_session(loop.session, self._membership, is_current=was_current, **settings)
            loop.session = session
            if state.parallel is not None:
                state.parallel.reconnect()
                was_current = siblings.agree_on_state(state.parallel.mesh, self.progress, is_torn=self._is_merging)
            stages.end("connect")
            failpoint("regroup.connected")
            with self._mirroring_records(session):
                merged = self._merge(replica, incoming, session)
            stages.end("merge")
            failpoint("regroup.merged")
            handover = resize_state(replica, merged, session, self._events, was_current=was_current)
            runtime = loop.build_runtime(handover, self.backlog)
        stages.end("runtime")
        return runtime, merged

    @contextlib.contextmanager
    def _mirroring_records(self, session: Session) -> Iterator[None]:
        """Copy the newest records in this context, because workers may continue in another rank's file."""
        has_joiner = self._roster is None or not set(self._membership.roster.ids) <= set(self._roster.ids)
        mirror = partial(
            mirror_records,
            session.run,
            session.disks,
            session.snapshot_group,
            training=False,
            barrier=False,
            writers_only=not has_joiner,  # Training waits meanwhile, and survivors lack only the latest steps.
        )
        if self._elastic.open_run and has_joiner:  # a joiner keeps its own records until it has the state
            yield
            mirror()
            return
        mirrored = in_background(mirror, name="mirror")
        try:
            yield
        finally:
            futures.wait([mirrored])
        mirrored.result()

    def _merge(self, replica: Replica, incoming: download.Download | None, session: Session) -> MergeResult:
        """Bring this worker to the most advanced member's state. A joiner also takes that member's data position."""
        state = self._state
        progress = self.progress
        group = session.control_group if session.mesh is None else session.mesh.host_group("replicate")
        assert group is not None
        was_current = progress.is_current  # `merge` sets it
        arrival = Arrival()
        bases = self.donor.bases
        if incoming is not None:
            incoming.finish(replica)
            link = dataclasses.astuple(incoming.two_way_link()) if incoming.is_link_known else None
            # The run has already measured the link of a replacement's host, without competing with training.
            rate = None if self._elastic.is_replacement else incoming.bytes_per_s
            arrival = Arrival(rate, link, self.standby.stream_start)
            bases = incoming.bases
        state.is_updating = True
        self._is_merging = True
        merged = merge(replica, progress, self.backlog, group, self._handover, arrival=arrival, bases=bases)
        if state.parallel is not None:
            siblings.equalize_optimizer(state.parallel, state.optimizer)
        state.is_updating = False
        self._handover = merged.handover
        if not was_current:
            if self._elastic.open_run and session.disks.is_leader:
                aside = switch_branch(session.run, merged.handover.lineage, state.step)
                if aside:
                    self._notify(f"The steps that this host trained separately are set aside in {short_path(aside)}.")
            state.position.move_to(progress.position)
        # Tensor-parallel ranks must draw the same numbers, and a failure may have stopped them at different draws.
        if not was_current or session.mesh is not None:
            seed_new_rank(state.config.run.seed, session.data_rank, state.step)
        return merged

    def _install(self, runtime: Runtime, handover: RunHandover) -> None:
        """Make the loop continue on `runtime`, and let further workers download from it."""
        state = self._state
        session = runtime.session
        config = self._state.config
        self._is_merging = False
        state.resize(session.data_ranks)
        state.start_step = state.step
        state.admitting = False
        state.skipped_in_a_row = 0
        # The snapshot waits until after the next step, to keep the pause short. The journal continues from it.
        state.save_request = state.save_request or config.snapshot.every != 0 or runtime.journal is not None
        state.clock.restart()
        self._on_new_runtime()
        self._begin_branch(session, handover.lineage)
        download.store_tracker_id(session, handover.tracker_id)
        self._events.start_attempt(session.run, session.attempt)
        self._loop.install(runtime)
        self._replica = None
        self._offer_downloads(runtime)

    def _start_over(self, replica: Replica) -> None:
        """Become a joiner after the other workers have dropped this one."""
        self._notify("The other workers have continued without this one. It joins them again.")
        is_sole_writer = len(self._loop.session.disks.local_ranks) == 1 and self.status == State.REGROUPING
        if self._elastic.open_run and is_sole_writer and not replica.lacks_last_update:
            self.save_alone(replica)  # if the join fails, this host continues from there
        self._membership.start_over()
        self.become_joiner(replica)

    @contextlib.contextmanager
    def _join_errors_as_peer_lost(self) -> Iterator[None]:
        """Convert a failed join to `PeerLost` where the launcher can try again: in an open run, or on one host."""
        try:
            yield
        except ClusterError as error:
            can_retry = self._elastic.open_run or self._elastic.max_hosts == 1
            if not can_retry or self.progress.is_current:
                raise
            raise PeerLost(error.problem, found=error.found, next_step=error.next_step) from error

    def _begin_branch(self, session: Session, lineage: list[Branch]) -> None:
        """In an open run, append the current workers' `Branch` to the training history `lineage`, and save it."""
        run_id = self._elastic.open_run
        if not run_id:
            return
        self._lineage = extend_lineage(lineage, Branch(self._membership.branch, self._state.step))
        if session.disks.is_leader:
            write_lineage(session.run, self._lineage)
            with contextlib.suppress(OSError):  # a host that starts without a snapshot has drawn an ID of its own
                history = read_history(session.run)
                if history.run != run_id:
                    write_history(session.run, dataclasses.replace(history, run=run_id))

    def _save_handover_values(self, runtime: Runtime) -> None:
        """Record the values that the next runtime inherits from `runtime`, and that joining workers receive."""
        checkpointer = {key: value for key, value in runtime.checkpointer.state_dict().items() if key != "memory"}
        self._pretrained = checkpointer[PRETRAINED]
        mesh = runtime.session.mesh
        ranks = runtime.session.world_size if mesh is None else mesh.degrees.replicate
        has_islands = len(runtime.sync.describe().get("islands", ())) > 1
        link = runtime.sync.policy and runtime.sync.policy.measured_link
        last_link = self._handover.link if self._handover else None
        flat_sizes = set(self._handover.flat_sizes if self._handover else ())
        if has_islands:
            flat_sizes.discard(ranks)
        else:
            flat_sizes.add(ranks)
        self._handover = RunHandover(
            checkpointer=checkpointer,
            world_size=ranks,
            has_islands=has_islands,
            flat_sizes=sorted(flat_sizes),
            link=list(dataclasses.astuple(link)) if link else last_link,
            tracker_id=download.read_tracker_id(runtime.session),
            lineage=self._lineage,
            link_rates=self._state.link_rates,
        )

    def _offer_downloads(self, runtime: Runtime) -> None:
        self._save_handover_values(runtime)
        if self._state.parallel is not None and self._state.parallel.stages is not None:
            self._membership.publish_stages(self._state.parallel.stages.blocks)
        memory = {MISSING_BYTES: self._join_memory.missing_bytes(runtime.session)}
        self.donor.hello = download.describe_run(self._state, runtime, self._pretrained) | memory
        self._membership.on_download = lambda joiner: self.donor.start(joiner, self._membership.member)

    def _report_status(self) -> None:
        """Report this worker's step and branch to the launcher of an open run, for comparison with other hosts."""
        if not self._elastic.open_run:
            return
        self._reported_at = time.monotonic()
        if self._roster is None:
            status = HostStatus(self._elastic.host_id, State.JOINING)
        else:
            status = HostStatus(
                self._elastic.host_id,
                self.status,
                step=self.progress.step,
                rollbacks=self.donor.hello["rollbacks"],
                branch=self._roster.branch,
                members=tuple(Address(each.ip, each.port) for each in self._roster.members),
            )
        self._elastic.report(STATUS, dataclasses.asdict(status))

    def _report_majority_rule(self) -> None:
        """Say if this change has put an open run under the majority rule."""
        was_shared = self._roster is not None and any(each.shares_folder for each in self._roster.members)
        if self._elastic.open_run and self._membership.policy == Policy.MAJORITY and not was_shared:
            text = "Two hosts share a run folder, so the majority rule applies: only one side of a partition continues."
            self._events.defer("membership", text)

    def _report_separation(self, roster: Roster) -> None:
        """Say if hosts were dropped only because the hub, which connected them, is gone."""
        if self._roster is None or self._membership.policy != Policy.ANY_SIDE:
            return
        dropped = [each for each in self._roster.members if each not in roster.members]
        silent = {each.ip for each in dropped if not self._membership.has_exited(each)}
        if not (silent and is_hub_lost()):
            return
        hub_ip, _ = leaving.find_routes((), self._membership.member)
        if silent != {hub_ip}:
            self._events.defer("membership", SEPARATED)

    def _notify(self, text: str) -> None:
        self._membership.notify(text, ())
