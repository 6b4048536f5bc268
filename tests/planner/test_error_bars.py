"""Error bars: coverage on synthetic and published sources, pooling, leaving a source out, and memory verdicts."""

from __future__ import annotations

import json
import random
from pathlib import Path
from statistics import fmean

import pytest

from support.planner_rows import GPT, write
from trainingkit.planner.cluster import cluster_of
from trainingkit.planner.error_bars import ErrorBar, Residuals, error_bar, interval, stored_residuals
from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.models import find_model
from trainingkit.planner.search.ranking import timed_plan
from trainingkit_lab.bench.suite.planner import measured_runs
from trainingkit_lab.cli.plan_score import plan_score
from trainingkit_lab.plan_score import score_file
from trainingkit_lab.plan_score.refit import group_residuals
from trainingkit_lab.plan_score.results import coverage


def draw_sources(seed: int, kind: str, spread: float, count: int) -> list[Residuals]:
    """Draw prediction errors for `count` sources of runs. The runs of one source share most of their error."""
    rng = random.Random(seed)
    centers = [rng.gauss(0.05, spread) for _ in range(count)]
    ratios = [tuple(rng.lognormvariate(center, 0.02) for _ in range(rng.randint(1, 20))) for center in centers]
    return [Residuals("time", kind, f"{kind} {place}", False, runs) for place, runs in enumerate(ratios)]


@pytest.mark.parametrize(("kind", "spread"), [("dense", 0.1), ("moe", 0.3)])
def test_error_bars_cover_ninety_percent_of_runs_from_new_sources(kind: str, spread: float) -> None:
    bar = ErrorBar(*interval(draw_sources(0, "dense", 0.1, 400) + draw_sources(1, "moe", 0.3, 400), kind))
    ratios = [ratio for new in draw_sources(2, kind, spread, 1000) for ratio in new.ratios]
    assert 0.85 < fmean(bar.low <= ratio <= bar.high for ratio in ratios) < 0.95


def test_one_large_accurate_source_barely_narrows_the_error_bar() -> None:
    others = draw_sources(0, "dense", 0.2, 100)
    lucky = Residuals("time", "moe", "lucky", False, (1.0,) * 5000)
    assert interval(others, "moe") == interval(others, "dense")
    assert interval([*others, lucky], "moe") == pytest.approx(interval(others, "dense"), rel=0.1)


def test_run_is_scored_with_error_bars_fitted_without_its_source(tmp_path: Path) -> None:
    groups = [group for group in stored_residuals() if group.quantity == "time"]
    rows = [{**GPT, "source": source} for source in sorted({"ours", *(group.source for group in groups)})]
    runs = score_file(write(tmp_path / "runs.csv", *rows)).predictions
    assert len({run.bar_s for run in runs}) > 1
    for run in runs:
        ends = interval([group for group in groups if group.source != run.row.source], "dense")
        assert run.bar_s == pytest.approx([end * run.predicted_s for end in ends])


@pytest.mark.parametrize(
    ("model", "layout", "kind"),
    [
        ("llama3-8b", Layout(tp=2, dp=4, shard=1), "dense"),
        ("llama3-8b", Layout(dp=8, shard=3), "fsdp"),
        ("llama3-8b", Layout(tp=2, dp=4, shard=3), "fsdp_tp"),
        ("mixtral-8x7b", Layout(dp=8, ep=8, shard=3), "moe"),
        ("bert-base", Layout(dp=8), "encoder_vision"),
    ],
)
def test_plan_uses_the_error_bars_of_its_category(model: str, layout: Layout, kind: str) -> None:
    plan = timed_plan(
        TrainingJob(find_model(model), 512, 8), cluster_of({"gpu": "h100", "nodes": 1, "per_node": 8}), layout
    )
    assert plan.kind == kind
    assert plan.bar_s == pytest.approx([end * plan.step_s for end in error_bar("time", kind)])
    total, high = plan.memory.total, plan.memory.total * error_bar("memory", kind).high
    verdicts = [plan.memory.verdict(capacity) for capacity in (total - 1, total + 1, high - 1, high + 1)]
    assert verdicts == ["does not fit", "tight", "tight", "fits"]


def test_coverage_is_reported_on_screen_and_in_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    slow = {**GPT, "step_time_s": "100", "peak_mem_gib": "1"}
    oom = {**GPT, "tp": "1", "dp": "256", "outcome": "OOM", "step_time_s": ""}
    plan_score(write(tmp_path / "runs.csv", GPT, GPT, GPT, slow, oom), json=tmp_path / "score.json", rows=True)
    assert "coverage 75.0%" in " ".join(capsys.readouterr().out.split())
    found = json.loads((tmp_path / "score.json").read_text())
    assert (found["checks"]["coverage"], found["checks"]["mem_coverage"]) == (0.75, 0.0)
    assert [row["covered"] for row in found["rows"]] == [True, True, True, False]
    assert [(row["quantity"], row["rows"]) for row in found["kinds"]] == [("time", 4), ("memory", 1)]
    assert [row["verdict"] for row in found["memory"]] == ["fits"] * 4 + ["does not fit"]


@pytest.mark.long
def test_the_stored_residuals_are_current_and_cover_the_published_runs() -> None:
    """After a change to the cost model, regenerate them as `trainingkit_lab.plan_score.refit` describes."""
    tuned, unseen = score_file(measured_runs()), score_file(measured_runs().with_name("unseen_runs.csv"))
    assert not {row["source"] for row in tuned.sources} & {row["source"] for row in unseen.sources}
    current = group_residuals(tuned, tuned=True) + group_residuals(unseen, tuned=False)
    for now, stored in zip(current, stored_residuals(), strict=True):
        assert now._replace(ratios=()) == stored._replace(ratios=())
        assert now.ratios == pytest.approx(stored.ratios, rel=0.02), now.source
    assert 0.85 <= coverage(tuned.predictions + unseen.predictions) <= 0.95
    assert 0.85 <= coverage(tuned.memory + unseen.memory) <= 0.95
    assert tuned.checks["oom_called_fit"] == unseen.checks["oom_called_fit"] == 0
