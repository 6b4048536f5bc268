"""Decide whether a worker may keep training, based on its connection to the tunnel's hub.

The hub reports a host as ended when its connection closes, and the others then continue without waiting for a majority.
That host may in fact be alive behind a proxy that has failed. Two rules keep it from continuing as a second run:

    A worker forms no roster that could leave out another host until it has been in steady contact with the hub.
    A worker whose host was reported as ended gives up its membership, and joins again.

The first rule also stops all hosts when the hub itself is lost, and lets them continue together when it returns. If
another launch has started training by then, the workers of the earlier one do not continue.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from trainingkit.cluster.membership.roster import Status
from trainingkit.cluster.tunnel.local import AgentState

SETTLE_S = 5.0
"""The time that the other hosts get to reconnect after the hub has returned."""


class HubVerdict(NamedTuple):
    """Says whether a worker that waits for a new member list may continue, given its contact with the hub.

    Args:
        exited: The workers that do not count toward a quorum.
        may_continue: Whether it may propose or adopt a roster.
        is_dropped: Whether it must give up its membership.
        is_hub_lost: Whether it is waiting for the hub to return.
        is_superseded: Whether the hub lets another launch train.
    """

    exited: Collection[str]
    may_continue: bool = True
    is_dropped: bool = False
    is_hub_lost: bool = False
    is_superseded: bool = False


def consult_hub(
    own: Status,
    heard: Mapping[str, Status],
    exited: Collection[str],
    state: AgentState | None,
    times_reported_ended: int,
) -> HubVerdict:
    """Decide from the hub's state whether this worker may continue, by the rules in the module docstring.

    Args:
        heard: The latest status of each worker that sends heartbeats, by ID.
        exited: The IDs of the workers that are known to have ended.
        state: None if this host's agent does not answer.
        times_reported_ended: The agent's count when this worker last confirmed a roster.
    """
    remote = [member for member in own.candidates if member.ip != own.member.ip]
    missing = [member for member in remote if member.id not in heard and member.id not in exited]
    if state is None or state.is_superseded:
        is_superseded = state is not None
        return HubVerdict(exited, may_continue=not (is_superseded or remote), is_superseded=is_superseded)
    if remote and state.times_reported_ended != times_reported_ended:
        return HubVerdict(exited, may_continue=False, is_dropped=True)
    is_settling = state.steady_s < SETTLE_S
    could_omit_member = missing or (remote and not _is_fully_connected(own, heard))
    if is_settling and could_omit_member:
        return HubVerdict(exited, may_continue=False, is_hub_lost=not state.steady_s)
    relayed = [member for member in remote if member.ip == state.hub_ip or member.ip not in state.direct]
    if is_settling and any(member.id in heard for member in relayed):
        # Heartbeats return pair by pair, so an early roster would leave out a host, perhaps the most advanced one.
        # They can also return before the agent has registered again, which cancels the connections being opened.
        return HubVerdict(exited, may_continue=False, is_hub_lost=not state.steady_s)
    if missing and all(member.ip in state.ended_hubs for member in missing):
        # These ended when their silence began, so they cannot have voted on another side since.
        return HubVerdict({*exited, *(member.id for member in missing)})
    return HubVerdict(exited, is_hub_lost=bool(remote) and not state.steady_s)


def _is_fully_connected(own: Status, heard: Mapping[str, Status]) -> bool:
    """Return whether none of the members that this worker can reach has lost another one's heartbeats."""
    peers = [heard[member.id] for member in own.candidates if member.id in heard and member.id != own.member.id]
    ids = {own.member.id, *(peer.member.id for peer in peers)}
    return all(ids <= {peer.member.id, *peer.hears} for peer in peers)
