"""Rebuild the process groups and the training state after the workers have agreed on a new member list.

    reopen_session   opens the roster's process groups, in a process that is already training
    merge            gives all members the state of the most advanced one
    resize_state     adapts the run's length, the batch split and the sync state to the number of workers
    report_change    describes the change on the console and in the records

In a merge, members that are at the same step only compare a digest. One that is behind replays the messages that it has
missed, if the source still has them. Whatever differs after that is sent (`send_value`: JSON followed by the raw bytes
of the tensors), so the result never depends on the replay. For a joiner that has only recent weights, the members
first round their state, which makes that transfer much smaller (`rounding.py`).

A single host that will stream with its joiner sends nothing. The joiner's weights become the shared ones, and the
host's later progress is streamed like any local step's. The joiner starts with an empty optimizer.

Training waits meanwhile, so round trips count. Survivors at the same step need about two to connect, and two to merge.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import json
import math
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.distributed import ProcessGroup

from trainingkit.cluster import groups
from trainingkit.cluster.backends import HostSoftware, agree_backends
from trainingkit.cluster.channel import printable
from trainingkit.cluster.disks import Disks, find_disks
from trainingkit.cluster.gloo_batch import GlooBatch
from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.cluster.interface import reachable_interface
from trainingkit.cluster.membership.membership import Membership, describe_members, host_names
from trainingkit.cluster.membership.roster import Member, Roster
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.network import Address, connect_store
from trainingkit.cluster.transfer import send_bytes, send_tensors
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.compat.distributed import PrefixStore, TCPStore
from trainingkit.config.recipe import Recipe
from trainingkit.core.background import in_background
from trainingkit.core.errors import ClusterError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import LOG, Detail, restore_stdout
from trainingkit.core.units import format_bytes, format_seconds
from trainingkit.device import is_gpu
from trainingkit.models.batch_norm import has_batch_norm
from trainingkit.parallel.mesh import Mesh
from trainingkit.recovery import attach_tensors, detach_tensors, jsonstate
from trainingkit.recovery.all_ranks import MAX_RESULT_BYTES
from trainingkit.recovery.branches import Branch
from trainingkit.recovery.mirror import reconcile_folders
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.codec_setting import parse_setting
from trainingkit.sync.section import AUTO_ISLANDS, HOST_ISLANDS, NO_ISLANDS
from trainingkit.trainer.balance.build import make_balance, ranks_that_may_idle
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.checkpoint.backlog import Backlog, Entry, tensor_bytes
from trainingkit.trainer.loop.runtime import Handover
from trainingkit.trainer.membership import rounding, siblings
from trainingkit.trainer.membership.admission import StreamStart
from trainingkit.trainer.membership.replica import LoopProgress, Replica, state_digest
from trainingkit.trainer.session.earlier_attempts import clear_outcomes
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.setup.epochs import with_total_steps
from trainingkit.trainer.state.rng import random_state
from trainingkit.trainer.state.train_state import PLAIN, TENSORS, TrainState

CONNECT_S = 10.0
"""How long new groups may take to connect. All members are ready by then, so a longer wait means another failure."""
CONNECT_S_PER_RANK = 2.5
"""The limit for many ranks. Each connects to one after another, and the hub forwards all those connections."""
COPY_LABEL = "Copying the training state"
INLINE_BYTES = 8 << 10
"""How much of a value's JSON is sent at once. It fits into a new TCP connection's window."""
FIRST_CHUNK_BYTES = 8 << 20
"""How much of a value's tensors is sent at once."""
MIN_JOINER_LINK_SHARE = 0.25
"""The codec "auto" probes the link again only if a joiner, which competes with training, measures a smaller share."""


