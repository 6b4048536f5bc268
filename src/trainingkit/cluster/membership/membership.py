"""One worker's view of who belongs to the run.

`Elastic` holds the limits of a run whose members may change, and is how TrainingKit's launcher and its workers tell
each other about it. `Membership` reports silent peers, interrupts the collectives when a member is lost, and waits
until the workers have agreed on a new roster.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import signal
import socket
import time
import uuid
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
from pydantic import TypeAdapter

from trainingkit.cluster.channel import printable
from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.cluster.machine import host_key
from trainingkit.cluster.membership.arrivals import ArrivalWindow, form_replicas
from trainingkit.cluster.membership.hub_contact import HubVerdict, consult_hub
from trainingkit.cluster.membership.interruption import Interruption
from trainingkit.cluster.membership.liveness import LATE_S, Heartbeats, Peer
from trainingkit.cluster.membership.roster import (
    HasRoom,
    Member,
    Phase,
    Policy,
    Roster,
    Spare,
    Status,
    has_abandoned,
    has_quorum,
    joiners,
    next_status,
    on_same_side,
    predates_membership,
    was_dropped,
    with_siblings,
)
from trainingkit.cluster.network import Address, bound_address, listen, serve_store, use_tunnel
from trainingkit.cluster.tunnel.local import AgentState, agent_for
from trainingkit.compat.distributed import TCPStore
from trainingkit.core.background import in_background
from trainingkit.core.errors import ClusterError, PeerLost
from trainingkit.core.files import write_atomic
from trainingkit.core.units import format_seconds

BLOCKED = "blocked"
"""The kind of a worker's report of whether it has long been unable to continue, and has saved what it can."""
FIXED_HOSTS = "fixed-hosts"
"""The kind of the report in which a worker explains that its script cannot survive a change of hosts."""
LEAVES = "leaves"
"""The kind of a worker's report of whether a signal makes it leave the run."""
LEFT = "left"
"""The kind of a worker's report of the sentence that it has left."""
EXCLUDED = "excluded"
"""The kind of a worker's report of the sentence that its host was excluded as faulty."""
BEGUN = "begun"
"""The kind of the report that a worker has finished its setup, and can now survive a loss."""
STATUS = "status"
"""The kind of a worker's report of its `HostStatus` in an open run."""
REPLICA = "replica"
"""The kind of a worker's report of the IDs in its split replica."""
ADDRESSES = "addresses"
"""The kind of a launcher's report of the members' addresses, for workers that were started before these were known."""
ARRIVING = "arriving"
"""The kind of a launcher's report of whether another host is preparing to join before the first step."""
LAUNCHER = 0
"""The process ID under which a launcher reports to its workers."""
YIELD_SIGNAL = signal.SIGUSR2
"""Makes the workers of an open run save and leave their branch, because another one has won."""
ELASTIC_VARIABLE = "TRAININGKIT_ELASTIC"
"""The environment variable that passes an `Elastic` to the workers, as JSON."""
JOIN_VARIABLE = "TRAININGKIT_JOIN"
"""The environment variable that makes a script join a running job, at a member's IP:PORT."""

REPORT_AFTER_S = 3.0
"""The silence after which a peer is reported to the user."""
STALL_S = 0.5
"""A step that is overdue by this time is assumed to wait for a member that is late and silent."""
POLL_S = 0.25
REMINDER_S = 60.0
AGENT_S = 1.0
"""How long to wait for the state of this host's tunnel agent."""
Notify = Callable[[str, Sequence[str]], None]
"""Receives a message, and the names of the hosts that it is about."""


