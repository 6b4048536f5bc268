"""Many light members in one process, on loopback: joint admission, and the heartbeats that cross a hub."""

from __future__ import annotations

import math
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

from trainingkit.cluster.membership import arrivals, membership
from trainingkit.cluster.membership.arrivals import ArrivalWindow
from trainingkit.cluster.membership.membership import Elastic, Membership
from trainingkit.cluster.membership.roster import Phase
from trainingkit.cluster.network import Address

DEADLINE_S = 90.0


def wait_until(condition):
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


class Cluster:
    """Workers that have heartbeats and vote, but do not train. Each is a host of its own."""

    def __init__(self):
        self.workers = []

    def add(self, grace_s=60.0):
        number = len(self.workers) + 1
        options = {"grace_s": grace_s, "notify": lambda *_: None, "device": torch.device("cpu")}
        self.workers.append(Membership(f"127.0.1.{number}", Elastic(host_id=str(number)), **options))
        return self.workers[-1]

    def begin(self, count, **options):
        workers = [self.add(**options) for _ in range(count)]
        for each in workers:
            each.begin([worker.member for worker in workers])
        wait_until(lambda: all(sees(each, workers, lambda peer: len(peer.hears) == count - 1) for each in workers))
        return workers

    def arrive(self, first):
        joiner = self.add()
        joiner.announce([Address(first.member.ip, first.member.port)])
        return joiner


def sees(observer, workers, condition):
    """Return whether `observer` hears all other `workers`, with a status that meets the condition."""
    with observer._heartbeats.changed:
        heard = observer._heartbeats.heard()
    return all(each.member.id in heard and condition(heard[each.member.id]) for each in workers if each is not observer)


def regroup(workers, phase):
    """Take the workers through one change of members, and return the IDs in the new roster."""

    def change(worker):
        def check(waited_s):
            assert waited_s < DEADLINE_S

        roster = worker.agree(phase if worker.has_roster else Phase.READY, patience_s=DEADLINE_S, check=check)
        assert worker.all_gather(roster, worker.member.id, timeout_s=DEADLINE_S) == roster.ids
        worker.confirm()
        return roster

    with ThreadPoolExecutor(len(workers)) as threads:
        (roster,) = set(threads.map(change, workers))
    return set(roster.ids)


def ids_of(workers):
    return {each.member.id for each in workers}


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(membership, "own_store", lambda _ip: SimpleNamespace(port=0))
    monkeypatch.setattr(arrivals, "QUIET_S", math.inf)
    monkeypatch.setattr(arrivals, "MAX_WAIT_S", math.inf)
    cluster = Cluster()
    yield cluster
    for each in cluster.workers:
        each.close()


def test_eight_joiners_that_finish_one_after_another_take_one_regrouping(cluster):
    members = cluster.begin(2)
    joiners = [cluster.arrive(members[0]) for _ in range(8)]
    wait_until(lambda: all(sees(each, joiners, lambda peer: peer.phase == Phase.LOADING) for each in joiners))
    with ThreadPoolExecutor(len(joiners)) as threads:
        early = [threads.submit(each.wait_for_other_joiners) for each in joiners[:-1]]
        wait_until(lambda: sees(members[0], joiners[:-1], lambda peer: peer.phase == Phase.STARTING))
        assert not any(each.done() for each in early)
        joiners[-1].wait_for_other_joiners()
    wait_until(lambda: sees(members[0], joiners, lambda peer: peer.phase == Phase.STARTING))
    for each in joiners:
        assert not members[0].has_joiner()
        each.ask_for_admission()
        wait_until(lambda each=each: sees(members[0], [each], lambda peer: peer.phase == Phase.READY))
    wait_until(members[0].has_joiner)
    assert regroup(members + joiners, Phase.PAUSING) == ids_of(members + joiners)


def test_lone_joiner_does_not_wait(cluster):
    members = cluster.begin(2)
    joiner = cluster.arrive(members[0])
    joiner.wait_for_other_joiners()
    joiner.ask_for_admission()
    wait_until(members[0].has_joiner)
    assert regroup([*members, joiner], Phase.PAUSING) == ids_of([*members, joiner])


@pytest.mark.parametrize("phase", [Phase.LOADING, Phase.STARTING])
def test_stuck_joiner_does_not_hold_up_another(cluster, monkeypatch, phase):
    monkeypatch.setattr(arrivals, "QUIET_S", 0.1)
    members = cluster.begin(2)
    stuck = cluster.arrive(members[0])
    if phase == Phase.STARTING:
        stuck.wait_for_other_joiners()
    joiner = cluster.arrive(members[0])
    wait_until(lambda: all(sees(each, [stuck], lambda peer: peer.phase == phase) for each in (joiner, members[0])))
    joiner.wait_for_other_joiners()
    joiner.ask_for_admission()
    wait_until(members[0].has_joiner)
    assert regroup([*members, joiner], Phase.PAUSING) == ids_of([*members, joiner])


def test_arrival_window_stays_open_while_workers_arrive_and_waits_for_each_only_once():
    window = ArrivalWindow()
    waits = [window.should_wait(ids, now) for now, ids in [(0, "abc"), (4, "bc"), (8, "c"), (12, "c"), (14, "c")]]
    assert waits == [True, True, True, True, False]
    assert not window.should_wait("c", 15) and window.should_wait("cd", 16)
    stream = ArrivalWindow()
    assert [stream.should_wait([str(now)], now) for now in range(22)] == [True] * 21 + [False]
