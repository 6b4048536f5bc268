"""Calibration recovers known machines from synthetic steps. No test here depends on a clock."""

from __future__ import annotations

from dataclasses import replace

import pytest

from trainingkit.core.errors import ConfigError
from trainingkit.planner.calibration import ObservedHost, ObservedRun, ObservedStep, calibrate
from trainingkit.planner.cluster.spec import fastest_hosts
from trainingkit.planner.interface import find_cluster
from trainingkit.planner.layout import Layout, TrainerSettings, TrainingJob
from trainingkit.planner.models import find_model
from trainingkit.planner.search.ranking import timed_plan

JOB = TrainingJob(find_model("gpt2"), 512, 16, trainer=TrainerSettings(balanced=False))
LAYOUT = Layout(dp=2, micro_batch=8)
BITS = 32 * 124_439_808


def observed(wire_s: float, device: str = "NVIDIA GeForce RTX 4090") -> ObservedRun:
    """Return a run whose hosts compute for 3 s and 1 s, with one step that a snapshot has disturbed."""

    def make_host(name: str, compute_s: float) -> ObservedHost:
        step = ObservedStep(8, 3.2 + wire_s, compute_s, 0.1, wait_s=3 - compute_s + wire_s, other_s=0.1)
        return ObservedHost(name, device, 24e9, ((*[step] * 7, replace(step, step_s=900, wait_s=890)),))

    return ObservedRun(JOB, LAYOUT, (make_host("slow", 3.0), make_host("fast", 1.0)))


@pytest.mark.parametrize("device", ["cpu", "NVIDIA GeForce RTX 4090"])
def test_calibration_recovers_host_speeds_and_link_bandwidth(device: str) -> None:
    cluster = calibrate(observed(BITS / 25e6, device))
    assert cluster.hosts[1].speed / cluster.hosts[0].speed == pytest.approx(3)
    assert cluster.far_gbit * cluster.far_share == pytest.approx(0.025, rel=0.02)
    assert timed_plan(JOB, cluster, LAYOUT).step_s == pytest.approx(3.2 + BITS / 25e6, rel=0.01)
    alone = timed_plan(replace(JOB, global_batch=8), fastest_hosts(cluster, 1), Layout(micro_batch=8))
    assert alone.step_s == pytest.approx(1.2)


def test_calibration_does_not_attribute_straggler_wait_to_the_link() -> None:
    stated = find_cluster({"node_gbit": 100, "gpu": "rtx4090", "hosts": [{"memory_gib": 20}, {"speed": 0.5}]})
    cluster = calibrate(observed(0.1), stated)
    assert cluster.far_gbit == 100
    assert (cluster.hosts[1].name, cluster.hosts[1].gpu.memory_gib) == ("fast", 20)
    assert "may be faster" in calibrate(observed(0.1)).calibration.notes[1]


def test_calibration_extrapolates_to_more_hosts() -> None:
    cluster = calibrate(observed(100), find_cluster("rtx4090:8x1"))
    time = timed_plan(replace(JOB, global_batch=64), cluster, replace(LAYOUT, dp=8)).time
    assert (time.busy_s, time.exchange_s) == pytest.approx((3, 175), rel=0.02)


@pytest.mark.parametrize(("gbit", "fitted"), [(0.1, "link rate"), (1000, "device speed")])
def test_model_parallel_calibration_fits_the_bottleneck_speed(gbit: float, fitted: str) -> None:
    run = replace(observed(10), layout=replace(LAYOUT, shard=3))
    cluster = calibrate(run, find_cluster({"gpu": "rtx4090", "nodes": 2, "per_node": 1, "node_gbit": gbit}))
    assert fitted in cluster.calibration.notes[1]
    assert timed_plan(JOB, cluster, run.layout).step_s == pytest.approx(13.2, rel=0.01)


@pytest.mark.parametrize(
    ("run", "cluster", "words"),
    [
        (observed(1, "cpu"), "h100:2x1", "did not use the devices"),
        (observed(1), "h100:2x1", "did not use the devices"),
        (observed(1, ""), None, "Add --cluster"),
        (replace(observed(1), layout=replace(LAYOUT, shard=3)), None, "node_gbit"),
    ],
)
def test_calibration_refuses_a_run_that_does_not_match_the_cluster(
    run: ObservedRun, cluster: str | None, words: str
) -> None:
    with pytest.raises(ConfigError, match=words):
        calibrate(run, cluster and find_cluster(cluster))