def reopen_session(
    old: Session,
    membership: Membership,
    *,
    is_current: bool,
    codec: str,
    timeout_s: float,
    on_connected: Callable[[], None] = lambda: None,
) -> Session:
    """Open a session for the newly agreed set of workers, with a new attempt number. All of them must call this.

    The caller copies the records between the disks (`mirror_records`) before any is written.

    Args:
        is_current: Whether this worker was training with the others.
        on_connected: Called before the run folders are compared, to start transfers that can overlap with that.
    """
    roster = membership.roster
    own = membership.member
    first = roster.members[0]
    rank = roster.members.index(own)
    ranks = len(roster.members)
    software = dataclasses.astuple(HostSoftware.of_this_host(old.device))
    if old.joins:
        past = _PastSession(attempt=0, disk=None, software=software)
    else:
        past = _PastSession(attempt=old.attempt, disk=old.disks.leader if is_current else None, software=software)
    client, pasts = _connect(membership, past, _list_groups(old, codec, ranks))
    if old.mesh is not None:
        _connect_replica(membership, old.mesh)
    membership.confirm()
    store = PrefixStore(f"roster/{first.id}/{roster.generation}", client)
    backends = None
    if is_gpu(old.device) or old.mesh is not None:
        hosts = [HostSoftware(*each.software) for each in pasts]
        backends = agree_backends(store, rank, ranks, old.device, codec, hosts=hosts)
    client.set_timeout(datetime.timedelta(seconds=timeout_s))
    group = groups.open_default(store, rank, ranks, timeout_s, backend=backends.default if backends else "gloo")
    if backends is not None:
        backends.use()
    on_connected()
    attempt = 1 + max(each.attempt for each in pasts)
    leaders = [each.disk for each in pasts]
    run = old.joins or old.run
    if None not in leaders and len({each.attempt for each in pasts}) == 1:  # all come from one session
        disks = Disks(rank, tuple(map(leaders.index, leaders)))
    else:
        with run.written():
            disks = find_disks(run.root, rank, lambda _key, value: all_gather_json(value, group))
        reconcile_folders(run, disks, group, mid_run=True, follows=bool(membership.branch) and not is_current)
    with contextlib.suppress(OSError):
        clear_outcomes(run, disks)
    here = [member for member in roster.members if member.host_id == own.host_id]
    if here[0] == own:
        restore_stdout()
    place = dataclasses.replace(
        old.place,
        rank=rank,
        world_size=ranks,
        local_rank=here.index(own),
        local_world_size=len(here),
        launcher="trainingkit" if old.place.alone else old.place.launcher,
        master_addr=first.ip,
        master_port=first.store_port,
        agent_store=True,
    )
    return dataclasses.replace(
        old,
        place=place,
        group=group,
        control_group=groups.new_group(range(ranks), timeout_s),
        snapshot_group=groups.new_group(range(ranks), timeout_s),
        loss_group=groups.new_group(range(ranks), timeout_s) if is_gpu(old.device) else None,
        run=run,
        disks=disks,
        attempt=attempt,
        joins=None,
    )


class _PastSession(NamedTuple):
    attempt: int
    disk: int | None
    """The rank that led this worker's disk, or None if it has not been training."""
    software: Sequence[Any]
    """The fields of its `HostSoftware`."""


def _connect(
    membership: Membership, past: _PastSession, group_ranks: Sequence[Sequence[int]]
) -> tuple[TCPStore, list[_PastSession]]:
    """Connect the store and these Gloo groups in parallel. Return the store and all members' previous sessions."""
    roster = membership.roster
    pasts = [past]
    first = roster.members[0]
    rank = roster.members.index(membership.member)
    ranks = len(roster.members)
    timeout_s = max(CONNECT_S, CONNECT_S_PER_RANK * ranks)

    def all_gather(addresses: str) -> list[str]:
        greetings = membership.all_gather(roster, json.dumps([past, addresses]), timeout_s=timeout_s)
        pairs = [json.loads(each) for each in greetings]
        pasts[:] = [_PastSession(*each) for each, _ in pairs]
        return [each for _, each in pairs]

    with GROUP_SOCKETS.recording(), reachable_interface(first.ip):
        connect = partial(connect_store, Address(first.ip, first.store_port), timeout_s=timeout_s)
        client = in_background(connect, name="store-connect")
        batch = GlooBatch(0, rank, ranks, all_gather, timeout_s=timeout_s, subgroups=group_ranks)
        membership.wait_for([client, *batch.backends])
    groups.use_connected(batch)
    return client.result(), pasts


