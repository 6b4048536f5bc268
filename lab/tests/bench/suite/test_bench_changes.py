"""The benchmark of changing link rates: its checks on known measurements, and a small run in a lab."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import TypeAdapter

from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.render import render_bench
from trainingkit_lab.bench.result import read, write
from trainingkit_lab.bench.suite.changes import BENCHMARK, ChangesMeasurements, ChangesSettings, Phase, summarize

SPEC = ChangesSettings(rates=("100mbit", "10mbit"), steps=80)


def make_measurements(*, late: bool = False, behind: float = 1.01, same: bool = True) -> ChangesMeasurements:
    """Return a run that switches codec when its link slows down. With `late`, it switches twice more."""
    calm = Phase("100mbit", 0, 80, "all|int4(block=64)", "all|int4(block=64)", 1.0)
    moves = [(83, "the link went from 100 to 10 Mbit/s")]
    moves += [(step, "again") for step in (120, 130)] if late else []
    moved = Phase("10mbit", 80, 160, "all|int3(block=64), normalised", "all|int4(block=64)", behind, moves)
    return ChangesMeasurements([calm, moved], same_decisions=same, same_bits=same)


def test_checks_pass_when_compression_follows_the_link() -> None:
    result = summarize(SPEC, make_measurements())
    values = {check.name: check.value for check in result.checks}
    assert values["steps_to_rung@100mbit"] == 0.0 and values["steps_to_rung@10mbit"] == 3.0
    assert values["moves_per_50_after@10mbit"] == 0.0 and result.holds


@pytest.mark.parametrize(
    ("given", "fails"),
    [
        (make_measurements(late=True), {"steps_to_rung@10mbit", "moves_per_50_after@10mbit"}),
        (make_measurements(behind=1.2), {"behind_right@10mbit"}),
        (make_measurements(same=False), {"same_decisions", "replay_same_bits"}),
    ],
)
def test_link_change_checks_fail_on_the_matching_faulty_measurement(
    given: ChangesMeasurements, fails: set[str]
) -> None:
    result = summarize(SPEC, given)
    assert {check.name for check in result.checks if not check.holds} == fails


def test_result_round_trips_through_json_and_renders(tmp_path: Path) -> None:
    adapter = TypeAdapter(ChangesMeasurements)
    again = adapter.validate_json(adapter.dump_json(make_measurements()))
    assert again == make_measurements()
    result = summarize(SPEC, again)
    write(result, tmp_path / "changes.json")
    assert read(tmp_path / "changes.json") == result
    assert "the link went from 100 to 10 Mbit/s" in render_bench(result)


def test_invalid_rate_raises_config_error() -> None:
    with pytest.raises(ConfigError) as caught:
        BENCHMARK.run(ChangesSettings(rates=("fast",)))
    assert caught.value.field == "--rates"


@pytest.mark.slow
def test_small_run_agrees_across_ranks_and_replays_bitwise() -> None:
    """The chosen level is not checked, because the timings of 20 ms steps are mostly noise."""
    result = BENCHMARK.run(ChangesSettings(rates=("100mbit", "10mbit", "100mbit"), steps=20, scale="tiny"))
    held = {check.name: check.holds for check in result.checks}
    assert held["same_decisions"] and held["replay_same_bits"]
    assert [row["rate"] for row in result.rows] == ["100mbit", "10mbit", "100mbit"]
