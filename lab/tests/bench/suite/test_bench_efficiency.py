"""`bench efficiency` on a cluster that follows simple formulas, whose waterfall can be worked out by hand."""

from __future__ import annotations

import math
import random
from pathlib import Path
from unittest.mock import patch
from xml.etree import ElementTree

import pytest
import torch
import transformers

from trainingkit.core.errors import ConfigError
from trainingkit.core.units import parse_rate
from trainingkit.data.contract import IGNORED
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.render import pictures, render_markdown
from trainingkit_lab.bench.result import Result, write
from trainingkit_lab.bench.suite.efficiency import (
    BENCHMARK,
    WORKLOADS,
    EfficiencySettings,
    Progress,
    open_waterfall,
    summarize,
)
from trainingkit_lab.bench.suite.efficiency.stages import (
    HALF,
    HEADLINE,
    Measurement,
    Trial,
    elastic_slowdown,
    restart_slowdown,
)
from trainingkit_lab.bench.suite.efficiency.training import Job, unpadded_loss
from trainingkit_lab.bench.workers import TimeLimit

RARELY = 1e6
"""Minutes between failures, at which they cost next to nothing."""
BEST_LR = 6.3e-4


def simulate_trial(
    trial: Trial, *, codec: str = "hidden|all|int4", muon_speed: float = 2.0, muon_s: float = 0.0, rejoined: bool = True
) -> Measurement:
    """Simulate a cluster whose baseline computes for 4 s and sends 40 Mbit, and whose loss falls by 0.05 per step."""
    if trial.kind == "curve":
        speed = 0.05 / (1 + abs(math.log(trial.lr / BEST_LR))) * (muon_speed if trial.muon_lr else 1.0)
        return Measurement(losses=[[step, 5.0 - speed * step] for step in range(trial.steps + 1)])
    if trial.kind == "whole":
        failure = {"failure_s": 30.0, "failure_steps": 30, "rejoined": rejoined}
        return Measurement(whole_s=9.0, losses=[[trial.steps, 4.0]], **failure)
    if trial.codec == "auto":
        return Measurement(codec=codec)
    compute_s = {"none": 4.0, "plain": 4.0, "trainer": 2.0}.get(trial.method, 3.0) / (2 if trial.balance else 1)
    compute_s += muon_s if trial.muon_lr else 0.0
    bits = {"plain": 40e6, "bf16": 20e6, "trainer": 40e6 if trial.codec == "none" else 5e6}.get(trial.method, 1e6)
    wire_s = bits / parse_rate(trial.link, field="link") if trial.link else 0.0
    step_s = max(compute_s, wire_s) if trial.codec.startswith("hidden") else compute_s + wire_s
    start = {"parameters": 1_250_000, "tokens": 1000.0, "restart_s": [10.0, 20.0], "save_s": [0.001, 0.002]}
    return Measurement(step_s=[step_s] * 3, **(start if trial.method == "none" else {}))


def simulate_benchmark(
    links: tuple[str, ...] = (HALF, HEADLINE), **options: object
) -> tuple[dict[str, Measurement], Progress]:
    context, settings = Context(), EfficiencySettings(failure_minutes=RARELY)
    context.store.begin("finetune", WORKLOADS["finetune"].model_dump(), "digest")
    for link in links:
        waterfall = open_waterfall(
            context.store, "finetune", link, settings, lambda trial: simulate_trial(trial, **options)
        )
        assert waterfall.stages and waterfall.rivals
    return context.store.cases["finetune"], Progress(context, TimeLimit(None), {})


def summarize_progress(progress: Progress, **options: object) -> Result:
    return summarize(EfficiencySettings(cases=("finetune",), failure_minutes=RARELY, **options), progress)


def rows_for_link(result: Result, link: str) -> dict[str, dict]:
    return {row["name"]: row for row in result.rows if row["link"] == link}