def _connect_replica(membership: Membership, mesh: Mesh) -> None:
    """Connect the Gloo groups inside a split replica in parallel. Their sockets must be recorded separately."""
    roster = membership.roster
    rank = roster.members.index(membership.member)
    ranks = len(roster.members)
    timeout_s = max(CONNECT_S, CONNECT_S_PER_RANK * ranks)
    all_gather = partial(membership.all_gather, roster, timeout_s=timeout_s)
    with GROUP_SOCKETS.recording(within_replica=True), reachable_interface(roster.members[0].ip):
        batch = GlooBatch(0, rank, ranks, all_gather, timeout_s=timeout_s, subgroups=mesh.list_replica_groups(rank))
        membership.wait_for(batch.backends)
    groups.use_connected(batch, within_replica=True)


def _list_groups(old: Session, codec: str, ranks: int) -> list[Sequence[int]]:
    """Return the ranks of the Gloo groups to connect in advance. Additional groups work, but connect more slowly."""
    on_gpu = is_gpu(old.device)
    planned: list[Sequence[int]] = [range(ranks)] * (4 if on_gpu else 3)  # The session has these.
    peers: Sequence[int] = range(ranks)
    if old.mesh is not None:
        peers = old.mesh.list_peers(ranks)
        planned += [peers] * (2 if on_gpu else 1)  # The mesh has these.
        planned.append(old.mesh.list_peers(ranks, with_shards=True))  # These ranks hold the same buffers.
    planned += [peers] * _count_exchange_groups(codec)
    return [group for group in planned if len(group) > 1]


def _count_exchange_groups(codec: str) -> int:
    setting = parse_setting(codec)
    if setting.is_auto:
        return 4
    count = 0 if setting.is_plain else 2
    return count + 1 if setting.hidden else count


class Arrival(NamedTuple):
    """What a joining worker has found out before its admission: see `Download` and `Standby.stream_start`."""

    bytes_per_s: float | None = 0.0
    """None if the run has already measured this host's link."""
    link: Sequence[float] | None = None
    stream_start: Sequence[Any] | None = None


class _MemberProgress(NamedTuple):
    is_current: bool
    step: int
    operations: int
    takes_local_steps: bool
    landed: int
    cursor: Sequence[Any]
    is_new: bool
    summary: Sequence[Any] | None
    link_bytes_per_s: float | None
    bases: Sequence[str]
    link: Sequence[float] | None
    stream_start: Sequence[Any] | None
    lacks_last_update: bool


@dataclass(frozen=True)
class RunHandover:
    """The values that all members copy from the most advanced one when they rebuild their runtimes.

    Args:
        checkpointer: The checkpointer's `state_dict`, without host-specific entries.
        flat_sizes: The numbers of workers among which no islands were found.
        link: The fields of the `Link` that the codec "auto" has measured.
        lineage: The branches that lead to the current step of an open run.
        link_rates: See `TrainState`.
    """

    checkpointer: dict[str, Any]
    world_size: int
    has_islands: bool
    flat_sizes: list[int]
    link: list[Any] | None
    tracker_id: str
    lineage: list[Branch]
    link_rates: dict[str, Sequence[float]] = dataclasses.field(default_factory=dict)

    def to_table(self) -> dict[str, Any]:
        """Convert to the JSON values that `from_table` reads."""
        return vars(self) | {"lineage": [list(each) for each in self.lineage]}

    @staticmethod
    def from_table(table: Mapping[str, Any]) -> RunHandover:
        """Read the result of `to_table`."""
        return dataclasses.replace(RunHandover(**table), lineage=[Branch(*each) for each in table["lineage"]])


@dataclass(frozen=True)
class MergeResult:
    """The result of bringing all workers to the same training state after some have left or joined.

    Args:
        leader_progress: The most advanced member's `LoopProgress.describe`.
        steps_ahead: See `Replica.sync_state`.
        digest: Identifies this worker's shared state.
        skipped: The replicas that were behind in their local steps, and now skip those batches.
        joiners_bytes_per_s: The slowest link that a joining worker has measured. It is 0 if one has measured nothing.
    """

    leader_progress: Mapping[str, Any]
    steps_ahead: int
    digest: str
    skipped: list[int]
    joiners_bytes_per_s: float
    handover: RunHandover


