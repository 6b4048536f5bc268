"""The rules by which workers agree on a new set of members.

The first reachable member is the leader. Once all reachable members have stopped training and accepted the leader, it
proposes a roster (a member list), which they all adopt. A roster is confirmed when its process group has formed.

The `Policy` decides which sides of a partition continue. With a majority, it is at most one, by dynamic voting (Jajodia
and Mutchler, 1990): a proposal needs a quorum of the last confirmed roster, and of each roster adopted since, because
other members may have confirmed one of those. In an open run all sides continue, and `states` reunites them.

A roster takes all workers of a split replica or none, so a worker's position in its replica never changes
(docs/design/replicas.md).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace


class Policy(enum.StrEnum):
    """Determines which sides of a network partition keep training."""

    MAJORITY = "majority"
    ANY_SIDE = "any side"

    def among(self, members: Collection[Member]) -> Policy:
        """Return this policy, or `MAJORITY` if hosts share a run folder, which two partitions must not both write."""
        return Policy.MAJORITY if any(member.shares_folder for member in members) else self


class Phase(enum.StrEnum):
    """What a worker is doing."""

    TRAINING = "training"
    PAUSING = "pausing"
    """It has stopped between two steps, as all members have agreed to, so that a worker can join."""
    REGROUPING = "regrouping"
    """It has abandoned its process groups after a failure."""
    LOADING = "loading"
    """It is not a member yet, and is loading its model, data and kernels."""
    STARTING = "starting"
    """It is not a member yet, and is downloading the training state."""
    READY = "ready"
    """It is not a member yet, and waits to be admitted."""
    SPARE = "spare"
    """It is not a member, and waits until the run needs it."""


@dataclass(frozen=True)
class Member:
    """One worker process.

    Args:
        id: Unique to this process. A worker that was dropped returns under a new one.
        host: The host's name, for messages.
        host_id: Equal for the workers of one host.
        port, store_port: Where it serves its heartbeats and its `TCPStore`.
        shares_folder: Whether it uses the run folder of another host.
    """

    id: str
    host: str
    host_id: str
    ip: str
    port: int
    store_port: int
    shares_folder: bool = False


@dataclass(frozen=True)
class Roster:
    """The members of a run in rank order. The first member serves the rendezvous store.

    Args:
        based_on: The generation in each member's status when this was proposed. It identifies a stale proposal.
    """

    generation: int
    members: tuple[Member, ...]
    based_on: tuple[int, ...] = ()

    @property
    def ids(self) -> list[str]:
        """The members' IDs in rank order."""
        return [member.id for member in self.members]

    @property
    def branch(self) -> str:
        """The unique ID of these members' branch of training history: the first member's ID and the generation."""
        return f"{self.members[0].id}-{self.generation}"


@dataclass(frozen=True)
class Spare:
    """Why a worker waits outside the run, and when it would help.

    Args:
        reason: A lowercase clause for the user.
        workers, sample_s: It is recalled if the run has fewer workers, and takes at least these seconds per sample.
        is_announced: Whether the members have told the user already.
    """

    reason: str
    workers: int
    sample_s: float = 0.0
    is_announced: bool = False


