"""`bench balance`: its checks on known measurements, and a small end-to-end run."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from trainingkit import cli
from trainingkit.core.errors import ConfigError
from trainingkit.parallel.stage_partition import StagePartition
from trainingkit_lab.bench.result import Result, read
from trainingkit_lab.bench.suite.balance import (
    BalanceSettings,
    Measurements,
    ReplicaTimes,
    Scenario,
    StageTimes,
    summarize,
    time_scenarios,
)
from trainingkit_lab.bench.workers import TimeLimit, Worker, prepare_call


def make_scenarios(balanced: float) -> list[Scenario]:
    """Return scenarios with equal and 4:4:4:1 speeds. In the latter, "auto" reaches `balanced` of 13 samples/s."""
    rates = {"off": [4.0] * 6, "auto": [balanced] * 6, "every": [12.4] * 6}
    rates |= {"auto without slowest": [12.0] * 6, "every without slowest": [11.8] * 6}
    idle = {"off": [0.56] * 6, "auto": [0.04] * 6, "every": [0.02] * 6}
    shares = [(100, [8, 8, 8, 8]), (106, [9, 9, 9, 5]), (109, [10, 10, 10, 2])]
    even = Scenario([1, 1, 1, 1], [], [], {"off": [13.0] * 6, "auto": [13.0] * 6}, idle, 10, [(10, [8] * 4)])
    return [even, Scenario([4, 4, 4, 1], [4.0, 4.0, 4.0, 1.0], [4.0, 4.0, 4.0, 0.8], rates, idle, 100, shares)]


def summarize_scenarios(measured: list[Scenario], stages: StageTimes | None = None) -> Result:
    return summarize(BalanceSettings(), Measurements(TimeLimit(None), measured, stages))


def test_measurements_are_summarized_as_checks() -> None:
    checks = {each.name: each for each in summarize_scenarios(make_scenarios(12.6)).checks}
    assert checks["vs_plain@1:1:1:1"].value == 1.0
    assert checks["vs_equal_split@4:4:4:1"].value == pytest.approx(3.15)
    assert checks["vs_dropping_slowest@4:4:4:1"].value == pytest.approx(12.6 / 12.0)
    assert checks["vs_dropping_slowest@4:4:4:1, every(4)"].value == pytest.approx(12.4 / 11.8)
    assert checks["of_ideal@4:4:4:1"].value == pytest.approx(12.6 / 13)
    assert checks["of_apart@4:4:4:1"].value == pytest.approx(12.6 / 12.8)
    assert checks["mean_idle@4:4:4:1"].value == 0.04
    assert checks["of_ideal@4:4:4:1, every(4)"].value == pytest.approx(12.4 / 13)
    assert checks["mean_idle@4:4:4:1, every(4)"].value == 0.02
    assert checks["steps_to_balance@4:4:4:1"].value == 9
    assert all(each.holds for each in checks.values())
    assert not summarize_scenarios(make_scenarios(12.0)).holds


def test_results_are_labeled_with_measured_speeds() -> None:
    measured = make_scenarios(12.6)
    measured[1].alone = [7.4, 7.2, 7.4, 1.0]
    result = summarize_scenarios(measured)
    assert result.rows[1]["measured_speeds"] == "7.4:7.2:7.4:1.0" and "7.4:7.2:7.4:1.0" in result.notes[0]


def test_baseline_without_the_slowest_worker_keeps_the_global_batch_size() -> None:
    settings = BalanceSettings(speeds=("4:1:3:2",), cores=10)
    assert settings.caps([4, 1, 3, 2], "auto without slowest") == [4, 3, 2, 1]
    assert {"batch.size=32", "workers=3", "balance='auto'"} <= set(settings.overrides("auto without slowest"))


def test_selecting_a_contender_adds_its_baseline_and_checks() -> None:
    settings = BalanceSettings(workload="chats", contenders=("hidden",))
    assert list(settings.trial_steps()) == ["hidden", "hidden without slowest"]
    assert set(settings.overrides("hidden")) ^ set(settings.overrides("hidden without slowest")) == {
        "workers=4",
        "workers=3",
    }
    rates = {"hidden": [12.2] * 6, "hidden without slowest": [11.5] * 6}
    speeds, splits = [4.0, 4.0, 4.0, 1.0], ({"hidden": [5, 5, 5, 1]}, {"hidden": [5.1, 5.1, 5.1, 0.7]})
    measured = Scenario(speeds, speeds, speeds, rates, {name: [0.01] * 6 for name in rates}, 0, [], *splits)
    result = summarize(settings, Measurements(TimeLimit(None), [measured]))
    values = {each.name.removesuffix("@4:4:4:1, chats, hidden"): each.value for each in result.checks}
    expected = {"vs_dropping_slowest": 12.2 / 11.5, "of_ideal": 12.2 / 13, "of_apart": 12.2 / 13, "mean_idle": 0.01}
    assert values == pytest.approx(expected | {"first_split": 0.3 / 4}) and result.holds


@pytest.mark.parametrize(
    ("name", "codec"), [("hidden-int4", "hidden|all|int4"), ("overlapped", "every(4, tau=2)|none")]
)
def test_codec_variants_differ_only_in_the_codec_setting(name: str, codec: str) -> None:
    settings, speeds = BalanceSettings(contenders=(name,)), [4.0, 4.0, 4.0, 1.0]
    for contender in settings.trial_steps():
        hidden = settings.overrides(contender.replace(name, "hidden"))
        assert set(settings.overrides(contender)) - set(hidden) == {f"sync.codec={codec!r}"}
    rates = {name: [12.2] * 6, f"{name} without slowest": [11.5] * 6}
    checks = summarize_scenarios([Scenario(speeds, speeds, speeds, rates, rates)]).checks
    assert {each.name: each.value for each in checks}[f"of_ideal@4:4:4:1, {name}"] == pytest.approx(12.2 / 13)


def test_pipeline_balancing_result_has_a_check_and_a_table_row() -> None:
    """Six blocks take 1 s on rank 0 and 2 s on rank 1, so the ideal time for 12 blocks is 1.33 s."""
    cuts = [StagePartition((1.0,) * 12, blocks, "1f1b", 8).to_table() for blocks in ((6, 6), (8, 4))]
    result = summarize_scenarios(make_scenarios(12.6), StageTimes(cuts, [2.4] * 6, [1.6] * 6, compute_s=[1.0, 2.0]))
    assert result.checks[-1].name == "vs_equal_cut@2:1 stages" and result.checks[-1].value == pytest.approx(1.5)
    assert result.rows[-1]["ideal_per_s"] == 6.0 and result.rows[-1]["shares"] == "8:4 blocks, equal 6:6"


@pytest.mark.parametrize(("pair_s", "of_ideal", "holds"), [(2.1, 2 / 2.1, True), (3.0, 2 / 3, False)])
def test_unequal_replicas_are_compared_with_the_fast_one_alone(pair_s: float, of_ideal: float, holds: bool) -> None:
    """The fast replica takes 3 s alone, so the ideal step of the pair takes 2 s."""
    times = ReplicaTimes("shard", [3.0] * 7, [48]), ReplicaTimes("shard", [pair_s] * 7, [32, 16])
    result = summarize(BalanceSettings(replicas=("shard",)), Measurements(TimeLimit(None), [], replicas=(times,)))
    (check,) = result.checks
    assert check.value == pytest.approx(of_ideal)
    assert result.holds == holds
    assert result.rows[0]["shares"] == "32, 16"


def test_scenarios_round_trip_through_serialization() -> None:
    with prepare_call(time_scenarios, BalanceSettings()) as call:
        Worker(call.files.path).save(make_scenarios(12.0))
        assert call.value() == make_scenarios(12.0)


@pytest.mark.parametrize("speeds", ["1", "1:1,1:1:1", "1:0", "1:fast", "1:nan", ""])
def test_invalid_speeds_are_refused(speeds: str) -> None:
    with pytest.raises(ConfigError, match="speeds"):
        BalanceSettings.from_options({"speeds": speeds})


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="caps on processor time need root")
def test_small_balancing_benchmark_writes_a_result(tmp_path: Path) -> None:
    json = tmp_path / "balance.json"
    words = ["bench", "balance", "--speeds", "3:1", "--scale", "tiny", "--minutes", "2", "--no-stages"]
    with pytest.raises(SystemExit) as ended:
        cli.main([*words, "--json", str(json)])
    assert ended.value.code in (0, 1)
    [row] = read(json).rows
    assert row["speeds"] == "3:1"
    assert row["ideal_per_s"] > 0 and row["without_slowest_per_s"] > 0


@pytest.mark.slow
@pytest.mark.alone
def test_replica_benchmark_gives_the_slow_replica_fewer_samples(tmp_path: Path) -> None:
    json = tmp_path / "balance.json"
    with pytest.raises(SystemExit) as ended:
        cli.main(["bench", "balance", "--replicas", "shard", "--json", str(json)])
    assert ended.value.code in (0, 1)
    [row] = read(json).rows
    fast, slow = map(int, row["shares"].split(","))
    assert fast > slow and fast + slow == 48
