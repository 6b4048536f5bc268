"""The rules of agreement, simulated with stale messages, partitions and crashes."""

import random
from dataclasses import replace

import pytest

from trainingkit.cluster.membership.arrivals import form_replicas
from trainingkit.cluster.membership.roster import Member, Phase, Roster, Status, has_abandoned, has_quorum, next_status
from trainingkit.cluster.membership.roster import was_dropped as dropped


def first_roster(count):
    return Roster(0, tuple(Member(str(n), f"h{n}", str(n), "127.0.0.1", 1, 2) for n in range(count)))


@pytest.mark.parametrize(
    ("count", "present", "exited", "continues"),
    [(2, "0", "", True), (2, "1", "", False), (2, "1", "0", True), (3, "0", "", False), (3, "12", "", True)],
)
def test_quorum_needs_a_majority_or_half_including_the_first_member(count, present, exited, continues):
    assert has_quorum(set(present), first_roster(count), set(exited)) == continues


class Simulation:
    """Workers that see each other's statuses late, and only across links that are up."""

    def __init__(self, count, seed, replica_ranks=1):
        self.random = random.Random(seed)
        roster = first_roster(count)
        self.workers = {m.id: Status(m, Phase.TRAINING, 0, roster, hears=frozenset(roster.ids)) for m in roster.members}
        if replica_ranks > 1:
            for rank, key in enumerate(roster.ids):
                first = rank - rank % replica_ranks
                self.workers[key] = replace(self.workers[key], replica=tuple(roster.ids[first : first + replica_ranks]))
        self.views = {key: {k: v for k, v in self.workers.items() if k != key} for key in self.workers}
        self.exited = {key: set() for key in self.workers}
        self.side = dict.fromkeys(self.workers, 0)
        self.formed = [roster]

    def partition(self, sides):
        """Assign each worker to one of `sides` network partitions at random."""
        self.side = {key: self.random.randrange(sides) for key in self.side}

    def crash(self):
        self.end(self.random.choice(sorted(self.workers)))

    def end(self, victim):
        """Remove a worker. Only peers in its partition can learn that it exited."""
        for key in self.workers:
            if victim in self.views[key] and self.side[key] == self.side[victim]:
                self.views[key][victim] = self.workers[victim]  # its last status arrives before the connection ends
                self.exited[key].add(victim)
        del self.workers[victim]

    def advance(self):
        """Update a random worker's view of one peer, and apply one move of the membership protocol."""
        key, other = self.random.choice(sorted(self.workers)), self.random.choice(sorted(self.side))
        view, own = self.views[key], self.workers[key]
        if other != key and other in self.workers and self.side[other] == self.side[key]:
            view[other] = self.workers[other]
        elif other not in self.exited[key]:
            view.pop(other, None)
        if dropped(own, view.values()):
            del self.workers[key]
            return
        heard = {k: v for k, v in view.items() if k not in self.exited[key]}
        if any(sibling != key and sibling not in heard for sibling in own.replica):
            self.end(key)
            return
        own, roster = replace(own, hears=frozenset(heard)), own.rosters[-1]
        if own.phase != Phase.TRAINING:
            own = next_status(own, heard, self.exited[key], lambda *_: True)
        elif any(k != key and (k not in heard or has_abandoned(heard[k], roster)) for k in roster.ids):
            own = replace(own, phase=Phase.REGROUPING)
        elif own.pending and all(k == key or heard[k].rosters[-1] == roster for k in roster.ids):
            own = replace(own, confirmed=roster, pending=())
            self.formed += [] if roster in self.formed else [roster]
        self.workers[key] = own

    def run(self, steps):
        for _ in range(steps):
            if self.workers:
                self.advance()

    def training(self):
        """Return the rosters of which all members are alive and training together."""
        current = [each.rosters[-1] for each in self.workers.values() if each.phase == Phase.TRAINING]
        return {roster for roster in current if current.count(roster) == len(roster.members)}


def test_network_partitions_never_cause_split_brain_training():
    changes = 0
    for seed in range(150):
        simulation = Simulation(2 + seed % 4, seed)
        for _ in range(6):
            simulation.partition(simulation.random.choice([1, 2, 2, 3]))
            for _ in range(simulation.random.randrange(12)):
                simulation.run(10)
                assert len({r for r in simulation.training() if r in simulation.formed}) <= 1, seed
        generations = [roster.generation for roster in simulation.formed]
        assert generations == sorted(set(generations)), seed
        changes += len(generations) - 1
    assert changes > 100


def test_surviving_workers_agree_on_membership_after_random_crashes():
    for seed in range(40):
        simulation = Simulation(5, seed)
        for _ in range(1 + seed % 4):
            simulation.crash()
            simulation.run(simulation.random.randrange(60))
        simulation.run(800)
        (roster,) = simulation.training()
        assert roster.ids == sorted(simulation.workers) and len(roster.ids) == 4 - seed % 4


def test_partitions_never_divide_a_split_replica_or_let_two_sides_train():
    changes = 0
    for seed in range(100):
        simulation = Simulation(2 * (2 + seed % 3), seed, replica_ranks=2)
        for _ in range(3):
            simulation.partition(2)
            for key in simulation.side:
                if int(key) % 2 and simulation.random.random() < 0.8:  # Most siblings share a host.
                    simulation.side[key] = simulation.side[str(int(key) - 1)]
            for _ in range(simulation.random.randrange(40)):
                simulation.run(10)
                assert len({r for r in simulation.training() if r in simulation.formed}) <= 1, seed
        for roster in simulation.formed:
            ranks = list(map(int, roster.ids))
            assert ranks[1::2] == [rank + 1 for rank in ranks[::2] if rank % 2 == 0], seed
            assert len(ranks) % 2 == 0, seed
        changes += len(simulation.formed) - 1
    assert changes > 30


def test_whole_split_replicas_agree_on_membership_after_random_crashes():
    for seed in range(12):
        simulation = Simulation(8, seed, replica_ranks=2)
        struck = set()
        for _ in range(1 + seed % 3):
            before = set(simulation.workers)
            simulation.crash()
            struck |= {int(key) // 2 for key in before - set(simulation.workers)}
            simulation.run(simulation.random.randrange(100))
        simulation.run(1500)
        (roster,) = simulation.training()
        assert roster.ids == [str(rank) for rank in range(8) if rank // 2 not in struck], seed


def test_arriving_workers_form_as_many_replicas_as_possible_and_keep_them():
    for seed in range(200):
        draw = random.Random(seed)
        size = draw.choice([2, 3, 4])
        workers_by_host = {f"h{host}": draw.randint(1, 8) for host in range(draw.randint(1, 4))}
        arriving = [
            Status(Member(f"{host}/{rank}", host, host, "127.0.0.1", 1, 2), Phase.LOADING, seat=(rank, workers))
            for host, workers in workers_by_host.items()
            for rank in range(workers)
        ]
        draw.shuffle(arriving)
        replicas = ()
        for count in range(len(arriving) + 1):
            earlier = replicas
            replicas = form_replicas(earlier, arriving[:count], size)
            assert replicas[: len(earlier)] == earlier
        members = [member for replica in replicas for member in replica]
        assert len(set(members)) == len(members) == len(arriving) // size * size
        for replica in replicas:
            hosts = {member.host_id for member in replica}
            assert len(hosts) == 1 or all(workers_by_host[host] % size for host in hosts)