def merge(
    replica: Replica,
    progress: LoopProgress,
    backlog: Backlog,
    group: ProcessGroup,
    handover: RunHandover | None,
    *,
    arrival: Arrival,
    bases: Mapping[str, rounding.Weights],
) -> MergeResult:
    """Bring this worker up to date. All members must call this. If it is interrupted, it can be called again.

    Args:
        group: One rank of each replica, all of which hold the same part of the model.
        handover: None if this worker has never been a member, and therefore lacks the state of `kit.keep`.
        bases: Those of this worker's `Download` or `Donor`.

    Raises:
        ClusterError: If no member has the training state.
        PeerLost: If a member is lost.
    """
    state = replica.state
    rank = group.rank()
    request = replica.request()
    own = _MemberProgress(
        is_current=progress.is_current,
        step=progress.step,
        operations=len(progress.results),
        takes_local_steps=replica.takes_local_steps,
        landed=replica.landed,
        cursor=replica.cursor(),
        is_new=handover is None,
        summary=_summarize(request),
        link_bytes_per_s=None if progress.is_current else arrival.bytes_per_s,
        bases=list(bases),
        link=arrival.link,
        stream_start=arrival.stream_start,
        lacks_last_update=replica.lacks_last_update,
    )
    members = [_MemberProgress(*each) for each in all_gather_json(own, group)]
    leader, source = _choose_leader_and_source(members)
    if _begin_streaming(replica, group, members, bases):
        backlog.clear()
        return merge(replica, progress, backlog, group, handover, arrival=arrival, bases=bases)
    leader_progress, table, outline, keeps_tensors = _send_description(replica, progress, group, leader, handover)
    summaries = [member.summary for member in members]
    # A split replica keeps only sync rounds in its backlog.
    may_replay = state.parallel is None or members[source].takes_local_steps
    for receiver, member in enumerate(members):
        if may_replay and receiver != source and list(member.cursor) != list(members[source].cursor):
            # Replay changes the receiver's tensors, so its digests must be computed and compared again.
            summaries[receiver] = None
            if rank == receiver:
                request = None
            has_replayed = _send_and_replay(replica, backlog, group, source, receiver, member.cursor)
            if has_replayed and state.step == leader_progress["step"]:
                progress.follow(state, leader_progress)  # the source may be lost before the rest is compared
    # A worker that is one hidden step behind may still have the same shared state, to which its residuals apply.
    is_behind = own.step != leader_progress["step"] and list(own.cursor) != list(members[source].cursor)
    if not own.is_current or (is_behind and not own.takes_local_steps):
        replica.forget_own_work()
    if source != leader:
        if rank == source:
            progress.follow(state, leader_progress)  # the outline holds the optimizer's settings
        outline = send_value(replica.shared().outline, group, source=source)
    request = request or replica.request()
    if None in summaries:
        summaries = all_gather_json(_summarize(request), group)
    up_to_date = [index for index, summary in enumerate(summaries) if summary == summaries[source]]
    if _send_rounded(replica, group, members, up_to_date, bases):
        backlog.clear()
        request = replica.request()
        summaries = all_gather_json(_summarize(request), group)
    digest = _copy_differences(replica, group, source, request, summaries, outline)
    progress.follow(state, leader_progress)
    if own.cursor != replica.cursor():
        backlog.clear()
    joiners = [index for index, each in enumerate(members) if each.is_new or not each.is_current]
    _send_kept_state(state, group, leader, joiners, leader_progress["kept"], has_tensors=keeps_tensors)
    progress.is_current = True
    replica.landed = members[source].landed
    behind = [index for index, each in enumerate(members) if each.is_current and each.step < leader_progress["step"]]
    skipped = behind if replica.takes_local_steps else []
    rates = [each.link_bytes_per_s for each in members if each.link_bytes_per_s is not None]
    # Several joiners have competed for the link, as have the ranks of a split replica.
    probed = members[joiners[0]].link if len(joiners) == 1 and state.parallel is None else None
    if state.parallel is not None:
        rates = siblings.share_rates(state.parallel.mesh, rates)
    table["link"] = table["link"] or probed
    return MergeResult(
        leader_progress=leader_progress,
        steps_ahead=leader_progress["step"] - members[source].step,
        digest=digest,
        skipped=skipped,
        joiners_bytes_per_s=min(rates, default=math.inf),
        handover=RunHandover.from_table(table),
    )


