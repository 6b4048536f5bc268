"""`bench rates` trains at five rates, resumes from its cache, and compares the derived rate with the best."""

from __future__ import annotations

from pathlib import Path

import pytest

from ranks.cli import run_cli
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.suite.rates import FACTORS, RatesSettings, summarize


@pytest.mark.parametrize(("derived", "gap", "holds"), [(1.9, 0, True), (2.01, 0.5, True), (2.04, 2, False)])
def test_gap_is_relative_to_the_best_rate(derived: float, gap: float, holds: bool) -> None:
    row = {"corpus": "text", "size": "1M", "x0.25": 2.5, "x0.5": 2.2, "x1": derived, "x2": 2.0, "x4": 3.0}
    result = summarize(RatesSettings(), [row])
    assert result.checks[0].value == pytest.approx(gap) and result.holds == holds


@pytest.mark.long
def test_each_rate_is_trained_once(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("".join(f"line {number} of {number**2 % 997}\n" for number in range(3000)))
    command = "bench rates --data text.txt --sizes 150K --tokens 3K --cache cache --json rates.json"
    written = []
    for _ in range(2):
        ended = run_cli(command.split(), cwd=tmp_path)
        assert (tmp_path / "rates.json").exists(), ended.stderr
        written.append({path: path.stat().st_mtime_ns for path in (tmp_path / "cache").glob("*.json")})
    (row,) = read(tmp_path / "rates.json").rows
    assert len({row[f"x{factor}"] for factor in FACTORS}) == len(written[0]) == 5 and written[0] == written[1]
