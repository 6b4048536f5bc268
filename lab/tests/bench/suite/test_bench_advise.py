"""`bench advise` judges predictions by the measured medians, and runs in a lab."""

from __future__ import annotations

import math
import os

import pytest

from ranks.cli import run_cli
from trainingkit.advise.facts import StatedWorkload, estimate_inputs
from trainingkit.core.errors import ClusterError
from trainingkit.sync.auto.advice import advise
from trainingkit.sync.auto.forecast import Link
from trainingkit_lab.bench.paired import Turns
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.suite.advise import (
    TIMED_LEVELS,
    AdviseSettings,
    Comparison,
    level_name,
    link_check,
    link_rows,
    prediction_error,
    summarize,
)


def test_prediction_error_uses_the_bounds_of_the_measured_median():
    found = prediction_error(1.1, [1.0] * 5)
    assert (found.value, found.low, found.high) == pytest.approx((0.1, 0.1, 0.1))
    spread = prediction_error(1.0, [0.9, 0.95, 1.0, 1.1, 1.2])
    assert spread.value == 0.0 and spread.low == 0.0 and spread.high > 0.05
    assert math.isnan(prediction_error(1.0, [1.0] * 4).high)


def make_comparison(factor: float = 1.0, turns: int = 5) -> Comparison:
    """Return a comparison whose measured step times are `factor` times the predicted ones."""
    facts = estimate_inputs(StatedWorkload(params=1_000_000, step_s=0.5, ranks=4, link=Link(1e6)), TIMED_LEVELS)
    made = Turns()
    for number in range(turns):
        made.add("none", number, 0.5)
        for row in advise(facts.situation).rows:
            made.add(level_name(row.level), number, factor * row.step_s)
    said = {level_name(row.level): row.sent_bytes for row in advise(facts.situation).rows}
    return Comparison("8mbit", facts.to_json(), made, said)


def test_link_check_requires_accurate_levels_and_enough_trials():
    assert link_check(make_comparison()).holds and link_check(make_comparison()).value == pytest.approx(0.0, abs=1e-9)
    far = link_check(make_comparison(1.25))
    assert far.name == "advise_error@8mbit" and far.value == pytest.approx(0.2) and not far.holds
    assert not link_check(make_comparison(turns=4)).holds
    rows = link_rows(make_comparison(1.25))
    assert [row["rung"] for row in rows] == ["no exchange", *map(level_name, TIMED_LEVELS)]
    assert rows[1]["error"] == pytest.approx(-0.2) and rows[1]["sent_mb"] == rows[1]["said_mb"]


def test_error_names_the_compression_level_that_could_not_be_timed():
    broken = make_comparison()
    broken.turns.failed["all|bf16"] = "rank 1: Connection reset"
    with pytest.raises(ClusterError, match="could not be timed") as caught:
        summarize(AdviseSettings(), [broken])
    assert caught.value.field == "all|bf16" and "Connection reset" in str(caught.value)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="a lab of this test needs root")
@pytest.mark.usefixtures("can_lab")
def test_the_bench_predicts_and_measures_in_a_lab(tmp_path):
    argv = ["bench", "advise", "--hosts", "2", "--scale", "tiny", "--link", "20mbit", "--rounds", "2"]
    done = run_cli([*argv, "--json", "advise.json"], cwd=tmp_path, deadline_s=110)
    assert done.code == 1, done.stderr  # two rounds give no bounds
    result = read(tmp_path / "advise.json")
    rows = {row["rung"]: row for row in result.rows}
    assert set(rows) == {"no exchange", *map(level_name, TIMED_LEVELS)}
    for level in TIMED_LEVELS:
        row = rows[level_name(level)]
        assert row["said_mb"] == pytest.approx(row["sent_mb"], rel=0.05), level
        assert row["measured_s"] > 0 and row["turns"] == 2
    assert 10 < result.facts["20mbit"]["link_mbit_s"] < 20.5
    assert 1.0 <= result.facts["20mbit"]["stretch"] < 2.0
    assert rows["plain DDP"]["predicted_s"] > rows["all|int8(block=64)"]["predicted_s"]
    assert result.checks[0].name == "advise_error@20mbit" and "advise_error@20mbit" in done.stdout
    assert "warm-up: " in done.stderr
