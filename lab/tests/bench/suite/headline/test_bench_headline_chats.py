"""The headline's chat cases: their arithmetic on made-up launches, and real launches with a tiny model."""

from __future__ import annotations

import json
import statistics

import pytest

from ranks.cli import run_cli
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.core.errors import ConfigError
from trainingkit.core.records import EvalRecord, RecordWriter, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.sync.auto.levels import Level, LevelChange, write_change
from trainingkit_lab.bench.render import render_bench
from trainingkit_lab.bench.result import read, write
from trainingkit_lab.bench.stats import total_ratio
from trainingkit_lab.bench.store import MeasurementStore
from trainingkit_lab.bench.suite.headline import HeadlineSettings
from trainingkit_lab.bench.suite.headline.chats import ALONE, ChatResults, Launch, plan_launches, summarize, unpack
from trainingkit_lab.bench.suite.headline.render import chat_ratio_table, rows_of
from trainingkit_lab.bench.throughput import RunTimes, read_step_times

CASE, SLOW = "chat-lora", "2.5mbit"
BYTES_PER_S = 2.5e6 / 8
FACTS = {"model": "m", "data": "d", "steps": 4, "samples_per_step": 16, "tokens": 700, "compute": "fp32", "hosts": 2}
FACTS |= {"cores_per_host": 1.0, "step_tokens": [100, 100, 200, 300], "last_chat_tokens": [10, 10, 20, 30]}
FACTS["rival_bytes"] = {"ddp": 30 * BYTES_PER_S, "powersgd": 2 * BYTES_PER_S, "local-sgd": 10 * BYTES_PER_S}


def make_launch(contender, step_s, link=SLOW, total_s=100.0):
    numbered = {str(step): seconds for step, seconds in zip(range(5 - len(step_s), 5), step_s, strict=True)}
    times = RunTimes(began_s=0, step_s=numbered, last_exchange_s=None, losses=[2.0] * 4, codec="", reason="")
    names = {"case": CASE, "contender": contender, "link": "unshaped" if contender in ALONE else link, "command": "c"}
    return Launch(**names, side_by_side=True, startup_s=9, total_s=total_s, sent_bytes=1, times=times)


@pytest.fixture
def results():
    """Return synthetic results: TrainingKit and TRL on one host, and TrainingKit over the slow link."""
    alone = [
        make_launch("trainingkit-one-host", [19, 38, 57], total_s=150),
        make_launch("trl-one-host", [30, 60, 90], total_s=250),
    ]
    results = ChatResults(MeasurementStore())
    results.store.begin(CASE, FACTS, "digest")
    for each in (*alone, make_launch("trainingkit", [10, 20, 30])):
        results.add(each)
    return results


def compute_checks(results):
    return {check.name: (check.value, check.holds) for check in summarize(results).checks}


def test_unmeasured_baseline_uses_a_lower_bound_on_step_time(results):
    assert compute_checks(results) == {
        "vs_one_host@chat-lora": (pytest.approx(1.9), True),
        "vs_best_stock@chat-lora": (pytest.approx((90 + 3 * 2) / 60), False),
    }
    assert chat_ratio_table(summarize(results)).rows[1][2:4] == ("TRL, PowerSGD", "> 1.60")
    assert results.step_s(CASE, "ddp", SLOW) == pytest.approx({"2": 42, "3": 54, "4": 66})
    assert summarize(results).notes == ["Not measured: vs_best_stock@chat-lora,100mbit."]
    assert "side by side" in render_bench(summarize(results))


def test_local_sgd_round_time_is_prorated_over_the_timed_steps(results):
    results.add(make_launch("trainingkit", [20, 30]))
    results.add(make_launch("powersgd", [25, 50, 75], total_s=180))
    results.add(make_launch("local-sgd", [15, 30, 81], total_s=160))
    assert compute_checks(results)["vs_best_stock@chat-lora"] == (pytest.approx(126 / 60), True)
    (row,) = rows_of(summarize(results), "chat-ratio", name="vs_best_stock")
    assert (row["against"], row["at_least"], row["launch_to_exit"]) == ("local-sgd", False, 1.6)


def test_run_without_steady_state_steps_produces_no_checks(results):
    results.add(make_launch("trainingkit", []))
    assert compute_checks(results) == {}
    assert "no steady state" in summarize(results).notes[-1]


