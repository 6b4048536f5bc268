"""A seeded model of open runs under partitions, kills, restarts and joins.

Every decision is made by the product's functions. The model supplies the network, which delivers statuses late, and
the training, in which a replica is the list of the batches that it has applied, each with its branch. Launchers
see the status that another one has published at its last poll.
"""

import itertools
import math
import random
from collections import Counter
from dataclasses import dataclass, field, replace

import pytest

from trainingkit.cluster.membership import states
from trainingkit.cluster.membership.roster import (
    Member,
    Phase,
    Policy,
    Roster,
    Status,
    has_abandoned,
    joiners,
    next_status,
    on_same_side,
    was_dropped,
)
from trainingkit.cluster.membership.states import (
    TIE_POLLS,
    WORKER_TRANSITIONS,
    Action,
    BranchComparison,
    Choice,
    HostStatus,
    State,
    choose_action,
)
from trainingkit.cluster.network import Address
from trainingkit.core.outcome import Outcome
from trainingkit.launch.workers.ending import Role, WorkersEnd, decide_ending
from trainingkit.recovery.branches import Branch, extend_lineage, last_common_step

STEPS, SNAPSHOT_EVERY, CONNECT_TURNS = 30, 4, 12
DONE = WorkersEnd({0: Outcome(0, "done", 0, STEPS)}, has_trained=True)
PEER_LOST = WorkersEnd({0: Outcome(0, "failed", 1, 0, "No member answers.", secondary=True)})
YIELDED = WorkersEnd(rejoin_reason="Another branch is ahead.")
KILLED = WorkersEnd(crashed={0: "killed by SIGKILL"})


def has_room(*_):
    """Admit every joining host, as if the run had no size limit."""
    return True


@dataclass(eq=False)
class Host:
    """The simulated launcher, worker and snapshots of one host.

    Attributes:
        side: The network partition that the host is in.
        state: None while the host is down.
        view: The last status received from each other worker.
        applied: The (batch, branch) of each applied step, which stands in for the weights.
    """

    name: str
    side: int = 0
    state: State | None = None
    worker: Status | None = None
    view: dict = field(default_factory=dict)
    watched: set = field(default_factory=set)
    roster: Roster | None = None
    applied: tuple = ()
    snapshots: list = field(default_factory=list)
    lineage: list = field(default_factory=list)
    waited: int = 0
    published: HostStatus | None = None
    polled_steps: list = field(default_factory=list)
    comparison: BranchComparison = field(default_factory=BranchComparison)

    @property
    def saved(self):
        """Return the steps in the newest snapshot."""
        return max(self.snapshots, key=len, default=())

    def status(self):
        members = tuple(Address(each.ip, each.port) for each in self.roster.members) if self.roster else ()
        step = len(self.applied if self.state.is_member else self.saved)
        return HostStatus(self.name, self.state, step, 0, self.lineage[-1].id if self.lineage else "", members)

    def enter(self, state):
        """Change to `state`, and check that the transition is allowed."""
        assert state == self.state or state in WORKER_TRANSITIONS[self.state]
        self.state = state

    def end_worker(self, state):
        self.state, self.worker, self.roster, self.applied = state, None, None, ()
        self.published = state and self.status()

    def switch_to(self, lineage, applied):
        """Adopt another lineage, and drop the snapshots after the last common step."""
        common = last_common_step(self.lineage, lineage, len(applied))
        self.snapshots, self.lineage = [each for each in self.snapshots if len(each) <= common], lineage
        assert all(each == applied[: len(each)] for each in self.snapshots), "a folder mixes two branches"


