"""The rule of "auto": what it picks for real models, and what holds for any job."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace
from typing import Any

import pytest
from auto_job import DISTILGPT2, SMOLLM2_LORA, Shapes, link_of, load_of
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.exchange.timing import Transfer
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link, forecast_level
from trainingkit.sync.auto.levels import INT2, PLAIN, START_CODEC, Level, adapt_levels, all_levels, stream_level
from trainingkit.sync.auto.measurement import fit_link
from trainingkit.sync.auto.rule import Choice, choose_level, is_accurate

JOBS = st.fixed_dictionaries(
    {
        "shapes": st.sampled_from([DISTILGPT2, SMOLLM2_LORA]),
        "ranks": st.sampled_from([2, 4, 8]),
        "mbit": st.floats(-1, 5).map(lambda exponent: 10**exponent),
        "compute_s": st.floats(-1, 2).map(lambda exponent: 10**exponent),
    }
)


def choose(
    shapes: Shapes, ranks: int, mbit: float, compute_s: float = 12.0, max_every: int | None = None, **options: Any
) -> Choice:
    """Return the compression level choice for a model's shapes, a world size and a bandwidth."""
    levels = dict.fromkeys(level.base for level in adapt_levels(all_levels(max_every), ranks))
    loads = {level: load_of(level, shapes, ranks) for level in levels}
    options = {"trial_s": 0.01 * compute_s, "replicas": ranks, **options}
    return choose_level(loads, link_of(mbit), ComputeWindow(compute_s, 0.15 * compute_s, 1.0), **options)


@pytest.mark.parametrize(
    ("shapes", "ranks", "mbit", "setting"),
    [
        (SMOLLM2_LORA, 2, 2.5, "hidden|all|int4(block=64)"),
        (SMOLLM2_LORA, 4, 2.5, "hidden|all|int4(block=64)"),
        (SMOLLM2_LORA, 2, 10, "all|int8(block=64)"),
        (SMOLLM2_LORA, 2, 100, "none"),
        (DISTILGPT2, 2, 2.5, "hidden|lowrank(rank=48)|int4(block=64)"),
        (DISTILGPT2, 4, 2.5, "stream(4, tau=3, keep=0.5)|topk(density=0.0625, chunk=4096)|int2(block=256)"),
        (DISTILGPT2, 2, 10, "hidden|lowrank(rank=48)|int4(block=64)"),
        (DISTILGPT2, 2, 10_000, "none"),
    ],
)
def test_rule_picks_the_expected_levels_for_two_fine_tunes(
    shapes: Shapes, ranks: int, mbit: float, setting: str
) -> None:
    assert choose(shapes, ranks, mbit).level.setting == setting


@settings(deadline=None, max_examples=150)
@given(JOBS)
def test_accuracy_is_given_up_only_if_no_accurate_exchange_fits_well_into_a_step(job: dict[str, Any]) -> None:
    level, rate = choose(**job).level, link_of(job["mbit"]).bytes_per_s

    def shortest_wire_s(levels: list[Level]) -> float:
        """Return the shortest transfer time among levels whose codec takes under a tenth of the compute time."""
        loads = [load_of(each, job["shapes"], job["ranks"]) for each in levels]
        return min(
            (each.sent_bytes / rate + 0.02 for each in loads if each.code_s < job["compute_s"] / 10), default=1e9
        )

    assert level.density == 1.0 or level.streams
    if not is_accurate(level):
        assert shortest_wire_s([each for each in all_levels(1) if is_accurate(each)]) > 0.85 * job["compute_s"]


@settings(deadline=None, max_examples=150)
@given(JOBS, st.booleans())
def test_no_accurate_level_is_five_percent_faster(job: dict[str, Any], can_hide: bool) -> None:
    link, window = link_of(job["mbit"]), ComputeWindow(job["compute_s"], 0.15 * job["compute_s"], 1.0)
    trial_s = 0.01 * job["compute_s"] if can_hide else None
    choice = choose(**job, trial_s=trial_s)
    assert can_hide or not choice.level.hidden
    for level in filter(is_accurate, all_levels()):
        alone = choose_level({level: load_of(level, job["shapes"], job["ranks"])}, link, window, trial_s=trial_s)
        assert choice.step_s <= 1.05 * alone.step_s + 0.01


@settings(deadline=None, max_examples=100)
@given(JOBS)
def test_a_choice_is_kept_when_the_rule_is_applied_again(job: dict[str, Any]) -> None:
    choice = choose(**job)
    assert choose(**job, current=choice.level) == choice


def test_auto_keeps_an_equally_fast_codec_but_raises_the_factorization_rank() -> None:
    assert choose(SMOLLM2_LORA, 2, 30, current=Level(START_CODEC)).level == Level(START_CODEC)
    assert choose(DISTILGPT2, 2, 10, current=Level("lowrank(rank=16)|int4(block=64)")).level.rank == 48
    assert choose(SMOLLM2_LORA, 2, 100, current=Level(START_CODEC)).level.codec == PLAIN