@pytest.mark.parametrize(
    ("link", "rate", "step_s"), [(HALF, "10mbit", [8, 6, 2.5, 2, 1]), (HEADLINE, "2.5mbit", [20, 18, 4, 2, 2])]
)
def test_speedup_factors_match_the_formulas(link: str, rate: str, step_s: list[float]) -> None:
    result = summarize_progress(simulate_benchmark()[1], price_per_hour=3.6, watts=360)
    rows = rows_for_link(result, link)
    plain, packed, compressed, hidden, balanced = step_s
    expected = {
        "Packing, fused kernels": plain / packed,
        "Optimizer": 2.0,
        "Compression": packed / compressed,
        "Overlap": compressed / hidden,
        "Load balancing": hidden / balanced,
        "TrainingKit": 2 * plain / balanced,
        "One host": 2 * 1.5 * plain / 3.0,
    }
    assert {name: rows[name]["factor"] for name in expected} == pytest.approx(expected, rel=1e-3)
    baseline = rows["fp32 DDP, AdamW"]
    assert (baseline["rate"], baseline["waits"]) == (rate, pytest.approx(1 - 4 / plain))
    assert baseline["steps"] == pytest.approx(0.95 * 20, abs=0.05)
    assert baseline["machine_s"] == pytest.approx(1.5 * baseline["steps"] * plain, rel=1e-3)
    assert baseline["price_per_million_tokens"] == pytest.approx(plain, rel=1e-3)  # 0.001 per second and 1,000 tokens
    assert baseline["estimated_wh"] == pytest.approx(baseline["seconds"] / 10)
    assert [name for name, row in rows.items() if row.get("best")] == ["One host"]
    assert "factor" not in rows["Mixed precision"] and result.notes == []


def test_a_streamed_level_is_one_stage_and_is_never_hidden() -> None:
    level = "stream(4, tau=3, keep=0.5)|all|int2"
    trials, progress = simulate_benchmark(codec=level)
    assert {Trial.model_validate_json(key).codec for key in trials} == {"none", "auto", level}
    rows = rows_for_link(summarize_progress(progress), HEADLINE)
    assert rows["Compression"]["factor"] == pytest.approx(18 / 4, rel=1e-3) and "factor" not in rows["Overlap"]


def test_rate_search_extends_past_an_edge_with_at_most_five_trials_per_optimizer() -> None:
    trials = [Trial.model_validate_json(key) for key in simulate_benchmark()[0]]
    tuning = [trial for trial in trials if trial.kind == "curve" and trial.target is None]
    assert sorted(trial.lr for trial in tuning if not trial.muon_lr) == [4e-5, 1e-4, 2.5e-4, BEST_LR, 1.6e-3]
    assert [trial.lr for trial in tuning if trial.muon_lr] == [BEST_LR] * 3


@pytest.mark.parametrize(("muon_speed", "verdict"), [(0.5, "no gain: 0.50x"), (0.1, "misses the target")])
def test_slower_technique_is_shown_but_not_adopted(muon_speed: float, verdict: str) -> None:
    result = summarize_progress(simulate_benchmark(muon_speed=muon_speed)[1])
    rows = rows_for_link(result, HALF)
    assert not rows["Optimizer"]["kept"] and rows["TrainingKit"]["factor"] == pytest.approx(8.0, rel=1e-3)
    texts = [element.text for element in ElementTree.fromstring(pictures([result])["efficiency.svg"]).iter()]
    assert texts.count(verdict) == 2
    assert verdict in (page := render_markdown("", [result])) and "(efficiency.svg)" in page


def test_single_host_baseline_uses_adamw_if_muon_is_faster_only_on_a_slow_link() -> None:
    rows = rows_for_link(summarize_progress(simulate_benchmark(muon_s=5.0)[1]), HEADLINE)
    assert rows["Optimizer"]["kept"] and (rows["One host"]["note"], rows["One host"]["step_s"]) == ("AdamW", 3.0)


def test_local_step_count_is_rounded_up_to_whole_sync_rounds() -> None:
    rows = rows_for_link(summarize_progress(simulate_benchmark(codec="every(8, tau=1)|all|int4")[1]), HALF)
    assert (rows["Compression"]["note"], rows["Compression"]["steps"]) == ("every(8)|all|int4", 16)
    assert rows["Overlap"]["note"] == "every(8, tau=1)|all|int4"