def _send_description(
    replica: Replica, progress: LoopProgress, group: ProcessGroup, leader: int, handover: RunHandover | None
) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any], bool]:
    """Return the leader's progress, its handover table, its state's outline, and whether `kit.keep` has tensors."""
    state = replica.state
    described = None
    if group.rank() == leader:
        assert handover is not None
        described = progress.describe(state), handover.to_table(), replica.shared().outline, bool(state.kept.tensors())
    leader_progress, table, outline, keeps_tensors = send_value(described, group, source=leader)
    if state.parallel is not None:
        leader_progress, table = siblings.share_progress(state.parallel.mesh, leader_progress, table)
    return leader_progress, table, outline, keeps_tensors


def _begin_streaming(
    replica: Replica, group: ProcessGroup, members: Sequence[_MemberProgress], bases: Mapping[str, rounding.Weights]
) -> bool:
    """Let a single host take local steps from a joiner's weights, if that joiner expects it. Return whether it does."""
    current = {rank: member for rank, member in enumerate(members) if member.is_current}
    if any(member.takes_local_steps or member.lacks_last_update for member in current.values()):
        return False
    donors = {key: rank for rank, member in current.items() for key in member.bases}
    for joiner in members:
        key = next((key for key in joiner.bases if key in donors), None)
        if joiner.is_current or joiner.stream_start is None or key is None:
            continue
        start = StreamStart(*joiner.stream_start)
        if start.hosts > 1:
            continue
        base = bases.get(key)
        if others := [rank for rank in current if rank != donors[key]]:
            base = send_value(base, group, source=donors[key], receivers=others, label="")
        if group.rank() in current:
            assert base is not None
            replica.begin_streaming(start, base, ranks=len(current))
        return True
    return False


def _send_and_replay(
    replica: Replica, backlog: Backlog, group: ProcessGroup, source: int, receiver: int, cursor: Sequence[Any]
) -> bool:
    """Send the messages since `cursor` to the receiver, and return whether this rank has replayed them."""
    rank = group.rank()
    entries = None
    if rank == source:
        entries = backlog.since(cursor, max_bytes=tensor_bytes(replica.shared().tensors))
    entries = send_value(entries, group, source=source, receivers=[receiver], label=COPY_LABEL)
    if rank != receiver or not entries:
        return False
    return catch_up(replica, entries)


def _send_rounded(
    replica: Replica,
    group: ProcessGroup,
    members: Sequence[_MemberProgress],
    up_to_date: Sequence[int],
    bases: Mapping[str, rounding.Weights],
) -> bool:
    """Round the state of the ranks `up_to_date`, and send it to each joiner with a base. Return whether one has."""
    rank = group.rank()
    donors = {key: index for index in up_to_date for key in members[index].bases}
    joiners = {
        key: index
        for index, member in enumerate(members)
        for key in member.bases
        if key in donors and not member.is_current and index not in up_to_date
    }
    if not joiners:
        return False
    shared = replica.shared()
    first = next(iter(joiners))
    grids = None
    if rank == donors[first]:
        parameters = siblings.unshared_parameters(replica.state)
        choices = (rounding.choose_grids(shared.tensors, bases[key], parameters) for key in joiners if key in bases)
        grids = next(filter(None, choices), {})
    grids = send_value(grids, group, source=donors[first])
    if rank in up_to_date:
        rounding.round_in_place(shared.common_tensors(), grids)
    for key, joiner in joiners.items():
        keeps_optimizer = members[joiner].stream_start is not None and members[donors[key]].takes_local_steps
        tensors = shared.common_tensors() if keeps_optimizer else shared.tensors
        message = [shared.outline, rounding.pack(tensors, grids, bases[key])] if rank == donors[key] else None
        message = send_value(message, group, source=donors[key], receivers=[joiner], label=COPY_LABEL)
        if rank == joiner:
            outline, packed = message
            replica.has_optimizer = keeps_optimizer  # Otherwise an older state of its own is replaced too.
            replica.load(outline, rounding.unpack(packed, bases[key]))
            replica.received_bytes += tensor_bytes(packed)
            replica.copied_bytes += tensor_bytes(packed)
    return True


