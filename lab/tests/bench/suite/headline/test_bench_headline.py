"""The headline benchmark's arithmetic, on measurements made up by the tests, and its trials and recipes."""

from __future__ import annotations

import math
from collections import Counter
from unittest.mock import patch

import pytest

from trainingkit import cli
from trainingkit.config.recipe import read_recipe
from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.curves import Run
from trainingkit_lab.bench.render import render_bench
from trainingkit_lab.bench.result import write_cached
from trainingkit_lab.bench.suite.headline import BENCHMARK, HeadlineSettings
from trainingkit_lab.bench.suite.headline.cases import FAST, FREE, PLANS, SLOW, Case, Job, Plan, Trial
from trainingkit_lab.bench.suite.headline.measurements import Cache, StepTimes, ngram_loss
from trainingkit_lab.bench.suite.headline.render import ratio_table, rows_of

CASE = Case(
    name="case", title="a <case>", hosts=2, recipe="default", workload={}, target=2, eval_samples=1, evaluations=2
)
DDP = Trial(method="ddp", steps=20, batch=2, optimizer={"kind": "adamw"})
ALONE, LOCAL = DDP.with_settings(method="one-host", batch=4), DDP.with_settings(method="local-sgd", every=10)
OURS = DDP.with_settings(method="ours", codec="every(2)|all|int2")
PLAN = Plan(CASE, [OURS, ALONE, LOCAL, DDP])


def make_run(last_loss, step_s=1.0):
    """Return a synthetic run of 20 steps. With `last_loss=1`, it reaches the target loss at step 15."""
    clock_s = [5 + step_s * step for step in range(21)]
    return Run(losses=[[0, 5], [10, 3], [20, last_loss]], clock_s=clock_s, sent_bytes=100)


def clock(cache, trial, link, *runs):
    """Cache the runs as repeated wall-clock measurements of a trial on a link."""
    for repeat, each in enumerate(runs):
        write_cached(cache.clock_path(Job(case=CASE, trial=trial), link, repeat), each)


@pytest.fixture
def cache(tmp_path):
    """Return a cache with step times for three trials, and loss curves for all of them except DDP."""
    cache = Cache(tmp_path)
    for trial, last_loss, step_s in ((ALONE, 1, 4.0), (LOCAL, 1, 2.0), (DDP, None, 10.0)):
        job = Job(case=CASE, trial=trial)
        if last_loss is not None:  # DDP shares the curve of one host with twice the batch.
            write_cached(cache.curve_path(job), make_run(last_loss))
        times = StepTimes(start_s=3, eval_s=0.5, sent_bytes=1, step_s={SLOW: step_s, FAST: step_s / 2}, bounded=[])
        write_cached(cache.times_path(job), times)
    return cache


def run_benchmark(cache, plan=PLAN, part=()):
    settings = HeadlineSettings(part=part, cache=cache.folder).model_copy(update={"cases": ("case",)})
    with patch.dict(PLANS, case=plan):
        return BENCHMARK.run(settings)


def compute_checks(cache):
    return {check.name: check for check in run_benchmark(cache).checks}


def test_sync_interval_is_parsed_from_a_codec_string_with_flags():
    assert OURS.with_settings(codec="every(8)|all|int4+embeddings").period == 8


def test_estimated_time_includes_startup_evaluations_and_whole_sync_rounds(cache):
    seconds = {
        row["method"]: row["seconds"] for row in rows_of(run_benchmark(cache), "time", link=SLOW, source="composed")
    }
    assert seconds == {"one-host": 3 + 15 * 4 + 1, "ddp": 3 + 15 * 10 + 1, "local-sgd": 3 + 20 * 2 + 1.5}


def test_measured_wall_clock_time_replaces_the_estimate(cache):
    clock(cache, OURS, SLOW, make_run(1))
    assert compute_checks(cache)["vs_best_stock@case"].value == pytest.approx(44.5 / 21)
    assert ratio_table(run_benchmark(cache)).rows[0][2] == "2.12 (c)"
    clock(cache, LOCAL, SLOW, make_run(1, step_s=2.5))
    assert ratio_table(run_benchmark(cache)).rows[0][2] == f"{55 / 21:.2f}"


def test_timing_check_needs_repeated_runs_to_pass(cache):
    clock(cache, OURS, SLOW, make_run(1))
    clock(cache, OURS, FREE, make_run(1))
    assert not compute_checks(cache)["of_free_network@case"].holds
    clock(cache, OURS, SLOW, make_run(1), make_run(1, step_s=1.125))
    clock(cache, OURS, FREE, make_run(1), make_run(1))
    check = compute_checks(cache)["of_free_network@case"]
    assert check.holds and (check.low, check.high) == pytest.approx((21 / 23, 1.0))