class Model:
    """A seeded simulation of an open run, in which two to five hosts act in random order."""

    def __init__(self, seed):
        self.random, self.ports, self.events = random.Random(seed), itertools.count(), Counter()
        self.hosts = [Host(str(number)) for number in range(2 + seed % 4)]
        self.hosts[0].state, self.last_step, self.total_steps = State.SEARCHING, STEPS, STEPS

    def alive(self):
        """Return the hosts that are running."""
        return [host for host in self.hosts if host.state]

    def neighbors(self, host):
        """Return the other running hosts in the same network partition."""
        return [each for each in self.hosts if each.state and each.side == host.side and each is not host]

    def state_after(self, host, end):
        """Return what a launcher does after its worker has ended like this, or None if its command exits."""
        state = decide_ending(None, end, Role(is_open=True), len(self.neighbors(host))).next_action.state
        return None if state == State.LEFT else state

    def mishap(self):
        """Inject a random event: partition or heal the network, kill a host, or start stopped hosts."""
        kind, host = self.random.choice(["partition", "heal", "kill", "start", "start"]), self.random.choice(self.hosts)
        if kind == "kill" and self.alive() != [host]:
            host.end_worker(self.state_after(host, KILLED))
        for each in self.hosts:
            if kind in ("partition", "heal"):
                each.side = self.random.randrange(3 if kind == "partition" else 1)
            elif kind == "start" and not each.state and self.random.random() < 0.7:
                each.state = State.SEARCHING

    def turn(self):
        """Let the launcher or the worker of one random host act once."""
        host = self.random.choice(self.alive())
        if host.worker is None or self.random.random() < 0.2:
            self.poll(host)
        else:
            self.run_worker(host)

    def run_until(self, condition, what):
        for _ in range(1000):
            if condition():
                return
            for _ in range(10):
                self.turn()
        raise AssertionError(f"never {what}: {[host.status() for host in self.alive()]}")

    def race_until_united(self):
        """Run until the branches merge. All take a step between polls, so tied branches never appear tied."""
        for _ in range(20 * TIE_POLLS):
            if self.is_each_side_united(State.TRAINING):
                return
            for host in self.alive():
                self.poll(host, answers=1.0)
                for each in self.alive():
                    if each.worker:
                        self.run_worker(each)
                for each in self.alive():
                    if each.state == State.TRAINING and each.roster.members[0] == each.worker.member:
                        group = self.group_of(each, each.roster)
                        if len(group) == len(each.roster.members):
                            self.step(group, each.roster, failures=0.0)
        raise AssertionError(f"level branches never united: {[host.status() for host in self.alive()]}")

    def poll(self, host, *, answers=0.9):
        """Let a launcher act on its neighbors' statuses, each of which arrives with probability `answers`."""
        others = [each.published for each in self.neighbors(host) if each.published and self.random.random() < answers]
        self.run_launcher(host, others)
        host.published = host.status()

    def run_launcher(self, host, others):
        """Choose and apply the launcher's next action, given the statuses of the other hosts."""
        own = host.status()
        host.polled_steps.append(own.step)
        if host.worker is None:
            action, other = choose_action(own, others, may_start=self.random.random() < 0.5)
        else:
            action, other = host.comparison.choose(own, others)
        if action == Action.CONTINUE:
            return
        if other is not None and other.step < own.step:
            assert own.state.is_member and other.step >= host.polled_steps[-5], "a branch that is far behind has won"
            self.events["tie"] += 1
        self.events[host.state, action] += 1
        if host.worker is not None:
            host.snapshots += [host.applied] if host.state.is_member else []
            host.end_worker(self.state_after(host, YIELDED))
        elif action == Action.START:
            self.start_worker(host, set())
            host.state = State.STARTING
        elif action == Action.JOIN:
            self.start_worker(host, {str(each.port) for each in other.members})
            host.state = State.JOINING
        else:
            source = self.hosts[int(other.host_id)]
            host.switch_to(source.lineage, source.saved)
            host.snapshots.append(source.saved)
            host.state, host.roster = State.FINISHED, source.roster

    def start_worker(self, host, watched):
        port = next(self.ports)
        host.worker = Status(Member(str(port), host.name, host.name, host.name, port, 0), Phase.READY)
        host.watched, host.view, host.roster, host.applied = watched, {}, None, ()

    def listen(self, host):
        """Deliver some statuses, and let some grace periods expire. Return whether a first status is still to come."""
        workers = {each.worker.member.id: each for each in self.neighbors(host) if each.worker}
        for key in sorted(host.watched & workers.keys() | host.view.keys()):
            if key in workers and self.random.random() < 0.7:
                host.view[key] = workers[key].worker
                host.watched |= {each.id for each in host.view[key].candidates}
                workers[key].watched.add(host.worker.member.id)
            elif key not in workers and self.random.random() < 0.4:
                del host.view[key]
        if host.worker.hears != host.view.keys():
            host.worker = replace(host.worker, hears=frozenset(host.view))
        return bool(host.watched & workers.keys() - host.view.keys())

    def run_worker(self, host):
        """Advance a host's worker by one move of the membership protocol."""
        if host.state == State.STARTING:
            roster = host.roster = Roster(1, (host.worker.member,))
            host.worker, host.applied = Status(host.worker.member, Phase.TRAINING, 1, roster), host.saved
            host.lineage = extend_lineage(host.lineage, Branch(roster.branch, len(host.applied)))
            host.enter(State.TRAINING)
        expects_more, own = self.listen(host), host.worker
        if own.phase == Phase.TRAINING:
            self.run_collective(host, own.rosters[-1])
            return
        heard, host.waited = on_same_side(own, host.view), 0
        if was_dropped(own, heard.values()):
            self.events["dropped"] += 1
            self.start_worker(host, {each.id for each in own.candidates})
            host.enter(State.JOINING)
        elif own.phase == Phase.READY and not expects_more and not any(each.confirmed for each in heard.values()):
            host.end_worker(self.state_after(host, PEER_LOST))
        else:
            host.worker = next_status(own, heard, (), has_room, Policy.ANY_SIDE)

    def group_of(self, host, roster):
        """Return the hosts in this host's partition that are training with `roster`."""
        return [
            each
            for each in (host, *self.neighbors(host))
            if each.worker and each.worker.phase == Phase.TRAINING and each.worker.rosters[-1] == roster
        ]

    def run_collective(self, host, roster):
        """Let a training worker's group regroup, merge, finish, pause for joiners or take a step."""
        peers = [host.view.get(key) for key in roster.ids if key != host.worker.member.id]
        group = self.group_of(host, roster)
        host.waited += bool(host.worker.pending)
        if any(peer is None or has_abandoned(peer, roster) for peer in peers) or host.waited > CONNECT_TURNS:
            self.interrupt([host], Phase.REGROUPING)
        elif len(group) < len(roster.members):
            return
        elif host.worker.pending:
            self.merge(group, roster)
        elif len(host.applied) == self.total_steps:
            for each in group:
                each.snapshots.append(each.applied)
                each.state = self.state_after(each, DONE)
                each.worker = None
        elif roster.members[0] == host.worker.member and joiners([host.worker, *peers], host.view, has_room):
            self.interrupt(group, Phase.PAUSING)
        elif len(host.applied) < self.last_step and self.random.random() < 0.4:
            self.step(group, roster)

    def interrupt(self, group, phase):
        """Move the group's workers from training to `phase`."""
        for each in group:
            each.worker = replace(each.worker, phase=phase)
            if each.state == State.TRAINING:
                each.enter(State.REGROUPING)

    def step(self, group, roster, *, failures=0.05):
        """Apply a training step. With probability `failures`, only one host applies it and the group regroups."""
        assert len({each.applied for each in group}) == 1, "the replicas of one branch differ"
        is_cut_short = self.random.random() < failures
        for each in group[:1] if is_cut_short else group:
            each.applied += ((len(each.applied), roster.branch),)
            if len(each.applied) % SNAPSHOT_EVERY == 0 and not is_cut_short:
                each.snapshots.append(each.applied)
        if is_cut_short:
            self.interrupt(group, Phase.REGROUPING)

    def merge(self, group, roster):
        """Confirm the roster, and copy the state of the most advanced member to the whole group."""
        leader = max((each for each in group if each.state.is_member), key=lambda each: len(each.applied), default=None)
        if leader is None:
            for each in group:
                each.end_worker(self.state_after(each, PEER_LOST))
            return
        applied, lineage = leader.applied, leader.lineage
        for each in group:
            assert each.applied == applied[: len(each.applied)], "members of two branches have merged"
            if each.state == State.JOINING:
                each.switch_to(lineage, applied)
                each.enter(State.ADMITTED)
            each.enter(State.TRAINING)
            each.worker, each.roster, each.waited = replace(each.worker, confirmed=roster, pending=()), roster, 0
            each.applied, each.lineage = applied, extend_lineage(lineage, Branch(roster.branch, len(applied)))

    def has_one_group_per_side(self):
        return self.is_each_side_united(State.TRAINING) and all(
            len(host.roster.members) == 1 + len(self.neighbors(host)) for host in self.alive()
        )

    def is_each_side_united(self, *allowed):
        """Return whether all running hosts are in an `allowed` state, with one branch per partition."""
        return all(
            host.state in allowed and all(each.lineage[-1:] == host.lineage[-1:] for each in self.neighbors(host))
            for host in self.alive()
        )


