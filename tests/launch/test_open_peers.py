"""Which other launchers a host of an open run asks for their status."""

from __future__ import annotations

import pytest

from trainingkit.cluster.membership.states import HostStatus, State
from trainingkit.cluster.network import Address
from trainingkit.launch.hosts.open_peers import choose_hosts_to_ask

LOBBIES = [Address(f"127.64.0.{number}", 1) for number in range(1, 64)]


def test_each_poll_asks_every_branch_but_few_hosts_and_all_hosts_get_a_turn() -> None:
    states = [(State.TRAINING, "a")] * 30 + [(State.JOINING, "a")] * 20 + [(State.REGROUPING, "b")] * 5
    last = {
        lobby: HostStatus(lobby.host, state, branch=branch)
        for lobby, (state, branch) in zip(LOBBIES, states, strict=False)
    }
    polls = [choose_hosts_to_ask(LOBBIES, last, turn) for turn in range(len(LOBBIES))]
    assert all(len(poll) == 3 and poll[:2] == [LOBBIES[0], LOBBIES[50]] for poll in polls)
    assert {lobby for poll in polls for lobby in poll} == set(LOBBIES)


def test_a_few_hosts_are_all_asked_in_every_poll() -> None:
    assert choose_hosts_to_ask(LOBBIES[:3], {}, 5) == LOBBIES[:3]


@pytest.mark.parametrize(
    ("state", "branch", "expected"),
    [(State.JOINING, "", True), (State.SEARCHING, "", False), (State.SEARCHING, "a1", True), (State.LEFT, "", False)],
)
def test_host_that_reports_joining_may_already_be_admitted(state, branch, expected):
    assert HostStatus("host", state, branch=branch).may_have_state == expected