@dataclass(frozen=True)
class Elastic:
    """Describes a run whose members may change.

    Args:
        max_hosts: 0 means no limit.
        host_id: Equal for the workers of one launcher. Empty without TrainingKit's launcher.
        join: The addresses of running members, for a worker that joins them.
        reports: The folder in which workers leave reports for their launcher.
        memory_reports: A folder in memory that is preferred to it, because the disk may be full or busy.
        open_run: The ID of the run if it is open, and otherwise "".
        shares_folder: Whether this host uses the run folder of another host.
        awaits_members: Whether the worker joins members that are still starting. The launcher reports them later.
        is_replacement: Whether the worker replaces one that has died on its host.
    """

    min_hosts: int = 1
    max_hosts: int = 0
    min_workers: int = 1
    host_id: str = ""
    join: tuple[Address, ...] = ()
    reports: str = ""
    memory_reports: str = ""
    open_run: str = ""
    shares_folder: bool = False
    awaits_members: bool = False
    is_replacement: bool = False

    @property
    def is_joiner(self) -> bool:
        """Whether the worker joins other members instead of starting with them."""
        return bool(self.join) or self.awaits_members

    def wait_for_addresses(self) -> tuple[Address, ...]:
        """Return the addresses of the members to join. The launcher ends this worker if those never start."""
        addresses = self.join
        while not addresses:
            addresses = tuple(Address(*each) for each in self.read_report(LAUNCHER, ADDRESSES) or ())
            if not addresses:
                time.sleep(POLL_S)
        return addresses

    @staticmethod
    def from_environment() -> Elastic | None:
        """Read the settings that the launcher has put in this worker's environment, or return None."""
        text = os.environ.get(ELASTIC_VARIABLE)
        return None if text is None else TypeAdapter(Elastic).validate_json(text)

    def environment(self) -> dict[str, str]:
        """Serialize these settings to the environment variable that `from_environment` reads."""
        return {ELASTIC_VARIABLE: json.dumps(asdict(self))}

    def shortage(self, members: Sequence[Member]) -> str | None:
        """Say why these members are too few to train, or return None."""
        hosts = len({member.host_id for member in members})
        for count, minimum, unit in ((hosts, self.min_hosts, "hosts"), (len(members), self.min_workers, "workers")):
            if count < minimum:
                return f"{count} of at least {minimum} {unit}"
        return None

    def has_room(self, members: Sequence[Member], joiner: Member) -> bool:
        """Return whether `joiner` may be added to `members`."""
        return not self.max_hosts or len({member.host_id for member in (*members, joiner)}) <= self.max_hosts

    def report(self, kind: str, value: Any, *, is_launcher: bool = False) -> bool:
        """Replace the last report of this `kind` with a JSON value, and return whether it could be written.

        Args:
            is_launcher: Whether a launcher reports to its workers. By default, a worker reports to its launcher.
        """
        pid = LAUNCHER if is_launcher else os.getpid()
        for folder in self.report_folders:
            with contextlib.suppress(OSError):
                path = folder / f"{pid}.{kind}"
                try:
                    write_atomic(path, json.dumps(value))
                    return True
                except OSError:
                    path.unlink()  # it would hide the report in the next folder
        return False

    def read_report(self, pid: int, kind: str) -> Any:
        """Return a worker's or the launcher's latest report of this kind, or None."""
        for folder in self.report_folders:
            with contextlib.suppress(OSError, ValueError):
                return json.loads((folder / f"{pid}.{kind}").read_bytes())
        return None

    @property
    def report_folders(self) -> list[Path]:
        """The folders for reports, in the order in which they are tried."""
        return [Path(each) for each in (self.memory_reports, self.reports) if each]


class Dropped(PeerLost):
    """Raised when the other workers have continued the run without this one."""


@functools.cache
def own_store(ip: str) -> TCPStore:
    """Return the store that this process serves on `ip`. It is never closed, because peers may still be using it."""
    return serve_store(ip)