def run_schedule(seed):
    """Simulate a run with random faults to its end, and return the event counts."""
    model = Model(seed)
    for _ in range(model.random.randint(3, 10)):
        model.mishap()
        for _ in range(model.random.randrange(10 * len(model.hosts))):
            model.turn()
    if seed % 3:  # copying the result must not be the only way in which sides unite
        model.last_step = STEPS - 1
        model.run_until(lambda: model.is_each_side_united(State.TRAINING, State.FINISHED), "united")
    return finish(model, STEPS)


def run_race(seed):
    """Partition hosts that train together, and reconnect them while their branches are at about the same step."""
    model = Model(seed)
    model.last_step, model.total_steps = model.random.randrange(4), math.inf
    for host in model.hosts:
        host.state = State.SEARCHING
    for sides in (1, model.random.randint(2, 3)):
        for number, host in enumerate(model.hosts):
            host.side = number % sides
        model.run_until(model.has_one_group_per_side, "regrouped")
        model.last_step += model.random.randrange(3)
    model.last_step = 0  # only the race takes steps
    for host in model.hosts:
        host.side = 0
    model.race_until_united()
    return finish(model, 2 + max(len(each) for host in model.hosts for each in (host.applied, host.saved)))


def finish(model, steps):
    """Simulate to the end, check that each host's snapshot has every batch once, and return the event counts."""
    model.last_step = model.total_steps = steps
    model.run_until(lambda: model.is_each_side_united(State.FINISHED), "finished")
    for host in model.alive():
        assert [batch for batch, _ in host.saved] == list(range(steps))
        assert all(each.saved == host.saved for each in model.neighbors(host))
        assert all(each == host.saved[: len(each)] for each in host.snapshots)
        for batch, branch in host.saved:
            assert branch == next(each.id for each in reversed(host.lineage) if each.start_step <= batch)
    return model.events