@pytest.mark.parametrize(
    "codec", ["hidden|all|int2(block=256)+normalise", "hidden(1, lookahead=none)|all|int4", "every(8, tau=1)|all|int4"]
)
def test_every_trial_is_a_valid_recipe(codec: str) -> None:
    sources = {"model": WORKLOADS["scratch"].model, "data": {"kind": "stdlib"}}
    for key in simulate_benchmark((HALF,), codec=codec)[0]:
        job = Job(workload=WORKLOADS["scratch"], trial=Trial.model_validate_json(key), sources=sources)
        assert job.recipe().optimizer_section() and job.recipe().schedule_section()
        assert job.trial.kind != "steps" or (job.steps - job.warm_steps) % job.trial.period == 0


def test_restart_cost_matches_a_simulation() -> None:
    step_s, save_s, restart_s, mtbf_s, rng = 100.0, 2.0, 30.0, 600.0, random.Random(0)
    total_s, saved = 0.0, 0
    for _ in range(20_000):  # Each process starts, and then saves after every step until it fails.
        alive_s = rng.expovariate(1 / mtbf_s)
        total_s, saved = total_s + alive_s, saved + max(0, int((alive_s - restart_s) // (step_s + save_s)))
    assert restart_slowdown(step_s, save_s, restart_s, mtbf_s) == pytest.approx(total_s / (saved * step_s), rel=0.01)


def test_recovery_cost_includes_the_pause_and_the_host_downtime() -> None:
    failure = Measurement(failure_s=90.0, failure_steps=60, rejoined=True)
    assert elastic_slowdown(1.0, 0.0, failure, 600.0) == pytest.approx(600 / 570)
    back, away = (
        rows_for_link(summarize_progress(simulate_benchmark(rejoined=each)[1]), HALF)["Recovery"]
        for each in (True, False)
    )
    assert back["kept"] and not away["kept"] and "factor" not in away


def test_summary_notes_a_missing_whole_run() -> None:
    trials, progress = simulate_benchmark()
    del trials[next(key for key in trials if '"whole"' in key)]
    result = summarize_progress(progress)
    assert result.notes == ["Not measured: the whole run and the recovery of finetune,half."]
    assert rows_for_link(result, HALF)["Recovery"]["note"] == "not run" and len(result.checks) == 4


def test_stored_result_is_reused_only_for_the_same_workload(tmp_path: Path) -> None:
    first, path = summarize_progress(simulate_benchmark((HALF,))[1]), tmp_path / "result.json"
    assert first.notes == ["Not measured: finetune,2.5mbit."]
    write(first, path)
    options = {"cases": ("finetune",), "failure_minutes": RARELY, "json_": path}
    assert BENCHMARK.run(EfficiencySettings(no_run=True, **options), Context(command="again")).rows == first.rows
    (chats := tmp_path / "chats.jsonl").write_text("{}\n")
    with patch("trainingkit_lab.bench.suite.efficiency.launches.Launcher") as launcher:
        launcher.return_value.measure = lambda trial: simulate_trial(trial, muon_speed=4.0)
        afresh = BENCHMARK.run(EfficiencySettings(data=chats, links=(HALF,), **options))
    assert rows_for_link(afresh, HALF)["Optimizer"]["factor"] == pytest.approx(4.0, rel=1e-3)
    with pytest.raises(ConfigError, match="one JSON Lines file"):
        BENCHMARK.run(EfficiencySettings(data=tmp_path, **options))
    path.write_text("[]")
    with pytest.raises(ConfigError, match="no result of this benchmark"):
        BENCHMARK.run(EfficiencySettings(**options))


def test_unpadded_loss_matches_the_padded_batch_loss() -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, **sizes))
    tokens, mask = torch.randint(32, (3, 9)), torch.arange(9) < torch.tensor([[9], [4], [6]])
    labels = tokens.masked_fill(~mask | (torch.arange(9) < 2), IGNORED)
    batch = {"input_ids": tokens, "attention_mask": mask.long(), "labels": labels}
    torch.testing.assert_close(unpadded_loss(model, batch), model(**batch).loss)