def _send_kept_state(
    state: TrainState, group: ProcessGroup, leader: int, receivers: Sequence[int], plain: Any, *, has_tensors: bool
) -> None:
    """Give the receivers the leader's state of `kit.keep`, whose JSON values (`plain`) all ranks have already."""
    for receiver in receivers:
        tensors = {}
        if has_tensors:
            tensors = send_value(state.kept.tensors(), group, source=leader, receivers=[receiver], label=COPY_LABEL)
        if group.rank() == receiver:
            state.kept.load({PLAIN: plain, TENSORS: tensors})


def catch_up(replica: Replica, entries: Sequence[Entry]) -> bool:
    """Replay the steps that this worker missed, and return whether that worked. If not, it must download tensors."""
    replica.received_bytes += sum(tensor_bytes(entry["blobs"]) for entry in entries)
    try:
        replica.replay(entries)
    except Exception:
        LOG.warning("the missed messages could not be replayed, so the state is copied instead", exc_info=True)
        return False
    return True


def _choose_leader_and_source(members: Sequence[_MemberProgress]) -> tuple[int, int]:
    """Return the rank that is furthest in the training loop, and the rank with the newest shared training state."""
    current = {rank: each for rank, each in enumerate(members) if each.is_current}
    if not current:
        raise ClusterError(
            "All workers that had the training state were lost while this one was joining.",
            next_step="Continue with `trainingkit resume` on one of the other hosts.",
        )
    leader = max(current, key=lambda rank: (current[rank].step, current[rank].operations))
    if all(each.takes_local_steps for each in current.values()):
        return leader, max(current, key=lambda rank: (current[rank].landed, current[rank].step))
    newest = {rank: (each.step, not each.takes_local_steps, each.landed) for rank, each in current.items()}
    return leader, max(newest, key=newest.__getitem__)


def _summarize(request: Mapping[str, Any]) -> list[Any]:
    return [state_digest(request["digests"]), request["has_optimizer"]]


def _copy_differences(
    replica: Replica,
    group: ProcessGroup,
    source: int,
    request: Mapping[str, Any],
    summaries: Sequence[Any],
    outline: Mapping[str, Any],
) -> str:
    """Load the source's shared state, receiving only the tensors that differ. Return the digest of the result.

    Args:
        request: This rank's `Replica.request`.
        summaries: The summary of each rank's request.
        outline: That of the source's shared state.
    """
    failpoint("regroup.copy")
    rank = group.rank()
    shared = replica.shared()
    received: Any = {}
    for receiver, summary in enumerate(summaries):
        if summary == summaries[source]:
            continue
        wanted = send_value(request, group, source=receiver, receivers=[source])
        missing = shared.missing_from(wanted, request["digests"]) if rank == source else None
        missing = send_value(missing, group, source=source, receivers=[receiver], label=COPY_LABEL)
        if rank == receiver:
            received = missing
    replica.load(outline, received)
    replica.received_bytes += tensor_bytes(received)
    replica.copied_bytes += tensor_bytes(received)
    if summaries[rank] != summaries[source]:
        request = replica.request()
    return state_digest(request["digests"])


