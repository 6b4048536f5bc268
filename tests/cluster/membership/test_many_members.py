"""Many light members on loopback: joint admission, and the heartbeats that cross a hub."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gc
import math
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from trainingkit.cluster.membership import arrivals, liveness, membership
from trainingkit.cluster.membership.arrivals import ArrivalWindow
from trainingkit.cluster.membership.membership import Elastic, Membership
from trainingkit.cluster.membership.roster import Member, Phase, Roster, Status
from trainingkit.cluster.membership.status_stream import StatusStream
from trainingkit.cluster.network import Address
from trainingkit.cluster.tunnel.local import AgentState
from trainingkit.recovery.all_ranks import on_all_ranks

DEADLINE_S = 60.0
HUB = "127.0.1.1"

# asyncio leaves a socket to the garbage collector if its loop stops while it accepts that connection.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")


def wait_until(condition):
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


class Cluster:
    """Workers that have heartbeats and vote, but do not train. Each is a host of its own.

    Attributes:
        direct: The hosts to which the agents report a link, or None without a tunnel.
    """

    def __init__(self, first_number):
        self.first_number = first_number
        self.workers, self.direct, self.thawed = [], None, threading.Event()

    def agent_for(self, _ip):
        return self.direct and SimpleNamespace(state=lambda timeout_s: AgentState(HUB, 0, 60.0, 0, [], self.direct, []))

    def freeze(self, worker):
        worker._heartbeats._call(self.thawed.wait)

    def add(self, grace_s=60.0):
        number = len(self.workers) + self.first_number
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
        joiner.announce(lambda: [Address(first.member.ip, first.member.port)])
        return joiner


def sees(observer, workers, condition):
    """Return whether `observer` hears all other `workers`, with a status that meets the condition."""
    with observer._heartbeats.changed:
        heard = observer._heartbeats.heard()
    return all(each.member.id in heard and condition(heard[each.member.id]) for each in workers if each is not observer)


def regroup(workers, phase, patience_s=DEADLINE_S):
    """Take the workers through one change of members, and return the IDs in the new roster."""

    def change(worker):
        def check(waited_s):
            assert waited_s < DEADLINE_S

        roster = worker.agree(phase if worker.has_roster else Phase.READY, patience_s=patience_s, check=check)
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
    with open_cluster(monkeypatch) as cluster:
        yield cluster


@contextlib.contextmanager
def open_cluster(monkeypatch, first_number=1):
    monkeypatch.setattr(membership, "own_store", lambda _ip: SimpleNamespace(port=0))
    monkeypatch.setattr(arrivals, "QUIET_S", math.inf)
    monkeypatch.setattr(arrivals, "MAX_WAIT_S", math.inf)
    cluster = Cluster(first_number)
    monkeypatch.setattr(membership, "agent_for", cluster.agent_for)
    yield cluster
    cluster.thawed.set()
    for beats in (each._heartbeats for each in cluster.workers):  # all at once, so that none reacts to the exits
        beats._call(beats._loop.stop)
    for each in cluster.workers:
        each._heartbeats._thread.join()
        each.close()
    gc.collect()


@pytest.mark.parametrize(("count", "direct"), [(2, None), (2, [HUB]), (8, [HUB]), (9, [HUB])])
def test_eight_joiners_that_finish_one_after_another_take_one_regrouping(cluster, count, direct):
    cluster.direct = direct
    members = cluster.begin(count)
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


@pytest.mark.parametrize("has_begun", [False, True])
def test_leader_waits_for_a_member_that_has_not_heard_it_yet(cluster, monkeypatch, has_begun):
    workers = leader, late = cluster.add(), cluster.add()
    members = [worker.member for worker in workers]
    may_connect = threading.Event()
    connect = late._heartbeats._connect

    async def connect_if_allowed(address, timeout_s):
        if not may_connect.is_set():
            raise OSError(errno.EHOSTUNREACH, "No route to host")
        return await connect(address, timeout_s)

    def give_up(_waited_s):
        raise TimeoutError

    monkeypatch.setattr(late._heartbeats, "_connect", connect_if_allowed)
    if has_begun:
        late.begin(members)
    leader.begin(members)
    wait_until(lambda: sees(leader, [late], lambda _peer: True))
    with pytest.raises(TimeoutError):
        leader.agree(Phase.REGROUPING, patience_s=DEADLINE_S, check=give_up)

    if not has_begun:
        late.begin(members)
    may_connect.set()
    assert regroup(workers, Phase.REGROUPING) == ids_of(workers)


def test_leader_drops_a_member_that_never_hears_it(cluster, monkeypatch):
    workers = leader, deaf = cluster.add(), cluster.add(grace_s=1.0)

    async def fail_to_connect(_address, _timeout_s):
        raise OSError(errno.EHOSTUNREACH, "No route to host")

    monkeypatch.setattr(deaf._heartbeats, "_connect", fail_to_connect)
    for worker in workers:
        worker.begin([leader.member, deaf.member])
    assert regroup([leader], Phase.REGROUPING) == ids_of([leader])


def test_leader_drops_a_member_that_never_begins(cluster):
    leader, stuck = cluster.add(), cluster.add()
    leader.begin([leader.member, stuck.member])
    assert regroup([leader], Phase.REGROUPING, patience_s=0.0) == ids_of([leader])


@pytest.mark.parametrize(("phase", "silent_rank"), [(Phase.REGROUPING, 1), (Phase.PAUSING, 2)])
def test_members_that_have_already_stopped_drop_a_late_and_silent_member(cluster, phase, silent_rank):
    workers = cluster.begin(3, grace_s=10 * DEADLINE_S)
    silent = workers.pop(silent_rank)
    for worker in workers:
        worker.expect_step([silent.member], within_s=0.0)
    cluster.freeze(silent)
    assert regroup(workers, phase) == ids_of(workers)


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


def test_arrival_window_waits_longer_for_several_workers_that_share_a_link():
    window = ArrivalWindow()
    assert [window.should_wait("abcdefg", now) for now in (0, 6, 14, 16)] == [True, True, True, False]


def count_connections(workers):
    return sum(len(each._heartbeats._watchers) for each in workers)


def record_writes(monkeypatch):
    sent, write = [], asyncio.StreamWriter.write
    monkeypatch.setattr(
        asyncio.StreamWriter, "write", lambda self, data: write(self, data) or sent.append((self, data))
    )
    monkeypatch.setattr(liveness, "LATE_S", DEADLINE_S)  # a busy machine would add connections
    return sent


def run_sixteen_members(context):
    """Return the connections that carry idle heartbeats, the size of a new roster, and the bytes of that vote."""

    def gather(value):
        return on_all_ranks(context.group, lambda: value, doing="testing")

    def hears_all(worker):
        with worker._heartbeats.changed:
            return [len(peer.hears) for peer in worker._heartbeats.heard().values()] == [others] * others

    with pytest.MonkeyPatch.context() as monkeypatch, open_cluster(monkeypatch, 1 + 16 * context.rank) as cluster:
        sent = record_writes(monkeypatch)
        cluster.direct = [HUB]
        workers = [cluster.add(grace_s=4 * DEADLINE_S) for _ in range(16)]
        members = [member for part in gather([each.member for each in workers]) for member in part]
        others = len(members) - 1
        for each in workers:
            each.begin(members)
        wait_until(lambda: all(map(hears_all, workers)))
        wait_until(lambda: sum(gather(count_connections(workers))) <= 4 * len(members))
        window = 2 * count_connections(workers)
        sent.clear()
        wait_until(lambda: len(sent) > window and all(data == b"\n" for _, data in sent[-window:]))
        writers = len({writer for writer, _ in sent[-window:]})
        gather(None)
        sent.clear()
        roster = regroup(workers, Phase.PAUSING)
        gather(None)
        return writers, len(roster), sum(len(data) for _, data in sent)


@pytest.mark.slow
@pytest.mark.alone  # The members need both cores to meet.
def test_heartbeats_of_64_members_in_four_processes_grow_linearly(pool):
    writers, sizes, n_bytes = zip(*pool.run(run_sixteen_members, 4, deadline_s=4 * DEADLINE_S), strict=True)
    assert sum(writers) <= 4 * 64 and set(sizes) == {64}
    assert sum(n_bytes) < 2000 * 64**2


def test_heartbeats_behind_a_hub_grow_linearly(cluster, monkeypatch):
    count = 16
    sent = record_writes(monkeypatch)
    cluster.direct = [HUB]
    workers = cluster.begin(count, grace_s=4 * DEADLINE_S)
    wait_until(lambda: count_connections(workers) <= 4 * count)
    wait_until(lambda: len(sent) > 8 * count and all(data == b"\n" for _, data in sent[-8 * count :]))
    assert len({writer for writer, _ in sent[-8 * count :]}) <= 4 * count
    sent.clear()
    assert regroup(workers, Phase.PAUSING) == ids_of(workers)
    wait_until(lambda: all(sees(each, workers, lambda peer: not peer.pending) for each in workers))
    # Every worker must learn the roster and each other's greeting. A whole status alone exceeds this limit.
    assert sum(len(data) for _, data in sent) < 2000 * count**2


@pytest.mark.parametrize("lost", [[0], [1], [7], [0, 1], [0, 1, 2, 7]], ids=str)
def test_exits_reach_all_members_before_any_is_late(cluster, monkeypatch, lost):
    monkeypatch.setattr(liveness, "LATE_S", math.inf)
    cluster.direct = [HUB]
    workers = cluster.begin(13, grace_s=4 * DEADLINE_S)
    survivors = [each for rank, each in enumerate(workers) if rank not in lost]
    for rank in lost:
        workers[rank].close()
    assert all(each.wait_for_interruption(DEADLINE_S) for each in survivors)
    assert regroup(survivors, Phase.REGROUPING) == ids_of(survivors)
    if len(lost) == 1:
        wait_until(lambda: all(each.has_exited(workers[lost[0]].member) for each in survivors))
    wait_until(lambda: count_connections(survivors) <= 4 * len(survivors))


@pytest.mark.long
@pytest.mark.parametrize("lost", [[0], [7], [0, 1]], ids=str)
def test_only_silent_members_are_dropped_behind_a_hub(cluster, lost):
    cluster.direct = [HUB]
    workers = cluster.begin(12, grace_s=6.0)
    survivors = [each for rank, each in enumerate(workers) if rank not in lost]
    for rank in lost:
        cluster.freeze(workers[rank])
    assert all(each.wait_for_interruption(DEADLINE_S) for each in survivors)
    assert regroup(survivors, Phase.REGROUPING) == ids_of(survivors)
    wait_until(lambda: all(each.is_lost(workers[rank].member) for each in survivors for rank in lost))


@pytest.mark.long
def test_members_lose_each_other_with_the_hub_and_meet_again(cluster, monkeypatch):
    async def unreachable(*_, **__):
        raise OSError(errno.EHOSTUNREACH, "the hub is gone")

    cluster.direct = [HUB]
    workers = cluster.begin(10, grace_s=6.0)
    with monkeypatch.context() as outage:
        outage.setattr(liveness, "connect_stream", unreachable)
        for beats in (each._heartbeats for each in workers):
            beats._call(lambda beats=beats: [beats._disconnect(writer) for writer in list(beats._connections)])
        wait_until(lambda: all(each.is_lost(other.member) for each in workers for other in workers))
    assert not any(each.has_exited(other.member) for each in workers for other in workers if other is not each)
    wait_until(lambda: all(sees(each, workers, lambda peer: len(peer.hears) == 9) for each in workers))
    assert regroup(workers, Phase.REGROUPING) == ids_of(workers)
    wait_until(lambda: count_connections(workers) <= 4 * len(workers))


def test_hosts_with_direct_links_watch_each_other(cluster, monkeypatch):
    monkeypatch.setattr(liveness, "ROUTES_S", 0.05)
    cluster.direct = [f"127.0.1.{number}" for number in range(1, 11)]
    workers = cluster.begin(10)
    wait_until(lambda: count_connections(workers) == 10 * 9)


def test_status_stream_reproduces_random_statuses():
    rng, members = random.Random(0), [Member(str(n), f"h{n}", str(n), "127.0.0.1", 1, 2) for n in range(6)]
    rosters = [Roster(number, tuple(rng.sample(members, 4)), (number,) * 4) for number in range(40)]
    statuses = {each.id: Status(each, Phase.STARTING, confirmed=rosters[0]) for each in members}
    sender, receiver = StatusStream(statuses["0"]), StatusStream(statuses["0"])
    for version in range(500):
        changes = {
            "phase": rng.choice(list(Phase)),
            "confirmed": rng.choice([None, *rosters]),
            "pending": tuple(rng.sample(rosters, rng.randrange(3))),
            "hears": frozenset(rng.sample("012345", rng.randrange(6))),
            "newcomers": tuple(rng.sample(members, rng.randrange(2))),
        }
        key = rng.choice("012345")
        statuses[key] = replace(statuses[key], version=version, **dict(rng.sample(list(changes.items()), 2)))
        passed_on = {key: each for key, each in statuses.items() if key == "0" or rng.random() < 0.8}
        removed = receiver.latest.keys() - passed_on.keys()
        if line := sender.encode(passed_on, float):
            assert receiver.decode(line) == {key: float(key) for key in removed}
        assert {key: vars(each) for key, each in receiver.latest.items()} == {
            key: vars(each) for key, each in passed_on.items()
        }
    with pytest.raises(ValueError, match="malformed"):
        receiver.decode(b'[[["1", {"confirmed": "unknown"}]], {}]')
