"""`bench parallel`: its checks, the pipeline bubble, and scoring of the planner's predictions."""

from __future__ import annotations

from pathlib import Path

import pytest

from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.render import render_bench
from trainingkit_lab.bench.result import read, write
from trainingkit_lab.bench.stats import prediction_error
from trainingkit_lab.bench.suite.parallel.link_scores import RESCORED, rescore, score_links
from trainingkit_lab.bench.suite.parallel.meshes import (
    Bubble,
    Layouts,
    MeshMeasurements,
    expected_bubble,
    summarize_meshes,
)


def make_measurements(off: float) -> MeshMeasurements:
    """Return synthetic measurements that move away from their targets as `off` grows above 1."""
    layouts = Layouts(
        parity={"4 x shard": 1e-6 * off**5, "4 x pipeline": 0.0},
        replica_share=0.14 * off,
        predicted_s={"4 x replicate": 1.0, "4 x shard": 2.0 * off},
        measured_s={"4 x replicate": [1.1] * 9, "4 x shard": [2.1] * 9},
    )
    peak_bytes = {"4 x shard": [int(300e6 * off)] * 4, "4 x replicate": [1_000_000_000] * 4}
    return MeshMeasurements(peak_bytes, Bubble(idle={4: [0.21 * off] * 9, 8: [0.12] * 9}), layouts)


@pytest.mark.parametrize(("off", "hold"), [(1.0, True), (1.7, False)])
def test_checks_pass_or_fail_with_the_measurements(tmp_path: Path, off: float, hold: bool) -> None:
    result = summarize_meshes(make_measurements(off))
    names = ["parity", "peak_share", "bubble_error", "plan_error", "replica_bytes"]
    assert [claim.name for claim in result.checks] == names
    assert [claim.holds for claim in result.checks] == [hold] * len(names)
    write(result, tmp_path / "parallel.json")
    assert read(tmp_path / "parallel.json") == result
    assert "plan error" in render_bench(result)


def test_unmeasured_quantities_get_no_check() -> None:
    result = summarize_meshes(MeshMeasurements(bubble=make_measurements(1.0).bubble))
    assert [claim.name for claim in result.checks] == ["bubble_error"]
    assert summarize_meshes(MeshMeasurements()).checks == []


def test_equal_stages_have_the_textbook_bubble() -> None:
    assert expected_bubble(4) == pytest.approx(0.2)
    assert expected_bubble(4, 4) == pytest.approx(3 / 7)
    assert prediction_error(0.2, [0.25] * 5).value == pytest.approx(0.2)


LINKS = Path(__file__).parents[4] / "benchmarks" / "results" / "parallel-links.json"


def test_the_planner_predicts_the_stored_steps_of_two_hosts() -> None:
    result = rescore(LINKS)
    ratios = [row["of_measured"] for row in result.rows if "alone" not in row["mesh"]]
    assert ratios == pytest.approx([1.0] * 21, abs=0.15)
    assert RESCORED in result.notes


def test_scored_steps_do_not_influence_the_predictions() -> None:
    raw = read(LINKS).facts["raw"]
    raw["rates"] = {"1000mbit": raw["rates"]["1000mbit"]}
    before = score_links(raw)
    raw["rates"]["1000mbit"]["measured_s"]["shard"] = [0.01] * 5
    after = score_links(raw)
    assert [row["predicted_s"] for row in after.rows] == [row["predicted_s"] for row in before.rows]
    assert [check.value > 10 for check in after.checks] == [True, True]


def test_a_result_without_link_measurements_cannot_be_rescored(tmp_path: Path) -> None:
    write(read(LINKS).model_copy(update={"facts": {}}), tmp_path / "parallel.json")
    with pytest.raises(ConfigError, match="no usable link measurements"):
        rescore(tmp_path / "parallel.json")