def test_launch_plan_skips_finished_runs_and_provably_slower_baselines(results):
    planned = []
    for names, link in plan_launches(HeadlineSettings(cases=(CASE,), links=(SLOW,)).chat_request, CASE, results):
        planned += names
        results.add(make_launch(names[0], [25, 50, 75], link))
    assert planned == ["powersgd", "local-sgd"]
    again = HeadlineSettings(cases=(CASE,), contenders=(*ALONE, "trainingkit"), again=True)
    expected = [(list(ALONE), "unshaped"), (["trainingkit"], SLOW), (["trainingkit"], "100mbit")]
    assert list(plan_launches(again.chat_request, CASE, results)) == expected


def test_stored_launches_are_reused_only_for_the_same_workload(results, tmp_path):
    write(summarize(results), path := tmp_path / "result.json")
    again = ChatResults(MeasurementStore())
    again.store.resume(path, "headline", unpack, pytest.fail)
    assert (again.cases, again.launches) == (results.cases, results.launches)
    again.store.begin(CASE, FACTS | {"steps": 5}, "digest")
    assert again.launches == []
    path.write_text(json.dumps(json.loads(path.read_text()) | {"facts": {}}))
    with pytest.raises(ConfigError, match="no result of this benchmark"):
        MeasurementStore().resume(path, "headline", unpack, pytest.fail)


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"cases": "chat-lora,lora"}, "--cases"),
        ({"cases": "chat-lora", "repeats": 2}, "--repeats"),
        ({"steps": 3}, "--steps"),
        ({"links": "2.5mbit"}, "--links"),
    ],
)
def test_options_that_do_not_apply_to_the_selected_case_are_refused(options, field):
    with pytest.raises(ConfigError) as caught:
        HeadlineSettings.from_options(options)
    assert caught.value.field == field


def test_ratio_interval_with_equal_denominators_is_the_t_interval():
    found = total_ratio([3.0, 5.0, 4.6], [2.0] * 3)
    half = 2.920 * statistics.stdev([1.5, 2.5, 2.3]) / 3**0.5
    assert (found.value, found.low, found.high) == pytest.approx((2.1, 2.1 - half, 2.1 + half))


@pytest.mark.parametrize(
    ("decided", "timed"),
    [
        (Level("all|int8"), {"2": 11, "3": 9, "4": 11}),
        (Level("all|int8", hidden=True), {"3": 9, "4": 11}),
        (Level("all|int8", every=8), {}),
    ],
)
def test_timing_starts_after_the_first_step_with_the_final_codec(tmp_path, decided, timed):
    folders = [RunFolder(tmp_path / name) for name in "ab"]
    for rank, (folder, ends_s) in enumerate(zip(folders, ([10, 21, 30, 40], [9, 20, 30, 41]), strict=True)):
        folder.create()
        writer = RecordWriter(folder.metrics(rank))
        for step, end_s in enumerate(ends_s, start=1):
            writer.write(StepRecord(1, step, end_s, 1.0 + 4 * rank, 3 - 2 * rank, 8.0, {}, 0, 0.0))
        writer.write(EvalRecord(1, 4, 47.0, {"loss": 1.0}, 1, 2.0))
        writer.close()
    for step, level in enumerate((Level("all|int8"), decided)):
        write_change(folders[0].decisions, LevelChange(step, level, "a reason"))
    times = read_step_times(folders)
    assert (times.step_s, times.began_s, times.last_exchange_s, times.losses) == (timed, 2, 4, [2.0] * 4)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_all_contenders_train_on_the_same_global_batches(tmp_path, can_lab):
    model, data = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl", 200)
    command = ["bench", "headline", "--cases", "chat-full", "--model", str(model), "--data", str(data)]
    command += ["--links", "100mbit", "--contenders", ",".join((*ALONE, "trainingkit", "powersgd"))]
    done = run_cli([*command, "--json", "result.json"], cwd=tmp_path, deadline_s=1000)
    assert "vs_best_stock@chat-full,100mbit" in {check.name for check in read(tmp_path / "result.json").checks}, done
    rows = {row["contender"]: row for row in rows_of(read(tmp_path / "result.json"), "chat-launch", is_bound=False)}
    assert len(rows) == 4 and rows["trl-one-host"]["side_by_side"], done.stderr
    for name, row in rows.items():
        for key in ("first_loss",) if name == "powersgd" else ("first_loss", "last_loss"):
            assert row[key] == pytest.approx(rows["trl-one-host"][key], rel=0.005)
        assert 0 < row["startup_s"] < row["total_s"] - row["step_s"] * row["timed_steps"]
    assert 0 < rows["powersgd"]["sent_bytes"] < rows["trainingkit"]["sent_bytes"]
