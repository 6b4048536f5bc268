"""Which layouts `bench layouts` compares, and how it scores them."""

from __future__ import annotations

import math

import pytest

from trainingkit_lab.bench.suite.layouts import (
    AUTO,
    OUT_OF_MEMORY,
    LayoutsSettings,
    Timing,
    list_layouts,
    speedup,
    summarize,
)
from trainingkit_lab.bench.suite.layouts.chats import ALONE, PIPELINE, REPLICAS, ChatLaunch, summarize_chats
from trainingkit_lab.bench.workers import TimeLimit


def compute_checks(step_s: dict[str, float], crashed: str = "") -> dict[str, float]:
    """Return the benchmark's check values for four hosts on which only the layouts in `step_s` fit in memory."""
    timings = {name: Timing(layout=name, failure=OUT_OF_MEMORY) for name in list_layouts([1.0] * 4)}
    timings |= {name: Timing(layout=name, step_s=[99.0, each, each]) for name, each in step_s.items()}
    timings |= {crashed: Timing(layout=crashed, failure="RuntimeError")} if crashed else {}
    result = summarize(LayoutsSettings(), ({"islands": timings}, TimeLimit(None)))
    assert len(result.rows) == 1 + 10
    return {check.name: check.value for check in result.checks}


def test_heuristic_baseline_uses_the_smallest_shard_degree_that_fits() -> None:
    step_s = {AUTO: 2.0, "2 x replicate, 2 x shard": 8.0, "4 x shard": 6.0, "4 x pipeline": 1.0}
    assert compute_checks(step_s) == {"vs_rule[islands]": 4.0, "of_best[islands]": 0.5}
    assert compute_checks(step_s | {"4 x replicate": 3.0})["vs_rule[islands]"] == 1.5


def test_auto_scores_zero_if_its_layout_does_not_fit() -> None:
    assert compute_checks({"4 x shard": 6.0}) == {"vs_rule[islands]": 0.0, "of_best[islands]": 0.0}


def test_speedup_check_is_omitted_if_the_baseline_layout_crashes() -> None:
    assert compute_checks({AUTO: 2.0, "4 x shard": 6.0}, crashed="4 x replicate") == {}
    assert compute_checks({AUTO: 2.0, "4 x shard": 6.0}, crashed="4 x tensor") == {"vs_rule[islands]": 3.0}


def test_a_speedup_uses_all_steady_steps_of_both_launches() -> None:
    auto = Timing(layout=AUTO, step_s=[9.0, 9.0, 9.0, 1.0, 2.0, 3.0])
    found = speedup(auto, Timing(layout="2 x shard", step_s=[9.0, 6.0, 6.0]))
    assert found.value == pytest.approx(3.0) and 0 < found.low < 3.0 < found.high
    assert math.isnan(speedup(auto, Timing(layout="2 x shard", step_s=[9.0, 6.0])).low)


def test_chosen_layout_is_compared_only_with_measured_alternatives() -> None:
    tokens = {"real_tokens": [100, 200], "computed_tokens": [120, 210]}
    launches = [
        ChatLaunch(layout=ALONE, memory_gb=None, step_s=[6, 12]),
        ChatLaunch(layout=REPLICAS, memory_gb=3, is_chosen=True, step_s=[5, 10]),
        ChatLaunch(layout=PIPELINE, memory_gb=3, step_s=[4, 8], **tokens),
        ChatLaunch(layout=PIPELINE, memory_gb=2, is_chosen=True),
        ChatLaunch(layout=REPLICAS, memory_gb=2, step_s=[9, 9]),
        ChatLaunch(layout=REPLICAS, memory_gb=1, is_chosen=True, step_s=[9, 9]),
    ]
    found = {check.name: check.value for check in summarize_chats(launches).checks}
    expected = {"computed_tokens": 1.1, "stage_speedup": 1.5, "of_best[3 GB]": 0.8, "of_best[2 GB]": 0}
    assert found == pytest.approx(expected)


def test_host_speeds_are_passed_only_to_pipelines_on_unequal_hosts() -> None:
    assert [name for name, each in list_layouts((0.9, 0.3)).items() if "balance" in each] == ["2 x pipeline"]
    assert not any("balance" in each for each in list_layouts((0.9, 0.9)).values())
