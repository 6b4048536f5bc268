"""Which side may continue when a tunnel's hub is lost, returns, or has reported a living host as ended."""

from __future__ import annotations

import itertools
from dataclasses import replace

from trainingkit.cluster.membership.hub_contact import SETTLE_S, consult_hub
from trainingkit.cluster.membership.roster import Member, Phase, Roster, Status, has_quorum
from trainingkit.cluster.tunnel.local import AgentState

A, B, C = (Member(name, name, name, f"127.64.0.{number}", 1, 2) for number, name in enumerate("abc", start=1))
STEADY = AgentState("127.64.0.9", 1, SETTLE_S, 0, [], [], [])
LOST = replace(STEADY, steady_s=0.0)


def may_continue(members: list[Member], side: list[Member], state: AgentState | None, exited: str = "") -> bool:
    """Return whether the members on one `side` of a partition may keep training, given the tunnel's `state`."""
    roster = Roster(1, tuple(members))
    present = {each.id for each in side}
    own, *peers = (Status(each, Phase.REGROUPING, 1, roster, hears=frozenset(present - {each.id})) for each in side)
    verdict = consult_hub(own, {peer.member.id: peer for peer in peers}, set(exited), state, 0)
    return verdict.may_continue and has_quorum(present, roster, verdict.exited)


def test_dropping_a_host_requires_a_stable_tunnel_hub_connection() -> None:
    for size, state in itertools.product((1, 2), (LOST, None, replace(STEADY, steady_s=SETTLE_S / 2))):
        assert not any(may_continue([A, B, C], list(side), state) for side in itertools.combinations([A, B, C], size))
    assert may_continue([A, B, C], [A, B], STEADY) and not may_continue([A, B, C], [C], STEADY)


def test_regroup_waits_until_hub_link_is_stable() -> None:
    own, peer = (Status(each, Phase.REGROUPING, 1, Roster(1, (A, B))) for each in (A, B))
    assert not consult_hub(own, {"b": peer}, (), replace(STEADY, steady_s=0.1), 0).may_continue
    assert consult_hub(own, {"b": peer}, (), STEADY, 0).may_continue


def test_directly_connected_hosts_continue_without_the_tunnel_hub() -> None:
    assert may_continue([A, B, C], [A, B, C], replace(LOST, direct=[A.ip, B.ip, C.ip]))
    assert not may_continue([A, B, C], [A, B, C], LOST), "new connections through the hub would fail"
    assert not may_continue([A, B, C], [A, B, C], replace(STEADY, steady_s=SETTLE_S / 2)), "B may not hear C yet"
    assert may_continue([A, B], [B], LOST, exited="a")
    assert may_continue([A, replace(B, ip=A.ip)], [A], LOST)


def test_host_wrongly_reported_as_dead_stops_training() -> None:
    assert may_continue([A, B], [B], STEADY, exited="a")
    reported = replace(STEADY, times_reported_ended=1)
    assert not may_continue([A, B], [A], LOST) and not may_continue([A, B], [A], reported)
    assert consult_hub(Status(A, Phase.REGROUPING, 1, Roster(1, (A, B))), {}, (), reported, 0).is_dropped


def test_majority_stops_training_when_a_newer_launch_exists() -> None:
    assert may_continue([A, B, C], [B, C], replace(STEADY, launch="old", own_launch="old"))
    assert not may_continue([A, B, C], [B, C], replace(STEADY, launch="new", own_launch="old"))
    assert not may_continue([A, B], [B], replace(STEADY, ended_hubs=[A.ip], launch="new", own_launch="old"))


def test_quorum_excludes_a_replaced_tunnel_hub_if_all_other_hosts_respond() -> None:
    replaced = replace(STEADY, ended_hubs=[A.ip])
    assert may_continue([A, B], [B], replaced) and not may_continue([A, B], [B], STEADY)
    assert not may_continue([A, B, C], [B], replaced)
