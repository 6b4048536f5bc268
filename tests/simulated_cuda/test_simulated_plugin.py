"""The plugin fails tests that have hazards, and never lets CI skip the simulated device."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from simulated_cuda.library import LIBRARY_VARIABLE
from simulated_cuda.plugin import selects_only_gpu_tests

INNER_TESTS = """
import pytest, torch

@pytest.mark.gpu
@pytest.mark.parametrize("non_blocking", [True, False])
def test_download(non_blocking):
    assert torch.ones(1, device="cuda").to("cpu", non_blocking=non_blocking).item() == 1
"""


def run_inner_pytest(folder: Path, *options: str, **variables: str) -> str:
    (folder / "test_inner.py").write_text(INNER_TESTS)
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = gpu\n")
    env = {name: value for name, value in os.environ.items() if not name.startswith(("SIMULATED_CUDA", "PYTEST"))}
    env |= {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
    command = [sys.executable, "-m", "pytest", "-p", "simulated_cuda.plugin", "-m", "gpu", "-rs", *options]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False).stdout


@pytest.mark.gpu(simulated=True)
def test_cuda_hazard_fails_only_the_offending_test(tmp_path: Path) -> None:
    output = run_inner_pytest(tmp_path, XDG_CACHE_HOME=str(Path(os.environ[LIBRARY_VARIABLE]).parents[1]))
    assert "1 failed, 1 passed" in output
    assert "pinned buffer in flight" in output


@pytest.mark.gpu(simulated=True)
@pytest.mark.parametrize(("options", "outcome"), [((), "2 skipped"), (("--require-gpu",), "2 errors")])
def test_a_missing_compiler_skips_unless_required(tmp_path: Path, options: tuple[str, ...], outcome: str) -> None:
    output = run_inner_pytest(tmp_path, *options, CXX="no-such-compiler", XDG_CACHE_HOME=str(tmp_path / "cache"))
    assert outcome in output
    assert "no-such-compiler is not installed" in output


@pytest.mark.gpu(simulated=True)
def test_require_gpu_accepts_a_case_that_passed_earlier(tmp_path: Path) -> None:
    options = ("-p", "scheduling", "-p", "passed_cases", "--passed=record", "--require-gpu")
    cache = str(Path(os.environ[LIBRARY_VARIABLE]).parents[1])
    assert "1 failed, 1 passed" in run_inner_pytest(tmp_path, *options, XDG_CACHE_HOME=cache)
    assert "1 failed, 1 skipped" in run_inner_pytest(tmp_path, *options, XDG_CACHE_HOME=cache)


def test_cuda_is_simulated_only_in_gpu_only_pytest_sessions() -> None:
    assert all(map(selects_only_gpu_tests, ["gpu", "gpu and not slow", "not (slow or hub) and gpu"]))
    assert not any(map(selects_only_gpu_tests, ["", "not gpu", "gpu and slow or long", "not (slow and gpu and long)"]))
