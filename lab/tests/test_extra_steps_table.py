"""The table of extra steps is current, and "auto" charges what the stored results have measured."""

import json
import statistics
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from trainingkit.sync.auto.extra_steps import Pretraining, typical_extra_steps
from trainingkit.sync.auto.levels import LOCAL_STEP_LEVELS, SHORT_DELAY_LEVELS, Level, adapt_levels
from trainingkit_lab.extra_steps import TABLE_FILE, build_table, format_module

RESULTS = Path(__file__).parents[2] / "benchmarks" / "results"


def measure_extra_steps(file: str, level: Level, hosts: int) -> float:
    rows = json.loads((RESULTS / file).read_text())["rows"]
    rows = [row for row in rows if row["hosts"] == hosts and row["task"] not in ("classes", "languages")]
    rows = [row for row in rows if Level.from_name(row["method"]).bits_per_step == level.bits_per_step]
    return 1 / statistics.median(row["worth"] for row in rows if Level.from_name(row["method"]).tau == level.tau) - 1


def test_table_is_current() -> None:
    is_current = TABLE_FILE.read_text(encoding="utf-8") == format_module(build_table(RESULTS))
    assert is_current, "Run: python -m trainingkit_lab.extra_steps benchmarks/results"


@pytest.mark.parametrize("level", [SHORT_DELAY_LEVELS[0], LOCAL_STEP_LEVELS[2]], ids=str)
def test_two_replicas_are_charged_the_steps_of_the_median_task(level: Level) -> None:
    assert typical_extra_steps(level) == pytest.approx(measure_extra_steps("streaming.json", level, 2), abs=0.002)


def test_eight_replicas_from_scratch_are_charged_the_measured_steps() -> None:
    level = replace(SHORT_DELAY_LEVELS[2], reply=0.125, scale_mean=True)
    measured = measure_extra_steps("streaming-hosts.json", level, 8)
    assert Pretraining(8, uses_muon=False).extra_steps(level, {}) == pytest.approx(measured, abs=0.002)


@pytest.mark.parametrize("level", [SHORT_DELAY_LEVELS[0], LOCAL_STEP_LEVELS[2]], ids=str)
def test_only_a_long_run_with_muon_is_charged_as_little_as_the_median_task(level: Level) -> None:
    rows = json.loads((RESULTS / "streaming-hosts.json").read_text())["rows"]
    (worth,) = (row["worth"] for row in rows if (row["task"], row["method"]) == ("muon", str(level)))
    median = Pretraining(2, uses_muon=False).extra_steps(level, {})
    long, short = (Pretraining(2, uses_muon=True, steps=steps).extra_steps(level, {}) for steps in (2000, 200))
    assert long == pytest.approx(max(median, 1 / worth - 1), abs=0.002)
    assert short > long


@pytest.mark.parametrize("level", adapt_levels([*SHORT_DELAY_LEVELS, *LOCAL_STEP_LEVELS], 8, is_lockstep=True), ids=str)
def test_a_further_replica_never_lowers_the_charge(level: Level) -> None:
    charges = [typical_extra_steps(level, replicas) for replicas in range(3, 40)]
    assert charges == sorted(charges)


def test_unmeasured_replicas_cost_steps_by_their_square_root() -> None:
    level = replace(LOCAL_STEP_LEVELS[5], reply=1.0, scale_mean=True)
    assert typical_extra_steps(level, 64) == pytest.approx(2 * typical_extra_steps(level, 16))


@pytest.mark.parametrize("replicas", [2, 3, 4, 8, 16, 40])
@pytest.mark.parametrize("levels", [SHORT_DELAY_LEVELS, LOCAL_STEP_LEVELS], ids=["short", "long"])
def test_no_level_costs_fewer_steps_than_a_denser_one_or_than_two_replicas_measured(
    levels: list[Level], replicas: int
) -> None:
    adapted = [level for level in adapt_levels(levels, replicas, is_lockstep=True) if not level.reply]
    charges = [typical_extra_steps(level, replicas) for level in adapted]
    assert all(0 < denser <= sparser for denser, sparser in pairwise(charges))
    assert (
        min(charges)
        >= measure_extra_steps("streaming.json", replace(SHORT_DELAY_LEVELS[0], tau=levels[0].tau), 2) - 0.002
    )