def resize_state(
    replica: Replica, merged: MergeResult, session: Session, events: Dispatcher, *, was_current: bool
) -> Handover:
    """Update the total steps and load balancing for the new world size, and return the next runtime's `Handover`.

    All members must call this after `merge`.

    Args:
        was_current: Whether this worker was training with the others before the change.
    """
    state = replica.state
    last = merged.handover
    parallel = state.parallel
    replicas = session.world_size if parallel is None else parallel.mesh.degrees.replicate
    if isinstance(state.config, Recipe) and state.config.run.epochs is not None and state.data is not None:
        state.config = with_total_steps(state.config, state.data, session, step=state.step if was_current else -1)
    balance = make_balance(
        session,
        state.config,
        events.defer,
        stages=parallel.stages if parallel else None,
        may_idle=ranks_that_may_idle(state.model, 0 if parallel else replicas, is_script=state.driver.runs_user_code),
        is_dealt=state.driver.deals_samples,
        has_batch_norm=has_batch_norm(state.model),
        has_own_loop=state.driver.has_own_loop,
    )
    spec = state.config.sync.setting.local_steps  # one replica needs that state only for an outer step
    as_local_steps = replicas > 1 or (spec is not None and not spec.every.is_mean)
    sync_state = replica.sync_state(replicas, steps_ahead=merged.steps_ahead, as_local_steps=as_local_steps)
    balance.take_over(state.balance)
    state.balance = balance
    state.link_rates = last.link_rates
    seeks_islands = state.config.sync.islands != NO_ISLANDS and _may_have_islands(replicas, last)
    islands = AUTO_ISLANDS if seeks_islands else NO_ISLANDS
    if state.config.sync.islands == HOST_ISLANDS:
        islands = HOST_ISLANDS
    link = Link(*last.link) if last.link else None
    if link is not None and merged.joiners_bytes_per_s < MIN_JOINER_LINK_SHARE * link.bytes_per_s:
        link = None
    return Handover(sync_state, 0.0, random_state(), last.checkpointer, islands, members_changed=True, link=link)


def _may_have_islands(ranks: int, last: RunHandover) -> bool:
    """Return whether to look for groups of ranks with fast links (islands) again after the world size changed."""
    if active_agent() is not None:  # Invited hosts are islands without a probe.
        return True
    is_divisible = any(ranks % size == 0 for size in range(2, ranks))
    is_new_size = ranks > last.world_size and ranks not in last.flat_sizes
    return last.has_islands or (is_divisible and is_new_size)


def report_change(
    events: Dispatcher,
    membership: Membership,
    before: Roster | None,
    replica: Replica,
    merged: MergeResult,
    progress: LoopProgress,
    stages_s: Mapping[str, float],
    *,
    data_per_host: bool,
) -> None:
    """Report the events "leave", "join" or "regroup". `before` is None on a worker that has just joined.

    The text is the same on all members, so that the HTML report shows it once.
    """
    now = membership.roster
    seconds = sum(stages_s.values())
    own_replica = membership.whole_replicas_of([membership.member])
    old = before.members if before else [each for each in now.members if each not in own_replica]
    left = [each for each in old if each not in now.members]
    joined = [each for each in now.members if each not in old]
    count = len(now.members)
    step = progress.step
    continuing = "workers continue" if count > 1 else "worker continues"
    ending = f"{count} {continuing} after step {step}."
    if merged.skipped:
        unit = "Rank" if replica.state.parallel is None else "Replica"
        behind = ", ".join(map(str, merged.skipped))
        ending += f" {unit} {behind} was behind in its local steps, and skips their batches."
    resized = resized_hosts(old, now.members) if data_per_host else []
    if resized:
        ending += f" With data.per_host, {', '.join(resized)} now repeats or skips some samples."
    detail: dict[str, Any] = {
        "world_size": count,
        "members": [member.host for member in now.members],
        "recovery_s": seconds,
        "stages_s": {name: round(each, 3) for name, each in stages_s.items()},
        "received_bytes": replica.received_bytes,
        "copied_bytes": replica.copied_bytes,
        "replayed_steps": replica.replayed_steps,
        "samples": _samples_consumed(progress),
        "digest": merged.digest,
    }
    changes: list[tuple[str, str, dict[str, Any]]] = []
    if left and before:
        # The other workers of a split replica may still be ending.
        has_exited = all if replica.state.parallel is None else any
        reason = "exited" if has_exited(map(membership.has_exited, left)) else "silent"
        how = "has exited" if reason == "exited" else "does not answer and was dropped"
        is_partial = {member.host_id for member in left} <= {member.host_id for member in now.members}
        facts = {"hosts": host_names(left), "reason": reason, "is_partial": is_partial}
        changes.append(("leave", describe_each_host(left, before, how), facts))
    if joined:
        changes.append(("join", describe_each_host(joined, now, "has joined"), {"hosts": host_names(joined)}))
    if not changes:
        changes.append(("regroup", "The workers have reconnected.", {"hosts": []}))
    for event, text, more in changes:
        message = f"{text} {ending}"
        brief = _summarize_change(event, more)
        if brief and not (merged.skipped or resized):  # Skipped or repeated samples change the result.
            message = Detail(message, brief=printable(brief))
        events.defer(event, message, detail=detail | more)
    if replica.received_bytes:
        replayed = f", and replayed {replica.replayed_steps} updates" if replica.replayed_steps else ""
        received = format_bytes(replica.received_bytes)
        text = f"Rank {now.members.index(membership.member)} received {received} to catch up{replayed}."
        events.defer("catch_up", Detail(f"{text} The last part took {format_seconds(seconds)}."))


