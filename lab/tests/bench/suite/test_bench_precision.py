"""`bench precision`: its checks on known measurements, and a small pair of training runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from trainingkit_lab.bench.suite.precision import PrecisionMeasurements, PrecisionSettings, summarize
from trainingkit_lab.bench.suite.precision.training import (
    Costs,
    Pair,
    SelectionTimes,
    decoder,
    flop_shares,
    time_selection,
    train_pair,
)
from trainingkit_lab.bench.suite.precision.useful_steps import UsefulSteps

PAIRS = [Pair(model, seed, 2.0, 2.002, 0.86, {"fp8": 28}, 28) for model in ("decoder", "vit") for seed in range(3)]
MEMORY = {"fp32": {"activations": 80, "weights": 20}, "few bits": {"activations": 40, "weights": 15}}


def test_measurements_are_summarized_as_checks() -> None:
    selection = SelectionTimes([1.0] * 9, [1.001] * 9, [1.257] * 9, [0.001] * 9, [0.129] * 9)
    useful = UsefulSteps(300, {"nan": 10}, {"values": 100}, 340, 0.4, 0.6)
    result = summarize(PrecisionSettings(), PrecisionMeasurements(PAIRS, Costs(MEMORY, selection, [], {}), useful))
    checks = {each.name: each for each in result.checks}
    assert checks["quality_gap"].value == pytest.approx(0.001)
    assert checks["low_share"].value == 0.86
    assert checks["ram_saving"].value == pytest.approx(0.45)
    assert checks["choosing_cost"].value == pytest.approx(0.003)
    assert checks["choosing_cost_inside"].value == pytest.approx(0.002)
    assert checks["useful_steps"].value == 1.45
    assert result.holds
    assert "not on this machine" in result.facts["speedup"]
    fast = summarize(PrecisionSettings(), PrecisionMeasurements(PAIRS, Costs(MEMORY, selection, [2.0] * 9, {}), useful))
    assert {each.name: each.value for each in fast.checks}["speedup"] == 2.0
    costs = Costs(MEMORY, selection, [0.8] * 9, {}, auto_dtype="fp32")
    slow = summarize(PrecisionSettings(), PrecisionMeasurements(PAIRS, costs, useful))
    assert slow.holds and slow.facts["bf16_speedup"] == 0.8


def test_paired_runs_have_similar_losses_and_layers_switch_to_fp8(tmp_path: Path) -> None:
    job = decoder("tiny", tmp_path)
    seen: list[int] = []
    pair = train_pair("decoder", job, 0, 4, seen.append)
    assert seen == [0, 1, 2, 3]
    assert abs(pair.gap) < 0.01
    assert pair.formats == {"fp8": 7}
    work = sum(flop_shares(job, job.build(0)).values())
    assert 0.3 < work < 1.0
    assert pair.low == pytest.approx(work / 2)


def test_format_selection_time_is_part_of_the_step_time(tmp_path: Path) -> None:
    times = time_selection(decoder("tiny", tmp_path), rounds=3)
    for inside, steps in ((times.inside_watched, times.watched), (times.inside_sampled, times.sampled)):
        assert all(0.0 < part < whole for part, whole in zip(inside, steps, strict=True))
    assert min(times.inside_sampled) > min(times.inside_watched)
