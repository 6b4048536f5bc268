"""The checks that the lab adds to `trainingkit bench gpu`."""

from __future__ import annotations

import json
import math
import pkgutil
from pathlib import Path
from typing import Any

import pytest

from ranks.cli import run_cli
from trainingkit.cli.bench_gpu import _select_checks
from trainingkit_lab.gpu_speed.steps import find_problems

DEADLINE_S = 600
pytestmark = pytest.mark.timeout(DEADLINE_S + 60)


def run_passing_checks(folder: Path, names: str, **env: str) -> dict[str, Any]:
    """Run the named checks, assert that each passes, and return their results."""
    arguments = ["bench", "gpu", "--quick", "--minutes", "600", "--only", names]
    done = run_cli(arguments, cwd=folder, env=env, deadline_s=DEADLINE_S)
    checks = json.loads((folder / "gpu-report.json").read_text())["checks"]
    statuses = {name: check["status"] for name, check in checks.items()}
    assert statuses == dict.fromkeys(names.split(","), "passed"), json.dumps(checks, indent=1)
    assert done.code == 0
    return checks


def test_all_adds_the_checks_of_the_lab_to_the_default_ones() -> None:
    checks = _select_checks(None, runs_all=True)
    assert list(checks) == [*_select_checks(None, runs_all=False), "bandwidth", "int8", "steps", "compile", "scripts"]
    with_function = [spec for spec in checks.values() if not (spec.streams or spec.kills_worker)]
    assert all(callable(pkgutil.resolve_name(spec.function)) for spec in with_function)


@pytest.mark.gpu(2)
def test_speed_comparisons_pass_on_two_gpus(tmp_path: Path) -> None:
    checks = run_passing_checks(tmp_path, "bandwidth,int8,steps,compile,scripts")
    assert "nccl" in checks["steps"]["details"]["backend"]
    assert checks["steps"]["details"]["contenders"]["int4"]["gradient_error"] > 0.01
    for script in ("default", "tuned"):
        compared = checks["scripts"]["details"][script]
        assert compared["speedup"] > 0 and compared["memory_ratio"] > 0
        assert compared["plain"]["losses"][-1] < 0.95 * compared["plain"]["losses"][0]


@pytest.mark.gpu(simulated=True)
def test_steps_are_compared_on_a_single_gpu(tmp_path: Path) -> None:
    assert "two ranks share one GPU" in run_passing_checks(tmp_path, "steps")["steps"]["summary"]


@pytest.mark.gpu(simulated=True)
def test_compile_check_passes_without_bf16(tmp_path: Path) -> None:
    checks = run_passing_checks(tmp_path, "compile", SIMULATED_CUDA_CAPABILITY="7.5")
    assert checks["compile"]["summary"] == "3 batch shapes ran with eager"


@pytest.mark.parametrize(("error", "equal", "count"), [(0.1, True, 0), (0.7, True, 1), (math.nan, False, 2)])
def test_gradient_errors_and_replica_mismatches_are_reported(error: float, equal: bool, count: int) -> None:
    assert len(find_problems({"int4": {"gradient_error": error, "replicas_equal": equal}})) == count
