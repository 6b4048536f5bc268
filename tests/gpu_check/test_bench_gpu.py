"""`trainingkit bench gpu` runs to its end, survives failing checks, and judges results correctly."""

from __future__ import annotations

import dataclasses
import json
import math
import os
import re
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from ranks import until
from ranks.cli import CliRun, run_cli, start_cli
from trainingkit.gpu_check.checks import STEPS, compare_losses
from trainingkit.gpu_check.recovery_check import WorkerState, judge_recovery
from trainingkit.gpu_check.report import CHECKS
from trainingkit.gpu_check.streaming_checks import SIZES, RankObservation, judge

COMMAND = ("bench", "gpu", "--quick")
NO_LIMIT = ("--minutes", "600")
DEADLINE_S = 600
pytestmark = pytest.mark.timeout(DEADLINE_S + 60)

FAULTY_WORKER = """
import os, pathlib, signal
from trainingkit.gpu_check import checks, worker

def hang(job):
    pathlib.Path("hanging").touch()
    signal.pause()

checks.check_devices = hang
checks.check_bits = lambda job: os.kill(os.getpid(), signal.SIGKILL)
worker.main()
"""
WITH_FAULTY_WORKER = """
from trainingkit import cli
from trainingkit.gpu_check import run
run.WORKER = "faulty_worker"
cli.main()
"""
WITH_FAULTY_JOB = """
from trainingkit import cli
from trainingkit.gpu_check import streaming_checks
streaming_checks.JOB = "faulty_job"
cli.main()
"""
JOB_IMPORTS = """
import torch
from trainingkit.gpu_check.streamed_job import train_with_ddp
from trainingkit.device import Workspace
from trainingkit.sync import transport
"""
OFFLOADED = "transport.StatePlacement.choose_for_rounds = lambda _: transport.Placement(torch.device('cuda', 0), True)"
ON_THE_CPU = "transport.StatePlacement.choose_for_rounds = lambda _: transport.Placement(transport.HOST)"
PINNED_STATE = "Workspace.new_state = lambda _, elements: torch.empty(elements, pin_memory=True)"
OVER_GLOO = """
new_group = transport.new_group
transport.new_group = lambda *arguments, **options: new_group(*arguments, **options | {"backend": "gloo"})
"""


def read_checks(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "gpu-report.json").read_text())["checks"]


def read_statuses(folder: Path) -> list[str]:
    return [check["status"] for check in read_checks(folder).values()]


def start_with_faults(folder: Path, *options: str, **env: str) -> CliRun:
    """Start the command with a `devices` check that hangs and a `kernels` check that crashes."""
    (folder / "faulty_worker.py").write_text(FAULTY_WORKER)
    env["PYTHONPATH"] = os.pathsep.join([str(folder), os.environ.get("PYTHONPATH", "")])
    return start_cli([*COMMAND, *options], cwd=folder, env=env, command=(sys.executable, "-c", WITH_FAULTY_WORKER))


def launch_with(folder: Path, *patches: str, **env: str) -> tuple[int, str]:
    """Stream under `launch` with patched workers. Return the exit code and the report to paste."""
    (folder / "faulty_job.py").write_text("\n".join([JOB_IMPORTS, *patches]))
    env["PYTHONPATH"] = os.pathsep.join([str(folder), os.environ.get("PYTHONPATH", "")])
    arguments = [*COMMAND, *NO_LIMIT, "--only", "launch-21m"]
    command = (sys.executable, "-c", WITH_FAULTY_JOB)
    done = run_cli(arguments, cwd=folder, env=env, command=command, deadline_s=DEADLINE_S)
    return done.code, done.stdout.split("```")[1]


@pytest.mark.gpu(2, simulated=True)
def test_arithmetic_on_the_cpu_and_gloo_within_a_host_are_reported(tmp_path: Path) -> None:
    code, report = launch_with(tmp_path, ON_THE_CPU, OVER_GLOO)
    assert code == 1
    assert re.search(r"launch-21m FAILED: the GPU waits while the CPU computes [1-9]", report), report
    assert "average their gradients over Gloo" in report