@dataclass(frozen=True)
class Status:
    """What a worker tells all others about itself.

    Args:
        generation: The generation of the latest roster that the worker has adopted or declined.
        pending: The rosters that it has adopted since `confirmed`.
        leader: The member whose proposal it would adopt.
        hears: The workers whose heartbeats reach it, and the members whose first heartbeat it still awaits.
        donors: The members from which it wants to download the training state.
        request: The sequence number of its latest download request.
        greetings: What it has told the other members since it adopted its latest roster, before they had any group.
        newcomers: The workers that want to join, which the first member lists so that all can hear them.
        spare, recalls: Why it is a spare, and the spares that it asks to join.
        replica: The IDs of the workers of its split replica, by position. It is empty if it holds the whole model.
        blocks: The number of blocks in each pipeline stage of its replica.
        seat: Its local rank and its host's number of workers, while it waits to be assigned to a split replica.
        new_replicas: The split replicas that the first member has formed from such workers.
        version: Grows with each change, because statuses can arrive by several routes.
    """

    member: Member
    phase: Phase
    generation: int = 0
    confirmed: Roster | None = None
    pending: tuple[Roster, ...] = ()
    leader: str = ""
    hears: frozenset[str] = frozenset()
    donors: tuple[str, ...] = ()
    request: int = 0
    greetings: tuple[str, ...] = ()
    newcomers: tuple[Member, ...] = ()
    spare: Spare | None = None
    recalls: tuple[str, ...] = ()
    replica: tuple[str, ...] = ()
    blocks: tuple[int, ...] = ()
    seat: tuple[int, int] | None = None
    new_replicas: tuple[tuple[Member, ...], ...] = ()
    version: int = field(default=0, compare=False)

    @property
    def rosters(self) -> tuple[Roster, ...]:
        """The confirmed and pending rosters, oldest first."""
        return (self.confirmed, *self.pending) if self.confirmed else self.pending

    @property
    def candidates(self) -> list[Member]:
        """The members of all rosters in this status, ordered by how long they have been members."""
        return list(dict.fromkeys(member for roster in self.rosters for member in roster.members))

    @property
    def is_stopped(self) -> bool:
        """Whether the worker is a member that has stopped training to wait for a new member list."""
        return self.phase in (Phase.PAUSING, Phase.REGROUPING)


HasRoom = Callable[[Sequence[Member], Member], bool]
"""Returns whether a run with these members may admit another one."""


def has_quorum(present: Collection[str], roster: Roster, exited: Collection[str]) -> bool:
    """Return whether `present` is a majority of the roster, or exactly half including its first member.

    Args:
        exited: Workers that are known to be dead. They cannot be across a network partition, so they do not count.
    """
    voters = [each for each in roster.ids if each not in exited]
    votes = sum(each in present for each in voters)
    if 2 * votes == len(voters):
        return not voters or voters[0] in present
    return 2 * votes > len(voters)


def on_same_side(own: Status, peers: Mapping[str, Status]) -> dict[str, Status]:
    """Return the peers on this worker's side of a network partition, omitting those that train another branch."""
    if not own.rosters:
        return dict(peers)
    return {
        key: peer
        for key, peer in peers.items()
        if not peer.rosters or own.member in peer.candidates or peer.member in own.rosters[0].members
    }


def was_dropped(own: Status, peers: Collection[Status]) -> bool:
    """Return whether some peer has confirmed a newer roster without this worker."""
    if not own.rosters:
        return False
    oldest = own.confirmed.generation + 1 if own.confirmed else own.pending[0].generation
    newer = [peer.confirmed for peer in peers if peer.confirmed and peer.confirmed.generation >= oldest]
    return any(own.member.id not in roster.ids for roster in newer)


def has_abandoned(peer: Status, roster: Roster) -> bool:
    """Return whether a member will not take part in the collectives of `roster`."""
    if peer.generation < roster.generation:
        return False
    return peer.phase == Phase.REGROUPING or peer.rosters[-1:] != (roster,)


def predates_membership(peer: Status, own: Status) -> bool:
    """Return whether `peer` is a status that a confirmed member sent before it became a member."""
    return not peer.rosters and own.confirmed is not None and peer.member in own.confirmed.members


def in_whole_replicas(statuses: Iterable[Status]) -> list[Status]:
    """Return the statuses of those workers whose whole replica is among them, in their given order."""
    present = {status.member.id: status for status in statuses}
    return [status for status in present.values() if all(key in present for key in status.replica)]


def group_by_replica(statuses: Iterable[Status]) -> list[list[Status]]:
    """Return the whole replicas among these workers, each in the order of its positions."""
    present = {status.member.id: status for status in in_whole_replicas(statuses)}
    replicas = dict.fromkeys(status.replica or (key,) for key, status in present.items())
    return [[present[key] for key in replica] for replica in replicas]


