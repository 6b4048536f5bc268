"""The launcher restarts after a worker dies, with fewer workers if needed, and loses no sample."""

from __future__ import annotations

from pathlib import Path

import pytest
from cli_runs import expected_samples, losses, nobody_left, recipe, saved_step, witness_recipe
from cli_witness import used

from ranks import Fault
from ranks.cli import Finished, run_cli
from trainingkit.cli.recipe_options import recipe_overrides
from trainingkit.config.recipe import read_recipe
from trainingkit.core import decisions
from trainingkit.core.outcome import Outcome
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.workers.ending import judge_launch

BATCH = 2


def check_success(finished: Finished) -> Finished:
    assert finished.code == 0, finished.stdout + finished.stderr
    assert nobody_left(finished.marker)
    return finished


def test_restarts_with_one_worker_are_reported_as_ineffective(command, tmp_path: Path) -> None:
    finished = command("train", recipe(tmp_path, workers=1, steps=1), "--set", "run.restarts=1")
    assert finished.code == 0 and "`run.restarts` has no effect with one worker" in finished.stdout


@pytest.mark.parametrize(("own", "settings", "expected"), [(8, [], 8), (0, [], 2), (8, ["run.restarts=1"], 1)])
def test_range_of_workers_never_lowers_the_restarts_of_a_recipe(tmp_path: Path, own, settings, expected) -> None:
    path = tmp_path / "job.toml"
    path.write_text(f'extends = "quickstart"\n[run]\nrestarts = {own}\n')
    overrides = recipe_overrides(str(path), workers="2:4", settings=settings)
    assert read_recipe(str(path), overrides).run.restarts == expected


def test_killed_worker_is_restarted(tmp_path: Path) -> None:
    path = witness_recipe(tmp_path, workers=2, steps=8, codec="all|int4(block=64)", saved=6)
    words = ["train", str(path), "--set", "run.restarts=1", "--set", "sync.join_s=60"]  # It ends before the deadline.
    finished = check_success(run_cli(words, cwd=tmp_path, faults=[Fault(1, 7, "kill")]))
    assert "Rank 1 died: killed by SIGKILL. Restart 1 of at most 1." in finished.stdout
    run = RunFolder(tmp_path / "run")
    by_step, begun = used(tmp_path, run)
    assert [record.world_size for record in begun] == [2, 2] and begun[1].start_step == 6
    assert [index for ranks in by_step.values() for part in ranks for index in part] == expected_samples(
        path, 8 * 2 * BATCH
    )
    kept = [row for row in decisions.read(run.decisions) if row["choice"] == "restart"]
    assert [row["value"] for row in kept] == [{"workers": 2}] and kept[0]["step"] == 6
    assert saved_step(run.root) == 8 and sorted(losses(run.root)) == list(range(1, 9))


@pytest.mark.slow
def test_shrinking_and_growing_the_world_size_uses_each_sample_once(tmp_path: Path) -> None:
    """Two workers are killed in one launch, and the run then resumes with all workers."""
    path = witness_recipe(tmp_path, workers=4, steps=14, codec="all|int4(block=64)")
    faults = [Fault(3, 5, "kill"), Fault(2, 6, "kill")]
    words = ["train", str(path), "--workers", "2:4", "--set", "membership.on_failure=restart"]
    finished = check_success(run_cli(words, cwd=tmp_path, faults=faults))
    assert "Restart 1 of at most 2. 3 of 4 workers continue." in finished.stdout
    assert "Restart 2 of at most 2. 2 of 3 workers continue." in finished.stdout
    check_success(run_cli(["resume", "run", "--set", "run.steps=17"], cwd=tmp_path))
    by_step, begun = used(tmp_path, RunFolder(tmp_path / "run"))
    assert [record.world_size for record in begun] == [4, 3, 2, 4]
    assert sorted(by_step) == list(range(1, 18))
    assert {len(ranks) for ranks in by_step.values()} == {2, 3, 4}
    seen = [index for ranks in by_step.values() for part in ranks for index in part]
    assert seen == expected_samples(path, len(seen))


@pytest.mark.slow
def test_worker_exception_does_not_trigger_a_restart(tmp_path: Path) -> None:
    path = recipe(tmp_path, steps=8, every=2)
    finished = run_cli(["train", str(path), "--set", "run.restarts=3"], cwd=tmp_path, faults=[Fault(1, 3, "raise")])
    assert finished.code == 1 and "InjectedFault" in finished.stderr
    assert "Restart" not in finished.stdout and nobody_left(finished.marker)


def make_outcomes(*statuses: str) -> dict[int, Outcome]:
    """Return the outcomes by rank. "" gives none, "own" a rank's own failure, and "peer" one caused by another."""
    return {
        rank: Outcome(rank, "failed" if status in ("peer", "own") else status, 1, 7, secondary=status == "peer")
        for rank, status in enumerate(statuses)
        if status
    }


def test_only_crashes_and_lost_peers_trigger_a_restart() -> None:
    killed = judge_launch(make_outcomes("peer", "", "peer"), 3, {1: "killed by SIGKILL"})
    assert killed.should_restart and killed.lost_ranks == (1,) and killed.step == 7
    assert killed.verdict.message == "Rank 1 died: killed by SIGKILL."
    cut = judge_launch(make_outcomes("peer", "peer"), 2, {})
    assert cut.should_restart and cut.lost_ranks == ()
    assert not judge_launch(make_outcomes("peer", "own"), 2, {}).should_restart
    assert not judge_launch(make_outcomes("own", ""), 2, {1: "exit code 1"}).should_restart
    assert not judge_launch(make_outcomes("done", "done"), 2, {0: "killed by SIGTERM"}).should_restart
    assert not judge_launch(make_outcomes("preempted", "preempted"), 2, {}).should_restart
