"""`bench recovery`: its checks on known measurements, and a small end-to-end run."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import TypeAdapter

from trainingkit import cli
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.suite.recovery import (
    RecoveryMeasurements,
    RecoverySettings,
    Round,
    SeedLosses,
    TrialTimes,
    cpu_overhead,
    summarize,
)


def make_measurements(journal_share: float, snapshot_cpu_s: float) -> RecoveryMeasurements:
    """Return seven rounds on two busy cores. A trial takes 6 s, or 12 CPU seconds, plus the given overheads."""
    journal = 12.0 * (1 + journal_share)
    cpu = TrialTimes(plain=(12.0, 12.0), journal=(journal, journal), snapshot=(journal, journal + 2 * snapshot_cpu_s))
    wall = TrialTimes(plain=(6.0, 6.0), journal=(6.0, 6.0), snapshot=(6.3, 6.3))
    return RecoveryMeasurements(
        [Round(cpu, wall, 0.01)] * 7,
        journal_bytes=51.0,
        wire_bytes=100.0,
        trained_per_s=2.0,
        replayed_per_s=30.0,
    )


def test_measurements_are_summarized_as_checks() -> None:
    measured = make_measurements(0.005, 0.3)
    measured.losses = [
        SeedLosses(0, 2.0, 2.0, 30, "a"),
        SeedLosses(1, 2.2, 2.3, 31, "b"),
        SeedLosses(2, 2.1, 2.1, 32, "c"),
    ]
    result = summarize(RecoverySettings(), measured)
    checks = {check.name: check for check in result.checks}
    assert checks["cpu_overhead"].value == pytest.approx(0.01) and checks["cpu_overhead"].holds
    assert checks["replay_rate"].value == 15.0 and checks["replay_rate"].holds
    assert checks["journal_vs_wire"].value == pytest.approx(0.51) and checks["journal_vs_wire"].holds
    assert checks["loss_sigmas"].value == pytest.approx(2.0)
    assert [row["cpu_overhead"] for row in result.rows[:2]] == [0.01, 0.02]
    assert [row["wall_overhead"] for row in result.rows[:2]] == [0.01, 0.03]
    assert (result.rows[0]["journal_share"], result.rows[0]["snapshot_cpu_s"]) == (0.005, 0.3)
    assert result.rows[3] == {
        "seed": 1, "loss": 2.2, "loss_after_recovery": 2.3, "killed_after": 31, "replayed": "b"
    }  # fmt: skip
    assert not summarize(RecoverySettings(), make_measurements(0.005, 1.2)).holds


def test_frequent_snapshots_cost_more_despite_noisy_rounds() -> None:
    """The noise in the snapshot's cost and in the journal's cost falls in different rounds."""
    dear, cheap = make_measurements(0.08, -3.0).rounds[:1], make_measurements(0.0, 0.6).rounds[:1]
    rounds = [*dear * 2, *cheap * 3, *make_measurements(0.0, 3.0).rounds[:2]]
    often, seldom = cpu_overhead(rounds, 10.0), cpu_overhead(rounds, 30.0)
    assert (seldom.value, often.value) == (pytest.approx(0.01), pytest.approx(0.03))
    assert often.high > seldom.high


def test_measurements_round_trip_through_json() -> None:
    adapter = TypeAdapter(RecoveryMeasurements)
    assert adapter.validate_json(adapter.dump_json(make_measurements(0.01, 0.5))) == make_measurements(0.01, 0.5)


@pytest.mark.slow
@pytest.mark.timeout(900)  # it starts seven jobs from scratch
def test_small_run_reports_all_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    small = ["--scale", "tiny", "--intervals", "0.5", "--rounds", "2", "--seeds", "2", "--json", "r.json"]
    with pytest.raises(SystemExit):
        cli.main(["bench", "recovery", *small])
    result = read(tmp_path / "r.json")
    assert {check.name for check in result.checks} == {
        "cpu_overhead", "replay_rate", "journal_vs_wire", "loss_sigmas"
    }  # fmt: skip
    assert result.facts["replayed_steps"] == 60
    assert all("replayed" in row["replayed"] for row in result.rows if "seed" in row)
