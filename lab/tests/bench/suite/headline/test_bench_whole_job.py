"""The headline's whole job: its plan and ratios on made-up launches, and a real round with a tiny model."""

from __future__ import annotations

import pytest

from ranks.cli import run_cli
from support.pretrained import tiny_chat_model, write_chats
from support.system import require_program
from trainingkit_lab.bench.render import render_markdown
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.store import MeasurementStore
from trainingkit_lab.bench.suite.headline import HeadlineSettings, whole_job
from trainingkit_lab.bench.suite.headline.chats import OURS, OURS_ALONE, TRL_ALONE, ChatResults, Launch, summarize
from trainingkit_lab.bench.suite.headline.render import rows_of
from trainingkit_lab.bench.throughput import RunTimes

FACTS = {"model": "m", "data": "d", "steps": 8, "samples_per_step": 16, "tokens": 3000, "trial_tokens": [100] * 3}
TIMES = RunTimes(began_s=0, step_s={}, last_exchange_s=None, losses=[2.0], codec="", reason="")


@pytest.fixture
def results():
    """Return an empty result set for two hosts without VNNI."""
    store = MeasurementStore()
    store.begin("whole-job", FACTS | {"vnni": False, "instructions": "avx512_bf16", "hosts": 2}, "digest")
    return ChatResults(store)


def simulate(results, *, auto_int8=True, compile_s=200.0, bf16=None, **options):
    """Simulate the planned launches. Compiling saves 1/5 of a step, int8 1/3. bf16 fails unless `bf16` is given."""
    turns = []
    for turn in whole_job.plan_turns(HeadlineSettings(cases=("whole-job",), **options).chat_request, results):
        turns.append(turn)
        for name in turn.names:
            int8 = "int8" in name or (auto_int8 and name in (OURS, OURS_ALONE))
            step_s = {TRL_ALONE: 15.0, OURS_ALONE: 9.0, OURS: 5.0}[name.partition("+")[0]] / (1.5 if int8 else 1)
            for variant, factor in {"padding-free": 1.1, "compile": 0.8, "bf16": bf16 or 1}.items():
                step_s *= factor if variant in name else 1
            total_s = step_s * (30 if turn.round else 3) + compile_s * ("compile" in name)
            about = {"case": "whole-job", "contender": name, "link": turn.link, "round": turn.round, "command": "c"}
            about |= {"failure": "too slow" * ("bf16" in name and not bf16), "int8": int8, "side_by_side": True}
            results.add(
                Launch(**about, startup_s=1, total_s=total_s, sent_bytes=0, times=TIMES, step_work_s=[step_s] * 3)
            )
    return turns


@pytest.mark.parametrize(("auto_int8", "vs_trl"), [(True, 2.5), (False, 15 / 9)])
def test_summary_checks_default_settings_and_reports_speedups_with_and_without_int8(results, auto_int8, vs_trl):
    simulate(results, auto_int8=auto_int8)
    result = whole_job.extend(summarize(results), results)
    assert [check.low for check in result.checks] == pytest.approx([vs_trl, 1.8, 1.5]) and result.notes == []
    over_trl = {row["int8"]: row["value"] for row in rows_of(result, "job-ratio", against=TRL_ALONE)}
    assert over_trl == pytest.approx({"yes": 2.5, "no": 15 / 9})
    assert "too slow" in render_markdown("", [result])


@pytest.mark.parametrize(
    ("compile_s", "bf16", "best"), [(95, 2, ""), (85, None, "+compile"), (85, 0.5, "+bf16"), (5, 0.5, "+bf16+compile")]
)
def test_trl_gets_the_settings_that_shorten_the_whole_job(results, compile_s, bf16, best):
    assert TRL_ALONE + best in simulate(results, compile_s=compile_s, bf16=bf16)[-1].names


def test_a_cpu_without_bf16_gets_no_trial_of_it(results):
    results.cases["whole-job"]["instructions"] = "avx2"
    trials = [name for turn in simulate(results) if not turn.round for name in turn.names]
    assert trials == [TRL_ALONE, f"{TRL_ALONE}+padding-free", f"{TRL_ALONE}+compile"]


def test_benchmark_rounds_alternate_launch_order_and_resume_skips_finished_launches(results):
    turns = simulate(results, repeats=2)
    assert [turn.link for turn in turns if turn.round] == [*["10mbit"] * 2, *["unshaped"] * 2, *["10mbit"] * 2]
    assert "in 2 of the 3 rounds" in whole_job.extend(summarize(results), results).notes[0]
    assert [(turn.round, len(turn.names)) for turn in simulate(results)] == [(3, 1), (3, 1), (3, 3)]
    assert simulate(results) == [] and simulate(results, repeats=2, again=True) == turns


def test_selected_contenders_run_without_trials(results):
    (turn,) = simulate(results, repeats=1, trl_dtype="fp32", contenders=(OURS_ALONE, TRL_ALONE))
    assert turn.names == [TRL_ALONE, OURS_ALONE, f"{OURS_ALONE}+exact"]
    assert "2.50" in render_markdown("", [whole_job.extend(summarize(results), results)])


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_whole_job_benchmark_gives_the_same_loss_for_all_trainers(tmp_path, can_lab):
    require_program("nft")
    model, data = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl", 200)
    command = ["bench", "headline", "--cases", "whole-job", "--model", str(model), "--data", str(data), "--steps", "3"]
    done = run_cli([*command, "--repeats", "1", "--json", "result.json"], cwd=tmp_path, deadline_s=1000)
    assert "Result: result.json" in done.stdout, done.stderr
    losses = [row["last_loss"] for row in rows_of(read(tmp_path / "result.json"), "job-launch")]
    assert losses == pytest.approx([losses[0]] * 5, rel=0.02)