@pytest.mark.gpu(simulated=True)
@pytest.mark.parametrize("pins_state", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_state_that_needs_pinned_memory_is_reported_where_that_is_limited(tmp_path: Path, pins_state: bool) -> None:
    patches = [OFFLOADED, PINNED_STATE] if pins_state else [OFFLOADED]
    code, report = launch_with(tmp_path, *patches, SIMULATED_CUDA_PINNED="1000000")
    assert code == int(pins_state), report
    assert re.search("FAILED: .*out of memory" if pins_state else "passed: .*state on cpu", report), report


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({}, ""),
        ({"pinned_bytes": 1_100_000_000}, "which WSL2 may refuse"),
        ({"cpu_values_per_step": 31e6}, "computes 0.25 values per parameter"),
        ({"checksum": 2.0}, "the replicas differ"),
        ({"loss_ratio": math.nan}, "the loss has not fallen"),
        ({"computes_on": ""}, "only 1 of 2 ranks"),
    ],
)
def test_one_rank_is_enough_to_fail_a_streaming_check(changes: dict[str, Any], problem: str) -> None:
    healthy = RankObservation("cuda", "cpu", "", 0.1, 30, 40_000_000, 2_000_000_000, loss_ratio=0.1, checksum=1.0)
    result = judge("launch", [healthy, dataclasses.replace(healthy, **changes)], 2, SIZES["124M"])
    assert result.status == ("failed" if problem else "passed")
    assert problem in result.summary


@pytest.mark.parametrize(
    "gpus",
    [
        pytest.param(1, marks=pytest.mark.gpu(1, simulated=True)),
        pytest.param(2, marks=pytest.mark.gpu(2)),
        pytest.param(8, marks=pytest.mark.gpu(8, simulated=True)),
    ],
)
def test_default_checks_pass(tmp_path: Path, gpus: int) -> None:
    done = run_cli([*COMMAND, *NO_LIMIT], cwd=tmp_path, deadline_s=DEADLINE_S)
    print(done.stdout, done.stderr)
    checks = read_checks(tmp_path)
    skipped = ["train-124m", "launch-124m", *(["sharding"] if gpus == 1 else [])]
    expected = ["skipped" if name in skipped else "passed" for name in CHECKS]
    assert read_statuses(tmp_path) == expected, json.dumps(checks, indent=1)
    for name in ("train-21m", "launch-21m"):
        assert ("NCCL within the host" in checks[name]["summary"]) == (gpus > 1)
    pasted = done.stdout.split("```")[1]
    assert f"torch {torch.__version__.partition('+')[0]}" in pasted  # The CUDA version has a line of its own.
    assert "launch-21m passed" in pasted and len(pasted.splitlines()) < 15
    assert "tk1://" not in json.dumps(checks)
    assert done.code == 0
    assert [path.name for path in tmp_path.iterdir()] == ["gpu-report.json"]
    losses = checks["training"]["details"]["fp32"]["losses"]
    assert losses[-1] < 0.9 * losses[0], "a GPU that does not learn must exceed the tolerances"


@pytest.mark.gpu(simulated=True)
def test_gpu_benchmark_passes_on_a_single_gpu(tmp_path: Path) -> None:
    done = run_cli([*COMMAND, *NO_LIMIT, "--only", "resume,sharding"], cwd=tmp_path, deadline_s=DEADLINE_S)
    assert read_statuses(tmp_path) == ["passed", "skipped"], done.stdout
    assert done.code == 0


@pytest.mark.parametrize("name", ["recovery", "train-21m"])
@pytest.mark.parametrize(
    "gpus", [pytest.param(count, marks=pytest.mark.gpu(count, simulated=True)) for count in (1, 2, 8)]
)
def test_checks_with_hosts_pass_on_any_number_of_gpus(tmp_path: Path, gpus: int, name: str) -> None:
    done = run_cli([*COMMAND, *NO_LIMIT, "--only", name], cwd=tmp_path, deadline_s=DEADLINE_S)
    check = read_checks(tmp_path)[name]
    assert (done.code, check["status"]) == (0, "passed"), json.dumps(check, indent=1)
    assert ("NCCL" in check["summary"]) == (gpus > 1)


