"""`bench planner`: its checks and goals, and the measured runs that it reads."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.planner_rows import GPT, write
from trainingkit_lab.bench.suite.planner import BENCHMARK, GOALS, PlannerSettings, measured_runs
from trainingkit_lab.plan_score.rows import read_rows


@pytest.mark.long
def test_result_lists_every_check_with_its_goal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    data = tmp_path / "benchmarks" / "data"
    data.mkdir(parents=True)
    write(
        data / "published_runs.csv", GPT, {**GPT, "id": "A2", "peak_mem_gib": "40"}, {**GPT, "id": "A3", "gpu": "TPUv4"}
    )
    write(data / "unseen_runs.csv", {**GPT, "source": "Others", "step_time_s": "1000"})
    result = BENCHMARK.run(PlannerSettings())
    names = {"mape_factor", "coverage", "coverage_max", *GOALS}
    assert {check.name for check in result.checks} == names | {"mem_coverage", "mem_coverage_max"}
    covered = {check.goal: (check.value, check.holds) for check in result.checks if check.name.startswith("coverage")}
    assert covered == {">= 0.85": (2 / 3, False), "<= 0.95": (2 / 3, True)}
    assert result.facts["unseen_coverage"] == 0
    bare = BENCHMARK.run(PlannerSettings(file=write(tmp_path / "bare.csv", GPT)))
    assert {check.name for check in bare.checks} == names - {"mem_mape"}
    assert bare.rows[-1]["source"] == "mean of sources"
    assert result.rows[-1]["source"] == "unseen: mean of sources"
    assert (result.facts["file"], bare.facts["file"]) == ("published_runs.csv", "bare.csv")
    assert any("TPUv4" in note for note in result.notes)
    search = next(check for check in result.checks if check.name == "search_s")
    assert search.goal == "<= 5.0000"
    assert 0 < search.value < 60


@pytest.mark.parametrize(("name", "count"), [("published_runs.csv", 488), ("unseen_runs.csv", 65)])
def test_planner_reference_runs_are_bundled_and_documented(name: str, count: int) -> None:
    file = measured_runs().with_name(name)
    rows = read_rows(file)
    assert len(rows) == count
    described = file.with_name("README.md").read_text(encoding="utf-8")
    assert all(f"`{column}`" in described for column in rows[0].cells)
    assert all(f"| {row.source} |" in described for row in rows)
    for row in rows:
        assert re.match(r"[\w-]+/[\w.-]+[@:]", row.text("location")) and row.text("verified") != "no", row.name
        assert "from memory" not in " ".join(row.cells.values()), row.name
