"""A save on a full disk is reported and retried while training continues.

If the final save fails, the run exits with code 1 and earlier snapshots stay intact.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from cli_runs import losses, nobody_left, recipe, running, saved_step

from ranks import Fault, until
from ranks.cli import run_cli
from support.process_state import wait_until_stopped
from support.system import small_file_system

SIZE = "4m"
"""One snapshot of the test's model takes about 0.8 MB: the first fits, and what the ballast leaves is too little."""


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Yield a folder on a file system of only a few MB."""
    with small_file_system(tmp_path / "disk", SIZE) as folder:
        yield folder


@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_persistently_full_disk_fails_the_run_and_keeps_snapshots(small_disk: Path, workers: int) -> None:
    path = recipe(small_disk, steps=40, every=4, workers=workers)
    ballast = small_disk / "ballast"
    ballast.write_bytes(bytes(2_000_000))
    finished = run_cli(["train", str(path)], cwd=small_disk)
    assert finished.code == 1, finished.stdout + finished.stderr
    assert "The snapshot could not be written: the disk is full." in finished.stderr
    assert "field:     snapshots" in finished.stderr
    assert "free for one more snapshot" in finished.stderr
    assert (
        "next step: Free space or use another run folder, then resume; earlier snapshots are intact." in finished.stderr
    )
    told, _, about_the_page = finished.stderr.partition("warning: The report cannot be written")
    assert told.count("next step:") == 1 and about_the_page.count("next step:") <= 1
    assert "continue:  trainingkit resume run" in finished.stderr
    assert "Traceback" not in finished.stderr
    assert nobody_left(finished.marker)
    assert "Training continues, and the next snapshot tries" in finished.stdout and "step 40/40" in finished.stdout
    assert saved_step(small_disk / "run") in (4, 8)
    ballast.unlink()
    resumed = run_cli(["resume", "run"], cwd=small_disk)
    assert resumed.code == 0, resumed.stdout + resumed.stderr
    assert sorted(losses(small_disk / "run")) == list(range(1, 41))


def test_saving_recovers_when_disk_space_is_freed(small_disk: Path) -> None:
    path = recipe(small_disk, steps=60, every=4, workers=1)
    ballast = small_disk / "ballast"
    ballast.write_bytes(bytes(2_000_000))
    with running(["train", str(path)], small_disk, [Fault(0, 40, "stop")]) as run:
        until(lambda: "the next snapshot tries again" in run.stdout(), deadline_s=90, what="a save that fails")
        worker = wait_until_stopped(run)
        ballast.unlink()
        worker.resume()
        finished = run.wait(60)
    assert finished.code == 0, finished.stdout + finished.stderr
    assert saved_step(small_disk / "run") == 60
    assert sorted(losses(small_disk / "run")) == list(range(1, 61))
