"""The shared result format: checks are judged by their bounds, results round-trip, and other files are refused."""

from __future__ import annotations

import json
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trainingkit.core.errors import ConfigError
from trainingkit.core.section import check
from trainingkit_lab.bench.result import (
    Check,
    Result,
    describe_aa,
    judge,
    make_check,
    make_result,
    read,
    write,
)
from trainingkit_lab.bench.stats import Interval
from trainingkit_lab.bench.suite import codec


def make_example_result(**more) -> Result:
    checks = [make_check("kept_share", Interval(0.97, 0.955, 0.99), ">= 0.95")]
    rows = [{"contender": "ours", "step_s": 1.25, "error": "", "curve": [[0.0, 5.5]]}]
    return make_result("network", command="trainingkit bench network", checks=checks, rows=rows, **more)


@given(st.floats(0.1, 2), st.floats(0, 0.5), st.floats(0.1, 2))
def test_check_is_judged_by_its_pessimistic_bound(value, half, goal):
    goal = round(goal, 3)
    low, high = value - half, value + half
    assert judge(f">= {goal}", low, high) is (low >= goal)
    assert judge(f"<= {goal}", low, high) is (high <= goal)


def test_check_without_bounds_fails():
    found = make_check("kept_share", Interval(0.99, math.nan, math.nan), ">= 0.95")
    assert (found.low, found.high, found.holds) == (None, None, False)


def test_check_cannot_pass_if_the_confidence_bounds_miss_the_goal():
    values = {"name": "kept_share", "value": 0.97, "low": 0.94, "high": 1.0, "unit": "ratio", "goal": ">= 0.95"}
    with pytest.raises(ConfigError, match=r"holds = False for goal >= 0\.95 and bounds 0\.94, 1\.0"):
        check(Check, {**values, "holds": True}, field="checks")
    with pytest.raises(ConfigError, match="invalid value"):
        check(Check, {**values, "holds": False, "goal": "better"}, field="checks")


def test_result_round_trips_through_json(tmp_path):
    path = tmp_path / "results" / "network.json"
    result = make_example_result(
        aa=describe_aa(Interval(1.001, 0.99, 1.01), 14, "none"), facts={"rho": 3.5}, notes=["mind"]
    )
    write(result, path)
    assert read(path) == result
    table = json.loads(path.read_text())
    assert set(table) >= {"checks", "rows", "machine", "versions", "aa", "command", "date"}
    assert set(table["checks"][0]) == {"name", "value", "low", "high", "unit", "goal", "holds", "bounds"}
    assert result.quiet
    assert result.holds
    assert table["aa"]["holds"] is True


def test_noisy_measurements_fail_the_result():
    result = make_example_result(aa=describe_aa(Interval(1.0, 0.95, 1.04), 14, "none"))
    assert result.checks[0].holds
    assert not result.quiet
    assert not result.holds


def test_unserializable_result_is_refused_and_leaves_no_file(tmp_path):
    path = tmp_path / "x.json"
    for bad in (math.nan, math.inf):
        with pytest.raises(ConfigError, match="result cannot be written"):
            write(make_example_result().model_copy(update={"rows": [{"step_s": bad}]}), path)
    assert list(tmp_path.iterdir()) == []


def test_reading_a_non_result_file_raises(tmp_path):
    path = tmp_path / "x.json"
    with pytest.raises(ConfigError, match="not a benchmark result") as caught:
        read(path)
    assert caught.value.next_step == "Make it again: trainingkit bench network --json FILE"
    path.write_text("{")
    with pytest.raises(ConfigError, match="not a benchmark result"):
        read(path)
    path.write_text(json.dumps({"bench": "x", "surprise": 1}))
    with pytest.raises(ConfigError):
        read(path)


def test_codec_benchmark_uses_the_shared_result_format(tmp_path):
    settings = codec.CodecSettings(size="64KiB", rounds=6)
    result = codec.summarize(settings, codec.time_on_cpu(settings, kernel="torch"))
    assert len(result.checks) == 3 * len(codec.codecs()) + 1
    assert {found.goal for found in result.checks} == set(codec.GOALS.values())
    assert result.quiet
    write(result, tmp_path / "codec.json")
    assert read(tmp_path / "codec.json").rows == result.rows
