"""The rounds of the link probe, and the rates that it derives from arrivals."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from trainingkit.cluster.probe.links import TARGETS, estimate_rate, plan_rounds


@pytest.mark.parametrize("seed", range(10))
def test_every_link_is_loaded_in_both_directions_over_direct_connections(seed: int) -> None:
    rng = random.Random(seed)
    reachable = [host == 0 or rng.random() < seed / 9 for host in range(rng.randint(3, 64))]
    rounds = plan_rounds(reachable)
    pairs = [pair for each in rounds for pair in each]
    assert all(one != other and (reachable[one] or reachable[other]) for one, other in pairs)
    assert {one for one, _ in pairs} == {other for _, other in pairs} == set(range(len(reachable)))
    assert max(Counter(one for one, _ in rounds[0]).values()) <= TARGETS


def steady(rate: float, total: int, start_s: float = 0.0) -> list[tuple[float, int]]:
    return [(start_s + sent / rate, 4096) for sent in range(4096, total + 1, 4096)]


def test_a_burst_does_not_flatter_a_slow_link() -> None:
    assert estimate_rate([(0.0, 70_000), *steady(125e3, 100_000)]) == pytest.approx(125e3)


def test_a_slow_peer_does_not_hide_a_fast_link() -> None:
    arrivals = sorted([*steady(1e7, 512 << 10), *steady(1e5, 100_000)])
    assert estimate_rate(arrivals) == pytest.approx(1e7, rel=0.05)


def test_no_rate_is_derived_from_a_single_arrival() -> None:
    assert estimate_rate([]) == estimate_rate([(1.0, 4096)]) == 0.0
