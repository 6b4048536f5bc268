"""A rank of a mesh dies: all others end at once, long before a collective's deadline, and the command says why."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from parallel.mesh_runs import overrides, write_recipe
from ranks import until
from ranks.cli import orphans, run_cli
from ranks.faults import Fault

SOON_S = 30.0
"""Of a busy machine; a collective's deadline is ten times as long."""


@pytest.mark.long
@pytest.mark.parametrize("lost", [0, 3])
def test_surviving_ranks_exit_promptly(tmp_path: Path, lost: int) -> None:
    recipe = write_recipe(tmp_path, steps=10**6, model=f"{Path(__file__).with_name('mortal.py')}:mortal")
    settings = {"workers": 4, "parallel.shard": 2, "parallel.pipeline": 2, "batch.size": 4, "run.folder": "run"}
    settings["run.tune"] = False  # An endless run would try compiling.
    run = run_cli(
        ["train", str(recipe), *overrides(settings)], cwd=tmp_path, deadline_s=100, faults=[Fault(lost, 30, "kill")]
    )
    assert run.code not in (0, 75), run.stdout
    assert "another rank" in run.stderr or f"rank {lost}" in run.stderr.lower(), run.stderr
    last = max(path.stat().st_mtime for path in (tmp_path / "run" / "metrics").iterdir())
    assert time.time() - last < SOON_S
    until(lambda: not orphans(run.marker), deadline_s=5, what="the end of all processes")