class Membership:
    """Watches the other workers, and agrees with them on new members. Call `begin` or `introduce` first.

    Args:
        ip: The address at which the other hosts reach this one.
        elastic: None for a run of fixed size, in which silent peers are only reported.
        grace_s: Seconds without a heartbeat after which a peer is dropped.
        open_grace_s: Replaces `grace_s` while any side of a partition may continue.
        device: The device whose NCCL collectives are aborted when a member is lost.
        timeout_s: The timeout of a collective.
        port: The preferred port for heartbeats. If it is in use, a free one is taken.

    Attributes:
        notify: Called from any thread.
        on_download: Called from a background thread with the status of a worker that asks this one for its state.
        on_replica_lost: Called from a background thread when this worker's split replica loses a worker.
        interruption: The state of the current roster's collectives.
        lost_siblings: The workers that this one's split replica has lost. It cannot train again then.
        blocked_since: During `agree` in a tunnel, since when this worker has had the hub but no right to continue.
    """

    def __init__(
        self,
        ip: str,
        elastic: Elastic | None,
        *,
        grace_s: float,
        notify: Notify,
        device: torch.device,
        port: int = 0,
        open_grace_s: float | None = None,
        timeout_s: float = math.inf,
    ) -> None:
        self.elastic = elastic
        self.notify = notify
        self.on_download: Callable[[Status], None] | None = None
        self.on_replica_lost: Callable[[], None] = lambda: None
        self.interruption = Interruption(device, timeout_s)
        self.lost_siblings: list[Member] = []
        self.blocked_since: float | None = None
        self._ip = ip
        self._port = port
        self._grace_s = grace_s
        self._policy = Policy.ANY_SIDE if elastic is not None and elastic.open_run else Policy.MAJORITY
        self._grace_by_policy = {Policy.MAJORITY: grace_s, Policy.ANY_SIDE: open_grace_s or grace_s}
        self._device = device
        self._timeout_s = timeout_s
        self._silent_ids: set[str] = set()
        self._late_ids: Collection[str] = ()
        self._step_due_s = 0.0
        self._downloads: set[tuple[str, int]] = set()
        self._admission = ArrivalWindow()
        self._holds_admission = False
        self._agent = agent_for(ip)
        self._times_reported_ended = 0
        self._times_at_last_check = 0
        use_tunnel()
        self._heartbeats = self._start_heartbeats()

    @property
    def member(self) -> Member:
        """This worker."""
        return self._heartbeats.status.member

    @property
    def interrupted(self) -> bool:
        """Whether the collectives of the current roster have been interrupted."""
        return self.interruption.has_begun

    @property
    def roster(self) -> Roster:
        """The member list that this worker has most recently adopted."""
        return self._heartbeats.status.rosters[-1]

    @property
    def policy(self) -> Policy:
        """The policy for which of the current members keep training after a network partition."""
        return self._policy.among(self._heartbeats.status.candidates)

    @property
    def branch(self) -> str:
        """The ID of the current branch of training history (`Roster.branch`) in an open run, and otherwise ""."""
        return self.roster.branch if self._policy == Policy.ANY_SIDE and self.has_roster else ""

    def begin(self, members: Sequence[Member], *, replica_ranks: int = 1) -> None:
        """Register this worker as one of the initial `members` of a run, whose replicas have consecutive ranks."""
        with self._heartbeats.changed:
            first = Roster(1, tuple(members))
            self._heartbeats.watch(*members)
            if replica_ranks > 1:
                start = members.index(self.member) // replica_ranks * replica_ranks
                self._enter_replica(members[start : start + replica_ranks])
            status = replace(self._heartbeats.status, phase=Phase.TRAINING, generation=1, pending=(first,))
            self._heartbeats.publish(status)
            self._reset_times_reported_ended()
            self.confirm()

    def introduce(self, addresses: Iterable[Address]) -> None:
        """Contact a running job through the first of `addresses` that answers. Raise ClusterError if none does."""
        problems = []
        for address in addresses:
            try:
                self._heartbeats.introduce(address)
                return
            except (OSError, ValueError) as error:
                reason = (error.strerror or str(error)) if isinstance(error, OSError) else "not a worker"
                problems.append(f"{self._agent.real_address(address.host) if self._agent else address} ({reason})")
        links = "this host is still connected to it" if self._agent else "all TCP ports are open between the hosts"
        raise ClusterError(
            "No worker of the run answers.",
            found=", ".join(problems[:8]),
            next_step=f"Check that the run is still training, and that {links}.",
        )

    def announce(self, find_addresses: Callable[[], Iterable[Address]]) -> None:
        """Tell a running job in the background that this worker is loading. `introduce` reports any problem later."""
        with self._heartbeats.changed:
            self._heartbeats.publish(replace(self._heartbeats.status, phase=Phase.LOADING))
        in_background(lambda: self.introduce(find_addresses()), name="announce")

    def wait_for_replica(self, seat: tuple[int, int], should_stop: Callable[[], bool]) -> tuple[Member, ...]:
        """Wait until enough workers want to join to form a split replica with this one, and return all of them.

        Args:
            seat: See `Status`.

        Raises:
            ClusterError: If the run ends first, or `should_stop` returns True.
        """
        heartbeats = self._heartbeats
        explain_at_s = time.monotonic() + REMINDER_S / 2
        with heartbeats.changed:
            heartbeats.publish(replace(heartbeats.status, seat=seat))
            while True:
                formed = (replica for peer in heartbeats.heard().values() for replica in peer.new_replicas)
                if replica := next((each for each in formed if self.member in each), None):
                    heartbeats.watch(*replica, are_newcomers=True)
                    self._enter_replica(replica)
                    return replica
                self.running_members()
                if should_stop():
                    raise ClusterError(
                        "Too few workers have come to form a replica with this one.",
                        field="membership.wait_s",
                        next_step="Join with as many workers as one replica has ranks, on one host or on several.",
                    )
                if time.monotonic() > explain_at_s:
                    explain_at_s += REMINDER_S
                    self.notify("Waiting for further workers to join, which will share one replica with this one.", ())
                heartbeats.changed.wait(POLL_S)

    def publish_stages(self, blocks: Sequence[int]) -> None:
        """Tell joining workers how many blocks each pipeline stage has."""
        with self._heartbeats.changed:
            self._heartbeats.publish(replace(self._heartbeats.status, blocks=tuple(blocks)))

    def wait_for_stages(self) -> tuple[int, ...]:
        """Return what a member has passed to `publish_stages`. Raise ClusterError if the run ends first."""
        with self._heartbeats.changed:
            while not (blocks := next((each.blocks for each in self._heartbeats.heard().values() if each.blocks), ())):
                self.running_members()
                self._heartbeats.changed.wait(POLL_S)
            return blocks

    def position_of(self, member: Member) -> int:
        """Return the position of this worker or of a running member in its replica."""
        status = self._heartbeats.status if member == self.member else self._heartbeats.peers[member.id].status
        assert status is not None
        return status.replica.index(member.id) if status.replica else 0

    def whole_replicas_of(self, members: Iterable[Member]) -> list[Member]:
        """Return these members and those that share a replica with them, in rank order."""
        with self._heartbeats.changed:
            statuses = [self._heartbeats.status, *self._heartbeats.heard().values()]
            ids = with_siblings({member.id for member in members}, statuses)
        return [member for member in self.roster.members if member.id in ids]

    def raise_if_replica_lost(self) -> None:
        """Raise PeerLost if this worker's split replica has lost a worker."""
        if self.lost_siblings:
            hosts = " and ".join(host_names(self.lost_siblings))
            raise PeerLost(
                f"This worker's replica has lost a part of the model on {hosts}.",
                next_step="If other replicas are still training, start all workers of this one again, to join them. "
                "Otherwise continue with `trainingkit resume`.",
            )

    def wait_for_other_joiners(self) -> None:
        """Announce that this worker has finished loading, and wait briefly for other joiners that have not."""
        heartbeats = self._heartbeats
        window = ArrivalWindow()

        def list_loading() -> list[str]:
            return [key for key, each in heartbeats.heard().items() if each.phase == Phase.LOADING]

        with heartbeats.changed:
            heartbeats.publish(replace(heartbeats.status, phase=Phase.STARTING))
            while window.should_wait(list_loading(), time.monotonic()):
                heartbeats.changed.wait(POLL_S)

    def start_over(self) -> None:
        """Reset this worker to a non-member with a new ID, after the other workers have dropped it."""
        known = [peer.member for peer in self._heartbeats.peers.values() if not peer.exited]
        if self._policy == Policy.ANY_SIDE:  # other peers may be on other branches
            known = [member for member in known if member in self._heartbeats.status.candidates]
        self._heartbeats.stop()
        self._silent_ids.clear()
        self._heartbeats = self._start_heartbeats()
        self._heartbeats.watch(*known)

    def confirm(self) -> None:
        """Mark the current member list as adopted by all members. A first successful all-gather proves this."""
        with self._heartbeats.changed:
            self._heartbeats.publish(replace(self._heartbeats.status, confirmed=self.roster, pending=()))
        self._times_reported_ended = self._times_at_last_check  # a report since the adoption still counts
        if self.elastic is not None:
            members = [asdict(each) for each in self.roster.members]
            self.elastic.report("members", [self.roster.generation, members, self.roster.ids.index(self.member.id)])

    @property
    def has_roster(self) -> bool:
        """Whether this worker has adopted a member list since its start or the last `start_over`."""
        return bool(self._heartbeats.status.rosters)

    def abandon(self) -> None:
        """Make the current process groups' collectives fail on this worker. Its peers notice and do the same."""
        with self._heartbeats.changed:
            self.interruption.interrupt_other_replicas()
            if self._heartbeats.status.replica:
                self.interruption.interrupt_own_replica(cuts_sockets=True)
        self.interruption.wait(self._grace_s)

    def expect_step(self, late: Sequence[Member], *, within_s: float) -> None:
        """Name the members without which the steps go ahead, and say when the next step should end.

        An evaluation or a snapshot still needs them. If one is silent then, it is dropped before its grace period ends.
        """
        self._step_due_s = time.monotonic() + within_s + STALL_S
        self._late_ids = {member.id for member in late}

    def has_exited(self, member: Member) -> bool:
        """Return whether a worker's process is known to have ended."""
        peer = self._heartbeats.peers.get(member.id)
        return peer is None or peer.exited

    def wait_for_interruption(self, timeout_s: float) -> bool:
        """Return whether the collectives have been interrupted, waiting up to `timeout_s` for it."""
        with self._heartbeats.changed:
            return self._heartbeats.changed.wait_for(lambda: self.interrupted, timeout_s)

    def has_joiner(self) -> bool:
        """Return whether a new worker is ready to join the run and could be admitted, with no other close behind."""
        assert self.elastic is not None
        with self._heartbeats.changed:
            heard = self._heartbeats.heard()
            members = [self._heartbeats.status, *(heard[key] for key in self.roster.ids if key in heard)]
            return not self._holds_admission and bool(joiners(members, heard, self.elastic.has_room))

    def running_members(self) -> list[Member]:
        """Wait for heartbeats from a running job, and return the members that send them. For joining workers.

        Raises:
            ClusterError: If all known members have exited or are silent.
        """
        with self._heartbeats.changed:
            while True:
                heard = self._heartbeats.heard()
                rosters = [status.confirmed for status in heard.values() if status.confirmed]
                newest = max(rosters, key=lambda roster: roster.generation, default=Roster(0, ()))
                unheard = (peer for peer in self._heartbeats.peers.values() if not (peer.status or peer.is_newcomer))
                if all(map(self._heartbeats.is_lost, unheard)):
                    break
                self._heartbeats.changed.wait(POLL_S)
        members = [member for member in newest.members if member.id in heard]
        if not members:
            raise ClusterError(
                "The run has ended, or none of its workers can be reached.",
                next_step="Check the other hosts. To continue a run that has stopped, use `trainingkit resume`.",
            )
        return members

    def request_download(self, donors: Sequence[Member]) -> int:
        """Request the training state from `donors`, and return the request's sequence number."""
        with self._heartbeats.changed:
            status = self._heartbeats.status
            ids = tuple(each.id for each in donors)
            phase = Phase.LOADING if status.phase == Phase.LOADING else Phase.STARTING
            self._heartbeats.publish(replace(status, phase=phase, donors=ids, request=status.request + 1))
            return status.request + 1

    def stand_by(self, spare: Spare | None) -> None:
        """Tell the members that this worker waits as a spare or, with None, that it is joining again."""
        with self._heartbeats.changed:
            phase = Phase.STARTING if spare is None else Phase.SPARE
            self._heartbeats.publish(replace(self._heartbeats.status, phase=phase, spare=spare, donors=()))

    def list_outsiders(self) -> tuple[dict[Member, Spare], int]:
        """Return the spares, and the number of other workers that want to join."""
        with self._heartbeats.changed:
            ids = set(self.roster.ids)
            outsiders = [each for key, each in self._heartbeats.heard().items() if not each.rosters and key not in ids]
        spares = {each.member: each.spare for each in outsiders if each.spare}
        return spares, len(outsiders) - len(spares)

    def recall(self, spares: Sequence[Member]) -> None:
        """Ask these spares, and no others, to join the run."""
        with self._heartbeats.changed:
            self._heartbeats.publish(replace(self._heartbeats.status, recalls=tuple(each.id for each in spares)))

    def is_recalled(self) -> bool:
        """Return whether a member asks this spare to join the run."""
        with self._heartbeats.changed:
            return any(self.member.id in each.recalls for each in self._heartbeats.heard().values())

    def ask_for_admission(self) -> None:
        """Tell the members that this worker is ready to join. It must call `agree` once it `is_proposed`."""
        with self._heartbeats.changed:
            self._heartbeats.publish(replace(self._heartbeats.status, phase=Phase.READY))

    def is_proposed(self) -> bool:
        """Return whether a peer's newest pending member list includes this worker."""
        with self._heartbeats.changed:
            rosters = [roster for peer in self._heartbeats.heard().values() for roster in peer.pending[-1:]]
            return any(self.member in roster.members for roster in rosters)

    def is_lost(self, member: Member) -> bool:
        """Return whether a worker has exited or exceeded the grace period."""
        peer = self._heartbeats.peers.get(member.id)
        return peer is None or self._heartbeats.is_lost(peer)

    def all_gather(self, roster: Roster, text: str, *, timeout_s: float) -> list[str]:
        """Return each member's `text`, which is sent with its status and needs no group. All members must call this.

        Args:
            roster: The result of `agree`.

        Raises:
            PeerLost: If a member is lost, or has given up that roster.
        """
        heartbeats = self._heartbeats

        def greetings_of(member: Member) -> Sequence[str]:
            peer = heartbeats.peers.get(member.id)
            status = heartbeats.status if member == heartbeats.status.member else peer and peer.status
            return status.greetings if status and status.rosters[-1:] == (roster,) else ()

        def is_complete() -> bool:
            return all(len(greetings_of(member)) > len(own) for member in roster.members)

        with heartbeats.changed:
            own = heartbeats.status.greetings
            if heartbeats.status.rosters[-1:] == (roster,):
                heartbeats.publish(replace(heartbeats.status, greetings=(*own, text)))
                heartbeats.changed.wait_for(lambda: self.interrupted or is_complete(), timeout_s)
            if not is_complete():
                raise _not_connected_error()
            return [greetings_of(member)[len(own)] for member in roster.members]

    def wait_for(self, futures: Collection[Future[Any]]) -> None:
        """Wait until all futures are done. Raise PeerLost at once if the collectives are interrupted."""
        changed = self._heartbeats.changed

        def wake(_done: Future[Any]) -> None:
            with changed:
                changed.notify_all()

        for future in futures:
            future.add_done_callback(wake)
        with changed:
            changed.wait_for(lambda: self.interrupted or all(future.done() for future in futures))
            if self.interrupted:
                raise _not_connected_error()

    def agree(self, phase: Phase, *, patience_s: float, check: Callable[[float], None]) -> Roster:
        """Wait until the workers agree on a roster that includes this worker, and return the roster.

        Args:
            phase: The phase that this worker announces while it waits: `REGROUPING`, `PAUSING` or `READY`.
            patience_s: How long to wait for a live member to stop training and join the agreement.
            check: Called regularly with the seconds waited so far. It may raise an error to give up.

        Raises:
            Dropped: If the others have continued without this worker.
            PeerLost: If its split replica has lost a worker.
        """
        assert self.elastic is not None
        heartbeats = self._heartbeats
        began_s = time.monotonic()
        explain_after_s = REPORT_AFTER_S
        with heartbeats.changed:
            heartbeats.publish(replace(heartbeats.status, phase=phase))
            self.blocked_since = None
            while True:
                self.raise_if_replica_lost()
                waited_s = time.monotonic() - began_s
                heard = self._reachable_peers()
                known = {key: peer.status for key, peer in heartbeats.peers.items() if peer.status}
                if self._policy == Policy.ANY_SIDE:  # a side that cannot be reached cannot be joined either
                    known = heard if self.policy == Policy.ANY_SIDE else on_same_side(heartbeats.status, known)
                if was_dropped(heartbeats.status, known.values()):
                    raise Dropped("The other workers have continued without this one.")
                if waited_s > patience_s:
                    heard = {key: each for key, each in heard.items() if not self._delays_agreement(each)}
                exited = {key for key, peer in heartbeats.peers.items() if peer.exited and peer.doubted_at is None}
                hub = self._consult_hub(heard, exited)
                if hub.is_dropped:
                    raise Dropped("The other workers were told that this host had ended.")
                if not hub.may_continue:  # without this worker's vote, no leader proposes a roster that includes it
                    heartbeats.publish(replace(heartbeats.status, leader=""))
                elif not self._awaits_first_status():
                    status = next_status(heartbeats.status, heard, hub.exited, self.elastic.has_room, self._policy)
                    heartbeats.publish(status)
                if heartbeats.status.phase == Phase.TRAINING:  # `next_status` has adopted a roster.
                    GROUP_SOCKETS.cut()
                    GROUP_SOCKETS.reset()
                    self.interruption = Interruption(self._device, self._timeout_s)
                    self._late_ids = ()
                    return self.roster
                if self._is_blocked(heard, hub):
                    self.blocked_since = self.blocked_since or time.monotonic()
                else:
                    self.blocked_since = None
                if waited_s > explain_after_s:
                    explain_after_s = waited_s + REMINDER_S
                    self._explain_wait(heard, exited, hub)
                if phase == Phase.READY:
                    self.running_members()  # This raises if no member is left to admit this worker.
                check(waited_s)
                heartbeats.changed.wait(POLL_S)

    def close(self) -> None:
        """Leave the run. Safe to call twice."""
        self._heartbeats.stop()
        GROUP_SOCKETS.reset(enabled=False)

    def _enter_replica(self, members: Sequence[Member]) -> None:
        ids = tuple(member.id for member in members)
        self._heartbeats.publish(replace(self._heartbeats.status, replica=ids, seat=None))
        if self.elastic is not None:
            self.elastic.report(REPLICA, ids)

    def _start_heartbeats(self) -> Heartbeats:
        self._reset_times_reported_ended()
        listener = listen(Address(self._ip, self._port), or_free_port=True)
        member = Member(
            id=uuid.uuid4().hex[:12],
            host=socket.gethostname(),
            host_id=(self.elastic and self.elastic.host_id) or host_key(),
            ip=self._ip,
            port=bound_address(listener).port,
            store_port=own_store(self._ip).port if self.elastic else 0,
            shares_folder=self.elastic is not None and self.elastic.shares_folder,
        )
        status = Status(member, Phase.STARTING)
        self._heartbeats = Heartbeats(
            listener,
            status,
            grace_s=self._grace_s,  # it also sets the timeouts of connections, which must outlast a full queue
            on_change=self._on_change,
            is_congested=self._is_congested,
            find_direct=self._find_direct_hosts if self._agent else None,
        )
        self._heartbeats.grace_s = self._grace_by_policy[self._policy]
        self._heartbeats.start()
        return self._heartbeats

    def _agent_state(self) -> AgentState | None:
        with contextlib.suppress(OSError):
            return self._agent and self._agent.state(timeout_s=AGENT_S)
        return None

    def _find_direct_hosts(self) -> set[str]:
        """Return the addresses that this host reaches without using the hub's link. Raises OSError like the agent."""
        assert self._agent is not None
        state = self._agent.state(timeout_s=AGENT_S)
        return set() if state.hub_ip == self._ip else set(state.direct) - {state.hub_ip}

    def _is_congested(self, peer: Member) -> bool:
        state = self._agent_state() if self.policy == Policy.ANY_SIDE and peer.ip != self._ip else None
        return state is not None and (peer.ip in state.busy or state.next_hop(peer.ip) in state.busy)

    def _reachable_peers(self) -> dict[str, Status]:
        """Return the peers eligible for the next member list. `ANY_SIDE` omits those behind a hub that is down."""
        heard = self._heartbeats.heard()
        if self._policy == Policy.MAJORITY:
            return heard
        state = self._agent_state() if self.policy == Policy.ANY_SIDE else None
        if state and state.is_hub_down:
            reachable = {self._ip, *state.direct} - {state.hub_ip}
            heard = {key: each for key, each in heard.items() if each.member.ip in reachable}
        return on_same_side(self._heartbeats.status, heard)

    def _reset_times_reported_ended(self) -> None:
        """Ignore the hub's earlier reports of this host's death, which do not apply to a new worker."""
        if state := self._agent_state():
            self._times_reported_ended = state.times_reported_ended
            self._times_at_last_check = state.times_reported_ended

    def _consult_hub(self, heard: dict[str, Status], exited: Collection[str]) -> HubVerdict:
        if self._agent is None:
            return HubVerdict(exited)
        if state := self._agent_state():
            self._times_at_last_check = state.times_reported_ended
        if self.policy == Policy.ANY_SIDE:
            return HubVerdict(exited)
        return consult_hub(self._heartbeats.status, heard, exited, state, self._times_reported_ended)

    def _is_blocked(self, heard: dict[str, Status], hub: HubVerdict) -> bool:
        if self.policy == Policy.ANY_SIDE:
            return False
        if self._agent is None or hub.is_hub_lost or not hub.may_continue or self._awaits_first_status():
            return hub.is_superseded
        present = {self.member.id, *heard}
        return not all(has_quorum(present, roster, hub.exited) for roster in self._heartbeats.status.rosters)

    def _awaits_first_status(self) -> bool:
        """Return whether some member has not sent a status yet, but is still within its grace period."""
        return bool(self._heartbeats.awaited_members(self._heartbeats.status))

    def _delays_agreement(self, peer: Status) -> bool:
        own = self._heartbeats.status
        is_still_training = peer.phase == Phase.TRAINING and peer.generation <= own.generation
        return is_still_training or predates_membership(peer, own)

    def _on_change(self) -> None:
        """React to a tick or to a change of a peer. The heartbeats' thread calls this with `changed` held."""
        status = self._heartbeats.status
        peers = self._heartbeats.peers
        self.interruption.exit_if_abort_hangs()
        if self.elastic is not None and not self.lost_siblings:
            self._watch_siblings([peers[key] for key in status.replica if key in peers])
        if not status.rosters:
            return
        members = [peers[key] for key in self.roster.ids if key in peers]
        self._heartbeats.grace_s = self._grace_by_policy[self.policy]
        self._report_silent_peers(members)
        # This applies in every phase, because a peer that gives up first makes this worker regroup.
        self._give_up_on_late_peers(members)
        if self.elastic is None or status.phase != Phase.TRAINING:
            return
        if any(self._blocks_collectives(peer) for peer in members):
            self.interruption.interrupt_other_replicas()
        if stall := self.interruption.find_stall(is_split=bool(status.replica)):
            self.notify(f"NCCL is interrupted, because {stall}. The workers reconnect.", ())
            self.interruption.interrupt_other_replicas()
            if status.replica:
                self.interruption.interrupt_own_replica(cuts_sockets=False)
        siblings = [peer.status for peer in members if peer.status and peer.member.id in status.replica]
        if any(has_abandoned(sibling, self.roster) for sibling in siblings):
            self.interruption.interrupt_own_replica(cuts_sockets=False)
        if self.roster.members[0] == status.member:
            self._track_newcomers(self.elastic.has_room)
        if self.on_download is None:
            return
        for peer in self._heartbeats.heard().values():
            download = (peer.member.id, peer.request)
            if status.member.id in peer.donors and download not in self._downloads:
                self._downloads.add(download)
                self.on_download(peer)

    def _track_newcomers(self, has_room: HasRoom) -> None:
        """List the workers that want to join in this one's status, and hold the admission while some download."""
        status = self._heartbeats.status
        heard = self._heartbeats.heard()
        ids = self.roster.ids
        newcomers = [each for key, each in heard.items() if not (each.rosters or each.spare) and key not in ids]
        formed = form_replicas(status.new_replicas, newcomers, len(status.replica)) if status.replica else ()
        listed = tuple(each.member for each in newcomers)
        self._heartbeats.publish(replace(status, newcomers=listed, new_replicas=formed))
        members = [status, *(heard[key] for key in ids if key in heard)]
        ready = [each.member for each in joiners(members, heard, has_room)]
        behind = [each.member for each in newcomers if each.phase != Phase.LOADING and each.member not in ready]
        expected = [each.id for each in behind if ready and has_room([*self.roster.members, *ready], each)]
        self._holds_admission = self._admission.should_wait(expected, time.monotonic())

    def _watch_siblings(self, siblings: Sequence[Peer]) -> None:
        """End all collectives if a worker of this one's split replica is lost."""
        self.lost_siblings = [peer.member for peer in siblings if self._heartbeats.is_lost(peer)]
        if self.lost_siblings:
            self.on_replica_lost()
            self.interruption.interrupt_own_replica(cuts_sockets=True)

    def _give_up_on_late_peers(self, members: Sequence[Peer]) -> None:
        if not self._late_ids or time.monotonic() < self._step_due_s:
            return
        for peer in members:
            if peer.member.id in self._late_ids and peer.silent_s > LATE_S:
                peer.silent_s = max(peer.silent_s, self._heartbeats.grace_s + LATE_S)

    def _blocks_collectives(self, peer: Peer) -> bool:
        # In a tunnel, the collectives' connections end with that of the heartbeats, as when the hub is killed. Gloo
        # does not notice that in the middle of a message, and no agent may be left to report the peer's exit.
        if self._agent is not None and peer.member.id in self._heartbeats.disconnected:
            return True
        return self._heartbeats.is_lost(peer) or (peer.status is not None and has_abandoned(peer.status, self.roster))

    def _report_silent_peers(self, members: Sequence[Peer]) -> None:
        silent = [peer for peer in members if not peer.exited and peer.silent_s >= REPORT_AFTER_S]
        returned = [peer for peer in members if peer.member.id in self._silent_ids and peer.silent_s < REPORT_AFTER_S]
        if any(peer.member.id not in self._silent_ids for peer in silent):
            self._silent_ids |= {peer.member.id for peer in silent}
            key = "membership.open_grace_s" if self.policy == Policy.ANY_SIDE else "membership.grace_s"
            goes_ahead = all(peer.member.id in self._late_ids for peer in silent)
            action = "Continuing without" if goes_ahead else "Waiting for"
            template = f"{action} {{}}: no heartbeat for {REPORT_AFTER_S:g} s."
            if self.elastic:
                template += f" It is dropped after {format_seconds(self._heartbeats.grace_s)} ({key})."
            self._notify_about(template, silent)
        if returned:
            self._silent_ids -= {peer.member.id for peer in returned}
            self._notify_about("The heartbeats of {} are back.", returned)

    def _explain_wait(self, heard: dict[str, Status], exited: set[str], hub: HubVerdict) -> None:
        status = self._heartbeats.status
        peers = self._heartbeats.peers
        others = [peers[member.id] for member in status.candidates if member.id in peers and member.id not in exited]
        answering = [peer for peer in others if peer.member.id in heard and peer.silent_s < LATE_S]
        busy = [peer for peer in answering if not heard[peer.member.id].is_stopped]
        lost = [peer for peer in others if self._heartbeats.is_lost(peer)]
        if hub.is_superseded:
            self.notify("Training is paused: the run was started again without this host.", ())
        elif hub.is_hub_lost:
            self.notify(
                "Training is paused: the inviting host or the relay does not answer. Training continues by itself if "
                "that command is started again with the same invitation and port. Otherwise stop this command, and use "
                "`trainingkit resume RUN --hosts N --invite` on a host that the others can reach.",
                (),
            )
        elif status.phase == Phase.READY:
            self.notify("Waiting to be admitted between two steps of the other hosts.", ())
        elif busy:
            self._notify_about("Waiting for {} to finish computing.", busy)
        elif self.policy == Policy.MAJORITY and lost:
            advice = "If those hosts are down for good, stop this command and use `trainingkit resume`."
            if self._agent is not None and self._policy == Policy.MAJORITY:
                advice = (
                    "If those hosts are down, run `trainingkit resume RUN --hosts N --invite` on one when it is back, "
                    "and this host joins it. To continue without them, stop this command and run that here."
                )
            problem = "Training is paused: without {}, this side has no majority, and the other side may be training."
            self._notify_about(f"{problem} {advice}", lost)

    def _notify_about(self, template: str, peers: Sequence[Peer]) -> None:
        members = [peer.member for peer in peers]
        self.notify(template.format(describe_members(members, self.roster)), host_names(members))


def _not_connected_error() -> PeerLost:
    return PeerLost(
        "A worker was lost while the new members were connecting.",
        next_step="If the run does not continue by itself, use `trainingkit resume`.",
    )


def host_names(members: Iterable[Member]) -> list[str]:
    """Return the members' host names, without duplicates."""
    return list({member.host_id: printable(member.host) for member in members}.values())


def describe_members(members: Sequence[Member], roster: Roster) -> str:
    """Name members by host, with their ranks in `roster`, as in "h1 (ranks 2, 3) and h2 (rank 4)"."""
    parts = []
    for host_id, name in {member.host_id: printable(member.host) for member in members}.items():
        ranks = [str(rank) for rank, each in enumerate(roster.members) if each in members and each.host_id == host_id]
        noun = "ranks" if len(ranks) > 1 else "rank"
        parts.append(f"{name} ({noun} {', '.join(ranks)})" if ranks else name)
    return " and ".join(parts)
