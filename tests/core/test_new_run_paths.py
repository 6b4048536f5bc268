"""Runs that start in the same second get different folders."""

import contextlib
import os
import subprocess
import sys

import pytest

CHOOSE_TWO_PATHS = """
import pathlib, sys, time
from trainingkit.core.runfolder import new_run_path

time.strftime = lambda _: "noon"
print(*(new_run_path(pathlib.Path("runs"), "job").name for _ in range(2)), flush=True)
sys.stdin.read()
"""


def choose_paths(folder, processes):
    """Return the names that so many concurrent processes choose."""
    command = [sys.executable, "-c", CHOOSE_TWO_PATHS]
    environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache")}
    options = {"cwd": folder, "env": environment, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with contextlib.ExitStack() as stack:
        started = [stack.enter_context(subprocess.Popen(command, **options)) for _ in range(processes)]
        return sorted(name for process in started for name in process.stdout.readline().split())


def test_concurrent_runs_get_different_paths_and_leave_no_folder(tmp_path):
    assert choose_paths(tmp_path, 2) == ["job-noon", "job-noon-2", "job-noon-3", "job-noon-4"]
    assert not (tmp_path / "runs").exists()
    assert choose_paths(tmp_path, 1) == ["job-noon", "job-noon-2"]


@pytest.mark.parametrize("has_cache", [True, False])
def test_existing_folder_is_never_chosen(tmp_path, has_cache):
    (tmp_path / "runs/job-noon").mkdir(parents=True)
    if not has_cache:
        (tmp_path / "cache/trainingkit/run-names.lock").mkdir(parents=True)
    assert choose_paths(tmp_path, 1) == ["job-noon-2", "job-noon-3"]