def test_run_that_misses_the_target_loss_gets_no_speedup(cache):
    clock(cache, OURS, SLOW, make_run(1), make_run(1))
    clock(cache, PLAN.auto.trial, SLOW, make_run(2.5, step_s=0.1), make_run(2.5, step_s=0.1))
    clock(cache, LOCAL, SLOW, make_run(2.5, step_s=0.1))
    checks = compute_checks(cache)
    assert not checks["auto_vs_recipe@case,10mbit"].holds
    assert checks["vs_best_stock@case"].value == checks["vs_one_host@case"].value
    clock(cache, OURS, SLOW, make_run(2.5, step_s=0.1))
    assert compute_checks(cache)["vs_best_stock@case"].value == 0


def test_a_diverged_trial_is_recorded_and_misses_the_target(cache):
    write_cached(cache.curve_path(Job(case=CASE, trial=LOCAL)), make_run(math.nan))
    result = run_benchmark(cache)
    assert not rows_of(result, "time", method="local-sgd")[0]["reached"]
    assert "diverged" in render_bench(result.model_copy(update={"settings": {"part": ["tune"]}}))


def test_missing_measurements_are_listed_and_fail_the_command(tmp_path, capsys):
    with pytest.raises(SystemExit) as ended:
        cli.main(["bench", "headline", "--no-run", "--cases", "lora", "--cache", str(tmp_path)])
    assert ended.value.code == 1
    assert "Not measured: vs_best_stock@lora." in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"cases": "lorra"}, "--cases"),
        ({"part": "clok"}, "--part"),
        ({"links": "1gbit"}, "--links"),
        ({"repeats": 0}, "--repeats"),
    ],
)
def test_bad_options_are_refused(options, field):
    with pytest.raises(ConfigError) as caught:
        HeadlineSettings.from_options(options)
    assert caught.value.field == field


def test_the_report_shows_the_times(cache):
    clock(cache, OURS, SLOW, make_run(1))
    result = run_benchmark(cache)
    report = render_bench(result)
    assert all(time in report for time in ("21 s", "44 s (c)", "154 s (c)"))


def test_report_lists_trials_only_for_a_tuning_run(cache):
    result = run_benchmark(cache)
    assert rows_of(result, "trial") and "Trials of case" not in render_bench(result)
    assert "Trials of case" in render_bench(result.model_copy(update={"settings": {"part": ["tune"]}}))


def test_ngram_probabilities_sum_to_one_and_longer_contexts_help():
    train = [b"abcabdabcabd" * 8]
    assert sum(math.exp(-ngram_loss(train, [bytes([ord("b"), last])], 3)) for last in range(256)) == pytest.approx(1)
    assert ngram_loss(train, train, 4) < 0.05 < math.log(2) / 3.2 < ngram_loss(train, train, 3)


def test_target_loss_defaults_to_the_single_host_loss(cache, tmp_path):
    plan = Plan(CASE.model_copy(update={"target": None}), PLAN.chosen, tuned=False)
    write_cached(cache.curve_path(Job(case=CASE, trial=ALONE)), make_run(1.234))
    result = run_benchmark(cache, plan)
    assert result.facts["cases"]["case"]["target"] == 1.24
    assert "have not been tuned" in result.notes[0]
    with pytest.raises(ConfigError, match="not known yet"):
        run_benchmark(Cache(tmp_path / "empty"), plan, ("clock",))


@pytest.mark.parametrize("plan", PLANS.values(), ids=list(PLANS))
def test_launched_recipe_matches_the_benchmark_workload(plan):
    launched, own = read_recipe(plan.case.recipe, plan.ours.overrides()), plan.ours.recipe()
    assert (launched.model, launched.lora, launched.step) == (own.model, own.lora, own.step)
    assert launched.data_section() == own.data_section()
    assert launched.optimizer_section() == own.optimizer_section()
    assert launched.schedule_section() == own.schedule_section()
    assert launched.sync.codec == own.sync.codec


@pytest.mark.parametrize(
    ("case", "rivals"),
    [("scratch", ["local-sgd"]), ("full", ["one-host", "powersgd"]), ("lora", ["one-host", "local-sgd", "powersgd"])],
)
def test_main_baselines_get_at_least_as_many_tuning_trials_as_trainingkit(case, rivals):
    trials = Counter(job.trial.method for job in PLANS[case].jobs)
    assert all(trials[rival] >= trials["ours"] for rival in rivals)


@pytest.mark.parametrize("plan", PLANS.values(), ids=list(PLANS))
def test_the_timed_distributed_methods_share_optimizer_and_batch_and_all_trials_are_valid(plan):
    ours = plan.ours.trial
    for trial in (each for each in plan.chosen if each.method not in ("plain", "one-host")):
        assert (trial.optimizer, trial.batch) == (ours.optimizer, ours.batch)
    for job in plan.jobs:
        assert job.trial.steps % job.trial.period == 0
        assert job.recipe().optimizer_section().lr == job.trial.optimizer["lr"]
