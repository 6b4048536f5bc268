"""The measured speed of a run against its fastest host alone."""

from __future__ import annotations

import pytest

from trainingkit.cluster.speed import UNKNOWN, JobClock, SpeedMeter, SpeedReport, StepTimes, find_speedup


def measure(steps: list[StepTimes], period: int = 1, host_ranks: int = 1) -> float:
    meter = SpeedMeter(host_ranks)
    for step in steps:
        meter.add(step, "level", period)
    return meter.solo_speed


def test_speedup_compares_with_all_gpus_of_the_fastest_host() -> None:
    # Two GPUs that need 0.1 s per sample would take 0.7 s for the 14 samples, and 0.2 s for the update.
    fast = measure([StepTimes(1.0, 0.6, 0.2, 6, 14)] * 9, host_ranks=2)
    slow = measure([StepTimes(1.0, 0.6, 0.2, 2, 14)] * 9)
    idle = measure([StepTimes(1.0, 0.0, 0.2, 0, 14)] * 9)
    assert find_speedup([2 * fast, slow, idle]) == pytest.approx(0.9)
    assert find_speedup([fast + UNKNOWN, slow]) is None


def test_an_evaluation_is_ignored_but_a_periodic_exchange_is_counted() -> None:
    usual, long = StepTimes(1.0, 1.0, 0.0, 1, 2), StepTimes(9.0, 1.0, 0.0, 1, 2)
    steps = [usual] * 8 + [long]
    assert measure(steps) == pytest.approx(0.5)
    assert measure(steps, period=8) == pytest.approx(1.0)


@pytest.mark.parametrize("step_s", [0.1, 1.0, 5.0, 15.0])
def test_a_slowdown_is_reported_once_within_a_minute_of_steps(step_s: float) -> None:
    steps = int(60 / step_s) - 1
    speeds = [measure([StepTimes(step_s, step_s / factor, 0.0, 1, 2)] * steps) for factor in (1, 3)]
    report = SpeedReport(["slow", "fast"])
    assert report.take_news(speeds, "") and not report.take_news(speeds, "")
    assert "0.67 times that of the fastest host (fast) alone, so one host would be faster" in report.format(speeds, "")
    assert report.take_news(speeds, "It costs")


def test_a_job_counts_its_time_alone_its_join_and_its_merge(monkeypatch):
    monkeypatch.setattr("time.monotonic", lambda: 0.0)
    first = JobClock()
    monkeypatch.setattr("time.monotonic", lambda: 50.0)  # 40 s alone, and a pause of 10 s
    first.lose_since(40.0)
    joiner = JobClock()
    joiner.follow(first.elapsed_s, first.saved_s)
    monkeypatch.setattr("time.monotonic", lambda: 150.0)
    joiner.add_steps(100.0, 2.0, "a")
    assert joiner.gain() == pytest.approx((40 + 200) / 150)
    assert joiner.gain(remaining_s=30, speedup=2.0, merge_s=20) == pytest.approx((40 + 260) / 200)


def test_overall_speed_counts_the_start_and_slow_first_steps_but_not_an_evaluation() -> None:
    meter = SpeedMeter()
    for _ in range(3):
        meter.add(StepTimes(5.0, 1.0, 0.0, 1, 2), "synchronous")
    assert meter.overall_solo_speed(10.0) == UNKNOWN
    for step in range(20):
        seconds = 7.0 if step == 4 else 1.0
        meter.add(StepTimes(seconds, seconds, 0.0, 1, 2), "streaming")
    assert meter.solo_speed == pytest.approx(0.5)
    assert meter.overall_solo_speed(10.0) == pytest.approx((10 + 15 + 20 + 6) / (23 * 2 + 6))


@pytest.mark.parametrize(("compute_s", "alone_s"), [(7.0, 46), (1.0, 40)], ids=["checkpoint", "stall"])
def test_overall_speed_of_four_gpus_per_host_charges_only_a_stall(compute_s: float, alone_s: float) -> None:
    meter = SpeedMeter(host_ranks=4)
    for step in range(20):
        meter.add(StepTimes(7.0, compute_s, 0.0, 1, 8) if step == 4 else StepTimes(1.0, 1.0, 0.0, 1, 8), "level")
    assert find_speedup([4 * meter.overall_solo_speed(0.0)] * 2) == pytest.approx(alone_s / 26)
