"""Paired trials alternate within rounds, share the time budget, cancel drift and detect an injected slowdown."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable

import pytest

from trainingkit_lab.bench.paired import (
    ContenderFailed,
    Plan,
    Turns,
    aa_ratio,
    is_quiet,
    measure,
    needs_another_round,
    next_contenders,
    shuffle_round,
)

NAMES = ["none", "none again", "ours", "plain"]


def make_plan(**more) -> Plan:
    return Plan("none", "none again", ("ours",), **{"budget_s": 1e9, **more})


def make_steady_timer(costs: dict[str, float], noise: float = 0.0, seed: int = 0) -> Callable[[str], float]:
    """Return a fake trial function that reports each contender's cost, with log-normal noise and no drift."""
    draw = random.Random(seed)
    return lambda name: costs[name] * draw.lognormvariate(0.0, noise)


COSTS = {"none": 1.0, "none again": 1.0, "ours": 1.1, "plain": 10.0}


def test_contender_order_is_deterministic_and_reshuffled_each_round():
    orders = [tuple(shuffle_round(NAMES, number, seed=3)) for number in range(50)]
    assert orders == [tuple(shuffle_round(NAMES[::-1], number, seed=3)) for number in range(50)]
    assert all(sorted(found) == sorted(NAMES) for found in orders)
    assert len(set(orders)) > 10
    firsts = [found[0] for found in orders]
    assert all(firsts.count(name) >= 5 for name in NAMES)


def test_core_contenders_run_every_round_and_others_stay_within_their_time_share():
    wanted = make_plan(guests=("plain",), rounds=60, guest_turns=3)
    turns = measure(wanted, make_steady_timer(COSTS))
    assert turns.rounds == 60
    assert all(len(turns.seconds[name]) == 60 for name in wanted.core)
    core_s = sum(turns.spent_s(name) for name in wanted.core)
    assert 0.8 * core_s <= turns.spent_s("plain") <= core_s + COSTS["plain"]
    assert set(turns.seconds["plain"]) < set(range(60))


def test_slow_contender_gets_the_minimum_number_of_trials():
    turns = measure(
        make_plan(guests=("plain",), rounds=4, guest_turns=3), make_steady_timer({**COSTS, "plain": 1000.0})
    )
    assert len(turns.seconds["plain"]) == 3


def test_noisy_timings_extend_the_rounds_up_to_the_limit():
    quiet = measure(make_plan(rounds=12, most_rounds=90), make_steady_timer(COSTS, noise=0.001))
    assert quiet.rounds == 12
    assert is_quiet(aa_ratio(make_plan(), quiet))
    noisy = measure(make_plan(rounds=12, most_rounds=40), make_steady_timer(COSTS, noise=0.5))
    assert noisy.rounds == 40
    assert not is_quiet(aa_ratio(make_plan(), noisy))


def test_rounds_are_added_until_the_noise_test_passes():
    turns = measure(make_plan(rounds=12, most_rounds=500), make_steady_timer(COSTS, noise=0.03))
    assert 12 < turns.rounds < 500
    assert is_quiet(aa_ratio(make_plan(), turns))


def test_time_budget_applies_only_after_the_minimum_trials():
    wanted = make_plan(rounds=100, budget_s=20.0)
    turns = measure(wanted, make_steady_timer(COSTS))
    assert turns.total_s() >= 20.0
    assert turns.rounds <= 8
    assert not needs_another_round(wanted, turns)
    assert measure(make_plan(rounds=100, budget_s=0.0), make_steady_timer(COSTS)).rounds == wanted.guest_turns


def test_paired_ratios_cancel_slow_timing_drift():
    clock = itertools.count()

    def drifting_trial(name: str) -> float:
        return COSTS[name] * (1.0 + next(clock) / 50)

    turns = measure(make_plan(rounds=40, most_rounds=40), drifting_trial)
    assert turns.ratio("ours", "none").value == pytest.approx(1.1, abs=0.02)
    assert turns.kept_share("ours", "none").value == pytest.approx(1 / 1.1, abs=0.02)
    late = [seconds for number, seconds in turns.seconds["ours"].items() if number >= 20]
    assert min(late) > 1.5 * turns.seconds["ours"][0]


def test_failed_contender_is_recorded_and_the_others_continue():
    count = itertools.count()

    def fail_third_plain_trial(name: str) -> float:
        if name == "plain" and next(count) == 2:
            raise ContenderFailed("rank 1: the wire is cut")
        return COSTS[name]

    turns = measure(make_plan(guests=("plain",), rounds=10), fail_third_plain_trial)
    assert turns.failed == {"plain": "rank 1: the wire is cut"}
    assert len(turns.seconds["plain"]) == 2
    assert len(turns.seconds["ours"]) == turns.rounds == 10


def test_measurement_stops_when_the_reference_fails():
    def fail_trial(name: str) -> float:
        raise ContenderFailed("gone")

    turns = measure(make_plan(guests=("plain",)), fail_trial)
    assert turns.rounds == 1
    assert set(turns.failed) == set(NAMES)
    assert next_contenders(make_plan(), turns) == []


def test_ratios_are_taken_within_a_round_only():
    turns = Turns()
    for number in range(6):
        turns.add("none", number, 2.0)
    turns.add("plain", 1, 6.0)
    turns.add("plain", 4, 8.0)
    turns.add("plain", 9, 100.0)
    assert turns.ratios("plain", "none") == [3.0, 4.0]
    assert turns.ratios("nobody", "none") == []


PLANTED = 1.05


def make_drifting_timer(seed: int) -> Callable[[str], float]:
    """Simulate the timing noise of a shared machine: 2% jitter, and a speed that drifts by 1% per trial."""
    draw = random.Random(seed)
    speed = 1.0

    def time_trial(name: str) -> float:
        nonlocal speed
        speed *= draw.lognormvariate(0.0, 0.01)
        return speed * draw.lognormvariate(0.0, 0.02) * (PLANTED if name == "ours" else 1.0)

    return time_trial


def test_injected_five_percent_slowdown_is_always_detected():
    found = []
    for seed in range(20):
        turns = measure(make_plan(rounds=25, most_rounds=60, seed=seed), make_drifting_timer(seed))
        found.append(turns.ratio("ours", "none"))
        assert aa_ratio(make_plan(), turns).value == pytest.approx(1.0, abs=0.03)
    assert all(interval.low > 1.0 for interval in found), found
    assert sum(interval.value for interval in found) / len(found) == pytest.approx(PLANTED, abs=0.02)


def test_time_limit_drops_optional_contenders_before_core_ones():
    wanted, spent = make_plan(guests=("plain",), rounds=60), [0.0]

    def time_trial(name: str) -> float:
        spent[0] += COSTS[name]
        return COSTS[name]

    turns = measure(wanted, time_trial, has_time=lambda name: spent[0] + COSTS[name] <= 9.0)
    assert "plain" not in turns.seconds
    assert turns.rounds == 3 and len(turns.ratios("ours", "none")) >= 2
    assert measure(wanted, time_trial, has_time=lambda name: False).ratios("ours", "none") == [1.1]
