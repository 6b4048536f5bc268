"""examples/own_loop.py learns, resumes and reports a failing rank, in one process and under torchrun."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from ranks import until
from ranks.cli import Finished, orphans, start_cli
from support.latest_steps import latest_steps
from trainingkit.core.outcome import read as read_outcomes
from trainingkit.core.records import StartRecord, read_records
from trainingkit.core.runfolder import RunFolder

SCRIPT = Path(__file__).parents[2] / "examples" / "own_loop.py"
ALONE = (sys.executable, str(SCRIPT))
TWO = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", str(SCRIPT))
STEPS = 40
SIGTERM_IN_STEP_10 = f"""
import itertools, runpy, signal, torch
steps = itertools.count(1)
def count(module, inputs):
    if isinstance(module, torch.nn.GRU) and next(steps) == 10:
        signal.raise_signal(signal.SIGTERM)
torch.nn.modules.module.register_module_forward_pre_hook(count)
runpy.run_path({str(SCRIPT)!r}, run_name="__main__")
"""


def run_example(folder: Path, command: tuple[str, ...], run_name: str = "run") -> Finished:
    run = start_cli([run_name], cwd=folder, command=command)
    try:
        return run.wait(110)
    finally:
        run.kill()


def read_losses(run: RunFolder, rank: int) -> list[float | None]:
    return [record.loss for record in latest_steps(read_records(run.metrics(rank))[0])]


def loss_decreases(values: list[float | None]) -> bool:
    numbers = [value for value in values if value is not None]
    return sum(numbers[-5:]) < 0.7 * sum(numbers[:5])


def test_single_process_example_stops_and_resumes(tmp_path: Path) -> None:
    run = RunFolder(tmp_path / "run")
    stopped = run_example(tmp_path, (sys.executable, "-c", SIGTERM_IN_STEP_10))
    assert stopped.code == 75, stopped.stderr
    before = len(read_losses(run, 0))
    assert before == 10
    ended = run_example(tmp_path, ALONE)
    assert ended.code == 0, ended.stderr
    assert f"Continuing after step {before}." in ended.stdout
    assert len(read_losses(run, 0)) == STEPS and loss_decreases(read_losses(run, 0))
    assert run.report.exists()
    assert "steps" in run.recipe.read_text()
    assert read_outcomes(run)[0].status == "done"


@pytest.mark.long
def test_example_trains_on_two_ranks_under_torchrun(tmp_path: Path) -> None:
    ended = run_example(tmp_path, TWO)
    assert ended.code == 0, ended.stderr
    run = RunFolder(tmp_path / "run")
    for rank in range(2):
        assert len(read_losses(run, rank)) == STEPS and loss_decreases(read_losses(run, rank))
    assert read_losses(run, 0) != read_losses(run, 1)
    assert {rank: one.status for rank, one in read_outcomes(run).items()} == {0: "done", 1: "done"}
    starts = [r for r in read_records(run.metrics(1))[0] if isinstance(r, StartRecord)]
    assert [(one.rank, one.world_size) for one in starts] == [(1, 2)]
    assert run.report.exists()
    assert ended.stdout.splitlines()[-2:] == ["Run:  run", "Page: run/report.html"]
    assert ended.stdout.count("Page: ") == 1, "from rank 0 only"
    assert not orphans(ended.marker)


@pytest.mark.slow
def test_two_ranks_continue_under_torchrun(tmp_path: Path) -> None:
    run = RunFolder(tmp_path / "run")
    started = start_cli(["run"], cwd=tmp_path, command=TWO)
    try:
        until(lambda: any(run.snapshots.glob("step-*/manifest.json")), deadline_s=60, what="a snapshot")
    finally:
        started.kill()
    ended = run_example(tmp_path, TWO)
    assert ended.code == 0, ended.stderr
    assert "Continuing after step" in ended.stdout
    whole = RunFolder(tmp_path / "whole")
    assert run_example(tmp_path, TWO, "whole").code == 0
    for rank in range(2):
        assert read_losses(run, rank) == read_losses(whole, rank)


FAILING = """
import sys
import torch, trainingkit as tk
model = torch.nn.Linear(2, 1)
with tk.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), {"run": {"steps": 9, "folder": sys.argv[1]}}) as kit:
    for batch in kit.batches([torch.ones(1, 2)] * 3):
        if kit.rank == 1 and kit.step_number == 4:
            raise ValueError("rank 1 has had enough")
        kit.step(lambda model, batch: model(batch).sum(), batch)
"""


def test_a_failing_rank_fails_torchrun(tmp_path: Path) -> None:
    script = tmp_path / "failing.py"
    script.write_text(FAILING)
    ended = run_example(tmp_path, (*TWO[:-1], str(script)))
    assert ended.code == 1
    assert "ValueError: rank 1 has had enough" in ended.stderr
    outcomes = read_outcomes(RunFolder(tmp_path / "run"))
    assert (outcomes[1].status, outcomes[1].step, outcomes[1].secondary) == ("failed", 4, False)
    assert 0 not in outcomes or outcomes[0].secondary
    assert not orphans(ended.marker)
