"""The planner's bench: checks by name, goals, rows by source, what was excluded."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.planner_rows import GPT, write
from trainingkit.bench.planner import GOALS, run
from trainingkit.cli.bench.planner import measured_runs
from trainingkit.planner.score.rows import read_rows


@pytest.mark.long
def test_all_checks_by_name_with_their_goals(tmp_path: Path) -> None:
    file = write(
        tmp_path / "runs.csv", GPT, {**GPT, "id": "A2", "peak_mem_gib": "40"}, {**GPT, "id": "A3", "gpu": "TPUv4"}
    )
    unseen = write(tmp_path / "unseen.csv", {**GPT, "source": "Others", "step_time_s": "1000"})
    result = run(file, command="trainingkit bench planner", unseen=unseen)
    names = {"mape_factor", "coverage", "coverage_max", *GOALS}
    assert {check.name for check in result.checks} == names | {"mem_coverage", "mem_coverage_max"}
    covered = {check.goal: (check.value, check.holds) for check in result.checks if check.name.startswith("coverage")}
    assert covered == {">= 0.85": (2 / 3, False), "<= 0.95": (2 / 3, True)}
    assert result.facts["unseen_coverage"] == 0
    bare = run(write(tmp_path / "bare.csv", GPT), command="trainingkit bench planner")
    assert {check.name for check in bare.checks} == names - {"mem_mape"}
    assert bare.rows[-1]["source"] == "mean of sources"
    assert result.rows[-1]["source"] == "unseen: mean of sources"
    assert result.facts["file"] == "runs.csv"
    assert any("TPUv4" in note for note in result.notes)
    search = next(check for check in result.checks if check.name == "search_s")
    assert search.goal == "<= 5.0000"
    assert 0 < search.value < 60


@pytest.mark.parametrize(("name", "count"), [("published_runs.csv", 493), ("unseen_runs.csv", 65)])
def test_the_measured_runs_are_in_the_repository_and_described(name: str, count: int) -> None:
    file = measured_runs().with_name(name)
    rows = read_rows(file)
    assert len(rows) == count
    described = file.with_name("README.md").read_text(encoding="utf-8")
    assert all(f"`{column}`" in described for column in rows[0].cells)
    assert all(f"| {row.source} |" in described for row in rows)