def with_siblings(ids: Collection[str], statuses: Iterable[Status]) -> set[str]:
    """Return these workers' IDs, and those of the other workers in their replicas."""
    replicas = [status.replica for status in statuses if any(key in ids for key in status.replica)]
    return set(ids).union(*replicas)


def next_status(
    own: Status,
    heard: Mapping[str, Status],
    exited: Collection[str],
    has_room: HasRoom,
    policy: Policy = Policy.MAJORITY,
) -> Status:
    """Return this worker's next status in the membership protocol. Its phase is `TRAINING` once it adopts a roster.

    Args:
        own: The status of a worker that is stopped or ready.
        heard: The latest status of each worker that it hears, by ID.
        exited: See `has_quorum`.
    """
    me = own.member.id
    # A split replica cannot train without one of its workers, neither here nor across a partition.
    exited = with_siblings(exited, heard.values())
    heard = {each.member.id: each for each in in_whole_replicas([own, *heard.values()]) if each is not own}
    leader = next((each.id for each in own.candidates if each.id == me or each.id in heard), "")
    own = replace(own, leader=leader)
    for peer in heard.values():
        if not peer.pending:
            continue
        roster = peer.pending[-1]
        is_proposer = roster.members[0] == peer.member
        if is_proposer and me in roster.ids and roster.generation > own.generation:
            is_current = roster.based_on[roster.ids.index(me)] == own.generation
            if is_current and own.leader in (peer.member.id, ""):
                return _adopt_roster(own, roster)
            own = replace(own, generation=roster.generation)  # This declines it, as `has_abandoned` tells the others.
    proposal = _new_roster(own, heard, exited, has_room, policy) if own.leader == me else None
    return _adopt_roster(own, proposal) if proposal else own


def joiners(members: Sequence[Status], heard: Mapping[str, Status], has_room: HasRoom) -> list[Status]:
    """Return the workers that are ready to join and can be admitted in addition to `members`."""
    chosen = list(members)
    for replica in group_by_replica(heard.values()):
        extended = list(chosen)
        for peer in replica:
            can_join = peer.phase == Phase.READY and _is_connected_to_all(peer, extended)
            if not (can_join and has_room([each.member for each in extended], peer.member)):
                break
            extended.append(peer)
        else:
            chosen = extended
    return chosen[len(members) :]


def _new_roster(
    own: Status, heard: Mapping[str, Status], exited: Collection[str], has_room: HasRoom, policy: Policy
) -> Roster | None:
    """Return the leader's proposal, or None if a reachable member is not ready for one or a quorum is missing."""
    chosen = [own]
    for peer in (heard[member.id] for member in own.candidates if member.id in heard):
        if predates_membership(peer, own):
            return None
        if not peer.rosters or not _is_connected_to_all(peer, chosen):
            continue
        if not peer.is_stopped or peer.leader != own.member.id:
            return None
        chosen.append(peer)
    chosen = in_whole_replicas(chosen)
    if own not in chosen[:1]:
        return None
    present = {each.member.id for each in chosen}
    newest = max((each.confirmed.generation for each in chosen if each.confirmed), default=0)
    rosters = [roster for each in chosen for roster in each.rosters if roster.generation >= newest]
    needs_quorum = policy.among([member for each in rosters for member in each.members]) == Policy.MAJORITY
    if needs_quorum and not all(has_quorum(present, roster, exited) for roster in rosters):
        return None
    if all(each.phase == Phase.PAUSING for each in chosen):
        chosen += joiners(chosen, heard, has_room)
    based_on = tuple(each.generation for each in chosen)
    return Roster(max(based_on) + 1, tuple(each.member for each in chosen), based_on)


def _is_connected_to_all(peer: Status, others: Sequence[Status]) -> bool:
    return all(peer.member.id in each.hears and each.member.id in peer.hears for each in others)


def _adopt_roster(own: Status, roster: Roster) -> Status:
    pending = (*own.pending, roster)
    return replace(own, phase=Phase.TRAINING, generation=roster.generation, pending=pending, donors=(), greetings=())
