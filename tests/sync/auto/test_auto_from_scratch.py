"""From scratch, "auto" minimizes the time to a loss rather than the time per step."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
from auto_job import Job, link_of, load_of
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.config.recipe import load_recipe
from trainingkit.sync.auto.extra_steps import Pretraining
from trainingkit.sync.auto.forecast import ComputeWindow
from trainingkit.sync.auto.levels import INT2, PLAIN, START_CODEC, Level, adapt_levels, all_levels
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.auto.rule import choose_level

SHAPES = ((1024, 96), *[(96, 96)] * 8, *[(288, 96)] * 6)
"""The matrices of the small decoder to which the extra steps from scratch were fitted."""
MUON = Pretraining(2, uses_muon=True)


@pytest.mark.parametrize(
    ("level", "measured"),
    [
        (Level(START_CODEC), 0.01),
        (Level(INT2, every=8, tau=1), 0.36),
        (Level("lowrank(rank=24)|int4(block=64)"), 0.10),
        (Level("lowrank(rank=8)|int4(block=64)"), 0.50),
    ],
    ids=str,
)
def test_predicted_extra_steps_from_compression_are_twice_the_measured_value(level: Level, measured: float) -> None:
    loads = {each: load_of(each, SHAPES, 2) for each in (*all_levels(), level)}
    assert MUON.extra_steps(level, loads) / 2 == pytest.approx(measured, rel=0.15, abs=0.015)


@pytest.mark.parametrize(("every", "measured"), [(2, 0.29), (4, 0.32)])
def test_predicted_cost_of_local_steps_matches_the_pretraining_run(every: int, measured: float) -> None:
    assert MUON.extra_steps(Level(START_CODEC, every=every, tau=1), {}) == pytest.approx(measured, rel=0.15)


@pytest.mark.parametrize(
    ("prefix", "measured"),
    [("hidden", 0.26), ("hidden(2, lookahead=half)", 0.17), ("hidden(2)", 0.41), ("hidden(4, lookahead=none)", 0.49)],
)
def test_predicted_cost_of_hiding_matches_the_pretraining_run(prefix: str, measured: float) -> None:
    level = Level.from_codec(f"{prefix}|{START_CODEC}")
    assert replace(MUON, steps=700).extra_steps(level, {}) == pytest.approx(measured, abs=0.08)


def test_predicted_extra_steps_hold_for_a_run_that_the_fit_has_not_seen() -> None:
    """The tests above only pin the constants to their inputs. This run on eight ranks was measured after the fit."""
    result = Path(__file__).parents[3] / "benchmarks/results/quality-extra-steps.json"
    runs = [row for row in json.loads(result.read_text())["rows"] if row["codec"].startswith("hidden")]
    measured = [run["extra_steps"] for run in runs]
    job = Pretraining(8, uses_muon=True, steps=runs[0]["steps"])
    assert min(measured) <= job.extra_steps(Level.from_codec(runs[0]["codec"]), {}) <= max(measured)


def test_exchange_as_long_as_a_step_overlaps_with_half_of_a_period() -> None:
    loads, link = {Level(START_CODEC): load_of(Level(START_CODEC), SHAPES, 2)}, link_of(1)
    step_s = loads[Level(START_CODEC)].wire_s(link)
    window, run = ComputeWindow(step_s, step_s / 4, 1.0), replace(MUON, steps=700)
    choice = choose_level(loads, link, window, trial_s=step_s / 8, pretraining=run)
    assert str(choice.level.prefix) == "hidden(2, lookahead=half)"


@settings(deadline=None, max_examples=60)
@given(st.floats(-2, 3), st.sampled_from([2, 3, 8]), st.booleans())
def test_a_lossy_level_is_chosen_only_if_it_reaches_a_loss_sooner(exponent: float, ranks: int, uses_muon: bool) -> None:
    loads = {each: load_of(each, SHAPES, ranks) for each in all_levels()}
    conditions = link_of(10**exponent), ComputeWindow(1.0, 0.5, 1.0)
    chosen = choose_level(loads, *conditions, trial_s=0.0, pretraining=Pretraining(ranks, uses_muon))
    int4 = choose_level({Level(START_CODEC): loads[Level(START_CODEC)]}, *conditions)
    assert chosen.extra_steps == 0 or chosen.step_s * (1 + chosen.extra_steps) < int4.step_s


def simulate_ten_steps(mbit: float, auto: AutoSettings) -> Job:
    return Job(mbit, SHAPES, compute_s=1.0, estimate_s=1.0, settings=auto).run(10)


def test_exchange_overlap_with_a_small_gain_is_used_only_for_finetuning() -> None:
    scratch = AutoSettings(pretraining=Pretraining(2, uses_muon=False))
    assert simulate_ten_steps(6, replace(scratch, finetuning=True)).used[-1].hidden
    assert not any(level.hidden for level in simulate_ten_steps(6, scratch).used)
    assert simulate_ten_steps(10_000, scratch).used[-1] == Level(PLAIN)


LONG_RUN = AutoSettings(pretraining=replace(MUON, steps=1000), may_take_local_steps=False)


def test_pretraining_on_a_slow_link_enlarges_the_batch_and_reports_the_extra_steps() -> None:
    job = simulate_ten_steps(0.8, LONG_RUN)
    level, reason = job.used[-1], job.policy.changes[-1].reason
    assert level.accumulate > 1 and f"batches of {level.accumulate} steps" in reason and "% more steps" in reason
    assert job.resume().run(1).used[-1] == level == Level.from_codec(level.setting, normalise=level.normalise)


def test_pretraining_takes_local_steps_if_it_cannot_hide_its_exchange() -> None:
    job = Job(
        0.5,
        SHAPES,
        compute_s=1.0,
        estimate_s=1.0,
        settings=replace(LONG_RUN, may_take_local_steps=True),
        can_hide=False,
    )
    assert job.run(10).used[-1].local_steps


def test_batch_grows_when_hosts_arrive() -> None:
    two = simulate_ten_steps(4, LONG_RUN)
    more = replace(LONG_RUN, pretraining=Pretraining(8, uses_muon=True, steps=1000))
    eight = two.resume(ranks=8, compute_s=0.25, settings=more).run(10)
    assert eight.used[-1].accumulate > two.used[-1].accumulate


@pytest.mark.parametrize("setting", ["sync.max_every=1", "run.steps=40", "step.clip=adaptive"])
def test_batch_stays_if_the_settings_rule_out_a_larger_one(setting: str) -> None:
    pretraining = load_recipe("quickstart", [setting]).describe_pretraining(2)
    assert {level.accumulate for level in simulate_ten_steps(0.5, AutoSettings(pretraining=pretraining)).used} == {1}


def test_streaming_with_muon_costs_no_less_than_its_sync_rounds() -> None:
    charges = [MUON.extra_steps(level, {}) for level in all_levels() if level.streams]
    assert min(charges) == MUON.extra_steps(Level(START_CODEC, every=2, tau=1), {})


def test_extra_steps_keep_growing_beyond_eight_ranks() -> None:
    costs = [Pretraining(ranks, True).extra_steps(Level(START_CODEC, hidden=True), {}) for ranks in (2, 8, 9, 64)]
    assert costs == sorted(set(costs))


def test_resumed_pretraining_keeps_the_overlapped_exchange() -> None:
    job = (
        simulate_ten_steps(6, AutoSettings())
        .resume(settings=AutoSettings(pretraining=Pretraining(2, uses_muon=False)))
        .run(10)
    )
    assert job.used[9].hidden and set(job.used[9:]) == {job.used[9]}


def test_only_recipes_with_known_random_weights_count_as_pretraining() -> None:
    recipe = load_recipe("quickstart")
    assert recipe.describe_pretraining(2) == replace(MUON, steps=recipe.run.steps)
    for model in ({"kind": "python", "ref": "own:model"}, {"kind": "hf", "path": "owner/model"}):
        assert recipe.model_copy(update={"model": model}).describe_pretraining(2) is None


def test_long_delays_do_not_force_a_lossy_level() -> None:
    loads = {each: replace(load_of(each, SHAPES, 8), ddp_trips=14) for each in adapt_levels(all_levels(), 8)}
    link, run = replace(link_of(8), latency_s=0.1), Pretraining(8, uses_muon=False, steps=40)
    choice = choose_level(loads, link, ComputeWindow(0.4, 0.05, 1.0), trial_s=0.0, pretraining=run)
    assert choice.level.lookahead == "none" and choice.extra_steps == 0


@pytest.mark.parametrize(("steps", "batch", "is_hidden"), [(600, 96, False), (1600, 16, False), (1600, 96, True)])
def test_short_exchange_is_hidden_only_in_a_long_run_with_a_large_batch(steps, batch, is_hidden) -> None:
    overrides = [f"run.steps={steps}", f"batch.global={batch}", "data.seq_len=128"]
    run = load_recipe("quickstart", overrides).describe_pretraining(2)
    loads = {Level(START_CODEC): load_of(Level(START_CODEC), SHAPES, 2)}
    link = link_of(1)
    step_s = 4 * loads[Level(START_CODEC)].wire_s(link)
    window = ComputeWindow(step_s, step_s / 20, 1.0)
    choice = choose_level(loads, link, window, trial_s=step_s / 30, pretraining=run)
    assert choice.level == Level(START_CODEC, hidden=is_hidden)