def _summarize_change(event: str, facts: dict[str, Any]) -> str:
    """Return the short form of a join or of a whole host's exit. Other changes have none, and are shown in full."""
    if event == "join":
        return " ".join(f"{name} has joined." for name in facts["hosts"])
    if event == "leave" and facts["reason"] == "exited" and not facts["is_partial"]:
        return f"{' and '.join(facts['hosts'])} has exited."
    return ""


def describe_each_host(members: Sequence[Member], roster: Roster, predicate: str) -> str:
    """Return one sentence for each host of `members`, as in "h1 (rank 1) has joined. h2 (rank 2) has joined."."""
    by_host: dict[str, list[Member]] = {}
    for member in members:
        by_host.setdefault(member.host_id, []).append(member)
    return " ".join(f"{describe_members(own, roster)} {predicate}." for own in by_host.values())


def resized_hosts(old: Sequence[Member], new: Sequence[Member]) -> list[str]:
    """Return the hosts that are members before and after a change, but with another number of workers."""
    before = Counter(each.host_id for each in old)
    after = Counter(each.host_id for each in new)
    return sorted({each.host for each in new if before[each.host_id] not in (0, after[each.host_id])})


def _samples_consumed(progress: LoopProgress) -> int | None:
    """Return the position of TrainingKit's loader, which counts the samples of all ranks."""
    loader = (progress.position.get("feed") or {}).get("loader")
    return loader.get("samples") if isinstance(loader, dict) else None


def send_value(
    value: Any,
    group: ProcessGroup,
    *,
    source: int,
    receivers: Collection[int] | None = None,
    label: str = "Sending",
    allow_tensors: bool = True,
) -> Any:
    """Return the source's `value` on the source and the receivers, and None elsewhere. All ranks must call this.

    Received tensors are new and on the host, so an interrupted transfer changes nothing.

    Raises:
        PeerLost: If a rank fails or the link stalls.
        ValueError: If the JSON part is too large, or the value has tensors despite `allow_tensors`.
    """
    sends = group.rank() == source
    header = None
    tensors: dict[str, torch.Tensor] = {}
    if sends:
        tensors, plain = detach_tensors(value, "")
        specs = {name: [str(each.dtype).removeprefix("torch."), list(each.shape)] for name, each in tensors.items()}
        header = zlib.compress(jsonstate.dumps([specs, plain], where="message").encode())
    route: dict[str, Any] = {"source": source, "receivers": receivers, "label": label}
    header = send_bytes(header, group, max_bytes=MAX_RESULT_BYTES, inline_bytes=INLINE_BYTES, **route)

    # The header lists the tensors, so only a rank that does not receive it must be told their size.
    all_have_header = receivers is None or len({source, *receivers}) == group.size()

    def transfer(tensors: Mapping[str, torch.Tensor]) -> None:
        if tensors or not all_have_header:
            values = list(tensors.values())
            send_tensors(values, group, first_chunk_bytes=FIRST_CHUNK_BYTES, is_size_known=all_have_header, **route)

    if sends or not header:
        transfer(tensors)
        return value if sends else None
    specs, plain = jsonstate.loads(zlib.decompressobj().decompress(header, MAX_RESULT_BYTES), where="message")
    if specs and not allow_tensors:
        raise ValueError("a request must not contain tensors")
    tensors = {name: torch.empty(shape, dtype=getattr(torch, dtype)) for name, (dtype, shape) in specs.items()}
    transfer(tensors)
    return attach_tensors(plain, tensors)
