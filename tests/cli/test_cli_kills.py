"""After SIGKILL of all processes, `trainingkit resume` gives the losses of an uninterrupted run."""

from __future__ import annotations

from pathlib import Path

import pytest
from cli_runs import losses, nobody_left, recipe, running, saved_step, wait_for_step

from ranks.cli import run_cli
from support.process_state import wait_until_stopped
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import newest_good

STEPS = 14


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> dict[int, dict[int, float | None]]:
    """Return the losses of an uninterrupted run, by rank and step."""
    folder = tmp_path_factory.mktemp("undisturbed")
    finished = run_cli(["train", str(recipe(folder, steps=STEPS))], cwd=folder)
    assert finished.code == 0, finished.stdout + finished.stderr
    return {rank: losses(folder / "run", rank) for rank in range(2)}


def resume(folder: Path) -> str:
    """Resume the run to its end, and return the output."""
    finished = run_cli(["resume", "run"], cwd=folder)
    assert finished.code == 0, finished.stdout + finished.stderr
    assert nobody_left(finished.marker)
    return finished.stdout


@pytest.mark.slow
def test_resume_after_a_kill_between_saves_is_exact(
    tmp_path: Path, undisturbed: dict[int, dict[int, float | None]]
) -> None:
    with running(["train", str(recipe(tmp_path, pause_s=0.05, steps=STEPS))], tmp_path) as run:
        wait_for_step(run, 6)
    saved = saved_step(tmp_path / "run", killed=True)
    assert saved == 4
    assert f"Continuing after step {saved}." in resume(tmp_path)
    assert {rank: losses(tmp_path / "run", rank) for rank in range(2)} == undisturbed
    assert saved_step(tmp_path / "run") == STEPS


@pytest.mark.parametrize("moment", [pytest.param(n, marks=pytest.mark.slow if n != 4 else ()) for n in range(0, 12, 2)])
def test_resume_after_a_kill_during_a_save_is_exact(
    tmp_path: Path, undisturbed: dict[int, dict[int, float | None]], moment: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshots = RunFolder(tmp_path / "run").snapshots
    monkeypatch.setenv("STOP_IN_SAVE", str(moment))
    with running(["train", str(recipe(tmp_path, steps=STEPS, every=1))], tmp_path) as run:
        wait_until_stopped(run)
        assert any(snapshots.glob("*partial*"))
    assert nobody_left(run.marker)
    monkeypatch.delenv("STOP_IN_SAVE")
    good, _ = newest_good(snapshots)
    assert good is not None
    assert f"Continuing after step {good.step}." in resume(tmp_path)
    assert {rank: losses(tmp_path / "run", rank) for rank in range(2)} == undisturbed
