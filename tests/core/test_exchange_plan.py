"""The choice of owners, and the predicted traffic, against formulas and a count of single messages."""

from __future__ import annotations

import itertools
import json
import random

import pytest

from trainingkit.core.exchange_plan import GATHER, RING, SHARDED, ExchangePlan, Traffic, plan_exchange
from trainingkit.core.topology import Host, Topology

HOME, FAST = (2.5e6, 12.5e6), (125e6, 125e6)


def invited(ranks: int, hub=HOME, reachable=()) -> Topology:
    """Return a hub, then the reachable hosts with the given rates, then homes behind NAT."""
    rates = [hub, *reachable]
    hosts = [Host(f"h{rank}", (rank,), *each) for rank, each in enumerate(rates)]
    hosts += [Host(f"h{rank}", (rank,), *HOME, is_reachable=False) for rank in range(len(rates), ranks)]
    return Topology(tuple(hosts), hub=0)


@pytest.mark.parametrize("ranks", [3, 4, 16, 64])
def test_hub_sums_when_no_other_host_is_reachable(ranks: int) -> None:
    for hub in (HOME, FAST):
        plan = plan_exchange(invited(ranks, hub))
        assert plan.owners == (0,)
        assert plan.link_loads[0] == (ranks - 1, ranks - 1) and plan.link_loads[1] == (1, 1)


def test_fast_reachable_hosts_own_the_shards_instead_of_a_slow_hub() -> None:
    plan = plan_exchange(invited(16, reachable=[FAST, HOME, FAST]))
    assert plan.owners == (1, 3)
    assert [load.upload for load in plan.link_loads[:3]] == [1, (16 + 2 - 2) / 2, 1]
    assert plan.bottleneck.direction == "upload" and plan.bottleneck.seconds_per_byte == 1 / HOME[0]


def test_all_hosts_of_a_lan_own_shards_despite_noise_but_not_one_with_a_tenth_of_the_link() -> None:
    rng = random.Random(0)
    noisy = [(rate, rate) for rate in (1e8 * rng.uniform(0.85, 1.0) for _ in range(7))]
    assert plan_exchange(invited(8, FAST, noisy)).owners == tuple(range(8))
    assert plan_exchange(invited(8, FAST, [*noisy[:6], (1e7, 1e7)])).owners == tuple(range(7))


def test_homes_behind_a_relay_all_own_shards() -> None:
    topology = invited(9).without(0)
    assert topology.hub == 0 and topology.ranks == 8
    plan = plan_exchange(topology)
    assert plan.owners == tuple(range(8))
    assert plan.link_loads[0].upload == pytest.approx(2 * 7)


@pytest.mark.parametrize("ranks", [3, 4, 16])
def test_hub_upload_without_chosen_owners_matches_the_formulas(ranks: int) -> None:
    topology = invited(ranks)
    assert plan_exchange(topology, choose_owners=False).link_loads[0].upload == pytest.approx(
        2 * (ranks - 1) ** 2 / ranks
    )
    assert plan_exchange(topology, low_rank=True).link_loads[0].upload == (ranks - 1) ** 2
    ring = plan_exchange(topology, compressed=False)
    assert ring.algorithm == RING and ring.link_loads[0].upload == pytest.approx(2 * (ranks - 1) ** 2 / ranks)


def test_two_ranks_gather_unless_they_must_shard() -> None:
    assert plan_exchange(invited(2)).algorithm == GATHER
    assert plan_exchange(invited(2), shard_two_ranks=True).owners == (0, 1)


@pytest.mark.parametrize("seed", range(20))
def test_loads_equal_a_count_of_routed_messages(seed: int) -> None:
    rng, numbers = random.Random(seed), itertools.count()
    hosts = [
        Host(f"h{i}", tuple(next(numbers) for _ in range(rng.randint(1, 3))), 1.0, 1.0, i == 0 or rng.random() < 0.4)
        for i in range(rng.randint(3, 6))
    ]
    topology = Topology(tuple(hosts), hub=0)
    owners = tuple(sorted(rng.sample(range(topology.ranks), rng.randint(1, topology.ranks - 1))))
    up, down = [0.0] * len(hosts), [0.0] * len(hosts)
    for rank, owner in itertools.product(range(topology.ranks), owners):
        one, other = topology.host_of(rank), topology.host_of(owner)
        route = [one, other] if hosts[one].is_reachable or hosts[other].is_reachable else [one, 0, other]
        for source, target in [*itertools.pairwise(route), *itertools.pairwise(route[::-1])] if one != other else ():
            up[source] += 1 / len(owners)
            down[target] += 1 / len(owners)
    loads = ExchangePlan(topology, SHARDED, owners).link_loads
    assert [each.upload for each in loads] == pytest.approx(up)
    assert [each.download for each in loads] == pytest.approx(down)


def test_traffic_predicts_an_exchange_and_survives_json() -> None:
    traffic = Traffic(plan_exchange(invited(5)), message_bytes=2_500_000, overlaps=True)
    assert traffic.exchange_s == pytest.approx(1 + 4)  # the homes upload, then the hub replies to four
    assert traffic.on(traffic.plan.topology.without(2)).exchange_s == pytest.approx(1 + 3)
    assert Traffic.from_table(json.loads(json.dumps(traffic.to_table()))) == traffic