def test_factorization_rank_decreases_gradually_with_bandwidth() -> None:
    ranks = [choose(DISTILGPT2, 2, mbit / 10, max_every=1).level.rank for mbit in range(25, 5, -1)]
    assert ranks == sorted(ranks, reverse=True) and set(ranks) == {48, 32, 16, 8}


def test_overlapped_bf16_exchange_is_chosen_only_if_int8_is_not_allowed() -> None:
    bf16 = Level("all|bf16")
    assert replace(bf16, hidden=True) not in {choose(SMOLLM2_LORA, 2, mbit).level for mbit in range(2, 40)}
    loads = {level: load_of(level, SMOLLM2_LORA, 2) for level in (Level(PLAIN), bf16)}
    chosen = choose_level(loads, link_of(10), ComputeWindow(10.0, 1.5, 1.0), trial_s=0.1)
    assert chosen.level == replace(bf16, hidden=True)


def test_auto_avoids_exchange_overlap_if_the_extra_optimizer_step_is_slow() -> None:
    assert not choose(SMOLLM2_LORA, 2, 2.5, trial_s=6.0).level.hidden


def test_lora_streams_and_takes_int2_only_without_local_steps() -> None:
    assert choose(SMOLLM2_LORA, 2, 0.6).level.setting.startswith("stream(4, keep=0.5)|topk(density=0.125,")
    assert choose(SMOLLM2_LORA, 2, 0.6, max_every=2).level == stream_level(2)
    assert choose(SMOLLM2_LORA, 2, 0.6, max_every=1).level == Level(INT2, normalise=True, hidden=True)


def test_latency_beyond_a_step_needs_the_long_delay() -> None:
    loads = {level: load_of(level, SMOLLM2_LORA, 2) for level in all_levels()}
    window = ComputeWindow(12.0, 1.8, 1.0)
    rate = link_of(0.3).bytes_per_s
    assert [choose_level(loads, Link(rate, latency_s), window).level.tau for latency_s in (0.1, 15.0)] == [1, 3]


def simulate_wait_s(delay: int, deviation: float, transfer_s: float, steps: int = 20_000) -> float:
    """Return the mean wait of two ranks whose steps take about a second, and end once the other's message is there."""
    rng = random.Random(0)
    ends = [(0.0, 0.0)] * delay
    busy_s = 0.0
    for _ in range(steps):
        seconds = [rng.gauss(1.0, deviation) for _ in range(2)]
        busy_s += seconds[0]
        ends.append(tuple(max(ends[-1][rank] + seconds[rank], ends[-delay][1 - rank] + transfer_s) for rank in (0, 1)))
    return (ends[-1][0] - busy_s) / steps


@pytest.mark.parametrize("deviation", [0.15, 0.3])
def test_forecast_of_a_short_delay_with_uneven_steps_matches_a_simulation(deviation: float) -> None:
    transfer_s = 0.6
    window = ComputeWindow(1.0, 0.0, 0.0, spread_s=2**0.5 * deviation)
    load = ExchangeLoad((4 * transfer_s,), 1, 0.0, every=4, lag=1)
    predicted = forecast_level(stream_level(4), window, Link(1.0), load, 0.0)
    simulated_s = simulate_wait_s(1, deviation, transfer_s) - simulate_wait_s(3, deviation, transfer_s)
    assert predicted.exposed_s == pytest.approx(simulated_s, abs=0.015)


def test_requesting_local_steps_lowers_the_speedup_threshold() -> None:
    rates = [0.05 + mbit / 1000 for mbit in range(50)]
    usual = [choose(SMOLLM2_LORA, 2, mbit).level.bits_per_step for mbit in rates]
    preferred = [choose(SMOLLM2_LORA, 2, mbit, prefers_local_steps=True).level.bits_per_step for mbit in rates]
    assert preferred != usual and all(map(float.__le__, preferred, usual, strict=False))


def test_every_level_wins_somewhere() -> None:
    rates = [10 ** (exponent / 10) for exponent in range(-15, 40)]
    cases = itertools.product((DISTILGPT2, SMOLLM2_LORA), [2, 4], rates, (12.0, 60.0), (1, None))
    assert {choose(*case).level.synchronous for case in cases} == set(all_levels())


@pytest.mark.parametrize("sent_bytes", [5_000, 100_000, 400_000, 5_000_000])
def test_delay_is_not_mistaken_for_a_low_rate(sent_bytes: int) -> None:
    known = Link(2.5e6, 0.1)
    link = fit_link([Transfer(0.0, 0.105 + sent_bytes / 2.5e6, sent_bytes)], known)
    assert (link or known).bytes_per_s == pytest.approx(2.5e6, rel=0.05)
    slower = fit_link([Transfer(0.0, 0.1 + sent_bytes / 2.5e4, sent_bytes)], known)
    assert slower is not None and slower.bytes_per_s == pytest.approx(2.5e4)


def test_queueing_is_not_mistaken_for_latency() -> None:
    link = fit_link([Transfer(0.01 * index, index + 1.02, 1_000_000) for index in range(20)])
    assert link is not None and link.bytes_per_s == pytest.approx(1e6, rel=0.01) and link.latency_s < 0.03