@pytest.mark.parametrize(
    ("survivor", "status"),
    [
        (WorkerState(-9.0, -9.0, False), "passed"),
        (WorkerState(-10.0, -10.0, False), "failed"),
        (WorkerState(-9.0, -8.5, False), "failed"),
        (WorkerState(math.nan, math.nan, False), "failed"),
        (WorkerState(-9.0, -9.0, True), "failed"),
    ],
)
def test_recovery_check_needs_a_survivor_with_every_update(survivor: WorkerState, status: str) -> None:
    assert judge_recovery([survivor, WorkerState(-9.0, -9.0, True)], 2, 10, "NCCL").status == status


@pytest.mark.gpu(simulated=True)
def test_default_precision_check_passes_without_bf16(tmp_path: Path) -> None:
    options, env = ("--only", "precision"), {"SIMULATED_CUDA_CAPABILITY": "7.5"}
    done = run_cli([*COMMAND, *NO_LIMIT, *options], cwd=tmp_path, env=env, deadline_s=DEADLINE_S)
    assert read_statuses(tmp_path) == ["passed"], json.dumps(read_checks(tmp_path), indent=1)
    assert done.code == 0 and read_checks(tmp_path)["precision"]["summary"].startswith("fp16 with loss scaling")


@pytest.mark.gpu(simulated=True)
def test_checks_continue_after_a_crash_and_an_exception(tmp_path: Path) -> None:
    run = start_with_faults(tmp_path, *NO_LIMIT, "--only", "kernels,memory,sharding", SIMULATED_CUDA_MEMORY="1000")
    assert run.wait(DEADLINE_S).code == 1
    assert read_statuses(tmp_path) == ["failed", "failed", "skipped"]
    checks = read_checks(tmp_path)
    assert checks["kernels"]["summary"] == "rank 0: killed by SIGKILL"
    assert "OutOfMemoryError" in checks["memory"]["summary"]
    assert "Traceback (most recent call last):" in checks["memory"]["output"]["rank-0"]


@pytest.mark.gpu(simulated=True)
def test_a_hanging_check_is_killed(tmp_path: Path) -> None:
    done = start_with_faults(tmp_path, "--minutes", "0.02", "--only", "devices,sharding").wait(DEADLINE_S)
    assert (done.code, read_statuses(tmp_path)) == (1, ["failed", "skipped"])
    assert "did not finish within" in done.stdout


@pytest.mark.gpu(simulated=True)
def test_ctrl_c_leaves_a_report(tmp_path: Path) -> None:
    run = start_with_faults(tmp_path, *NO_LIMIT)
    until((tmp_path / "hanging").exists, deadline_s=DEADLINE_S, what="the first check")
    run.interrupt()
    assert run.wait(DEADLINE_S).code == 130
    assert read_statuses(tmp_path) == ["not run"] * len(CHECKS)


@pytest.mark.parametrize(
    ("options", "message"),
    [((), "no GPU to check"), (("--only", "speed"), "no choice called 'speed'"), (("--minutes", "0"), "--minutes")],
)
def test_usage_error_keeps_the_previous_gpu_report(tmp_path: Path, options: tuple[str, ...], message: str) -> None:
    (tmp_path / "gpu-report.json").write_text("previous")
    done = run_cli([*COMMAND, *options], cwd=tmp_path, env={"CUDA_VISIBLE_DEVICES": ""})
    assert done.code == 2
    assert message in done.stderr
    assert (tmp_path / "gpu-report.json").read_text() == "previous"


@pytest.mark.parametrize(
    ("ending", "status"),
    [([2.01], "passed"), ([2.03], "failed"), ([math.nan], "failed"), ([], "failed"), ([2.0, 2.0], "failed")],
)
def test_losses_must_be_complete_finite_and_close(ending: list[float], status: str) -> None:
    result = compare_losses("run", [2.0] * (STEPS - 1) + ending, [2.0] * STEPS, 0.01)
    assert json.loads(result.model_dump_json(), parse_constant=pytest.fail)["status"] == status