@pytest.mark.long_variants
@pytest.mark.parametrize("seeds", [range(300), range(300, 3000)], ids=["300", "2700 more"])
def test_random_fault_schedules_converge_to_one_run_that_applies_each_batch_once(seeds):
    events = Counter()
    for seed in seeds:
        try:
            events += run_schedule(seed)
            if seed % 5 == 0:
                events += run_race(seed)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}") from error
    for event in ("dropped", "tie", (State.TRAINING, Action.JOIN), (State.SEARCHING, Action.FETCH)):
        assert events[event], f"the schedules never reach {event}"


def test_partition_simulation_fails_if_tie_breaking_is_disabled(monkeypatch):
    monkeypatch.setattr(states, "resolve_tie", lambda *_: Choice(Action.CONTINUE))
    with pytest.raises(AssertionError, match="level branches never united"):
        for seed in range(0, 300, 5):
            run_race(seed)


@pytest.mark.parametrize(("shares_folder", "continues"), [(False, True), (True, False)])
def test_minority_partition_keeps_training_unless_hosts_share_a_folder(shares_folder, continues):
    members = tuple(Member(str(n), "h", str(n), "127.0.0.1", n, 0, shares_folder and n == 1) for n in range(3))
    own = Status(members[2], Phase.REGROUPING, 1, Roster(1, members))
    assert (next_status(own, {}, (), has_room, Policy.ANY_SIDE).phase == Phase.TRAINING) == continues


def test_rolled_back_host_takes_precedence_over_a_host_with_more_steps():
    rolled_back = HostStatus("a", State.TRAINING, 5, 1, "a", (Address("a", 1),))
    ahead = HostStatus("b", State.TRAINING, 50, 0, "b", (Address("b", 1),))
    assert choose_action(ahead, [rolled_back]) == (Action.JOIN, rolled_back)
    assert choose_action(rolled_back, [ahead, replace(ahead, state=State.FINISHED)]).action == Action.CONTINUE
