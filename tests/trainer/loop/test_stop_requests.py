"""A stop request saves a user's loop, explains how to resume, and does not trigger a restart."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest
import torch

from ranks.cli import Finished, orphans, start_cli
from support.small_runs import Net, batches, config, loss_fn, losses, open_alone, starts
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loop.loop import script_exit_code
from trainingkit.trainer.state.control import StopRequest
from trainingkit.trainer.state.train_state import RestartReason

STEPS = 6


def train_with_stop_request(folder: Path, stop_in: int | None = None, how: str = "") -> Kit:
    """Train as under `attach`, and request a stop in step `stop_in`. `how` is "file" or a signal's name."""
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    session = open_alone(folder)
    with Kit(session, model, optimizer, config(run={"steps": STEPS}), on_close=lambda run: None) as kit:
        for batch in kit.batches(batches(STEPS)):
            if kit.step_number + 1 == stop_in and how == "file":
                (folder / "stop").touch()
                kit._stop._polled_s = float("-inf")  # the file is looked for a few times a second
            elif kit.step_number + 1 == stop_in:
                os.kill(os.getpid(), getattr(signal, how))
            kit.step(loss_fn, batch)
    return kit


@pytest.mark.parametrize(
    ("how", "by"), [("SIGTERM", "SIGTERM"), ("SIGUSR1", "SIGUSR1"), ("file", "a stop request")], ids=lambda value: value
)
def test_stop_is_reported_and_the_next_start_resumes(
    tmp_path: Path, how: str, by: str, capsys: pytest.CaptureFixture[str]
) -> None:
    kit = train_with_stop_request(tmp_path, stop_in=3, how=how)
    assert (kit.stopped, kit.step_number, kit.exit_code) == (by, 3, 75)
    advice = f"To resume, start the script again with run.folder = {str(tmp_path)!r}."
    assert f"Stopped by {by} after step 3; the state is saved. {advice}" in capsys.readouterr().out
    again = train_with_stop_request(tmp_path)
    assert (again.stopped, again.step_number, again.exit_code) == (None, STEPS, 0)
    assert sorted(losses(tmp_path)) == list(range(1, STEPS + 1))


def test_stop_between_consecutive_loops_is_honored(tmp_path: Path) -> None:
    """The signal arrives while no loop runs, as during the repartitioning of a pipeline."""
    before, stop = signal.getsignal(signal.SIGTERM), StopRequest()
    try:
        for number in (1, 2):
            model = Net(0.0)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            with Kit(open_alone(tmp_path), model, optimizer, config(run={"steps": STEPS}), stop=stop) as kit:
                for batch in kit.batches(batches(STEPS)):
                    kit.step(loss_fn, batch)
                    kit.stopped = kit.stopped or RestartReason.REPARTITION.value
            assert kit.step_number == number
            if number == 1:
                os.kill(os.getpid(), signal.SIGTERM)
        assert (kit.stopped, kit.exit_code) == ("SIGTERM", 75)
        assert signal.getsignal(signal.SIGTERM) == before
    finally:
        stop.restore()


SCRIPT = """
import os, signal, sys
import torch, trainingkit as tk

model = torch.nn.Linear(2, 1)
settings = {"run": {"steps": 6, "folder": "run"}}
with tk.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), settings) as kit:
    for batch in kit.batches([torch.ones(1, 2)] * 6):
        if sys.argv[1] == "stop" and kit.rank == 1 and kit.step_number == 2:
            os.kill(os.getpid(), signal.SIGUSR1)
        kit.step(lambda model, batch: model(batch).sum(), batch)
if kit.stopped:
    print("rank", kit.rank, "stopped after step", kit.step_number)
sys.exit(kit.exit_code)
"""


def torchrun(folder: Path, word: str) -> Finished:
    """Run `script.py` with the argument `word` on two ranks under torchrun."""
    words = ("--standalone", "--nproc-per-node", "2", "--max-restarts", "2", "script.py")
    run = start_cli([word], cwd=folder, command=(sys.executable, "-m", "torch.distributed.run", *words))
    try:
        return run.wait(100)
    finally:
        run.kill()


@pytest.mark.parametrize(("stopped", "restarts", "code"), [(None, 0, 0), ("SIGTERM", 0, 75), ("SIGTERM", 2, 0)])
def test_stop_exits_with_zero_only_under_a_restarting_launcher(stopped: str | None, restarts: int, code: int) -> None:
    assert script_exit_code(stopped, restarts=restarts) == code


@pytest.mark.slow
def test_torchrun_does_not_restart_ranks_after_a_stop_request(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    stopped = torchrun(tmp_path, "stop")
    assert stopped.code == 0, stopped.stderr
    assert sorted(line for line in stopped.stdout.splitlines() if line.startswith("rank ")) == [
        f"rank {rank} stopped after step 3" for rank in range(2)
    ]
    assert len(starts(tmp_path / "run", 0)) == 1 and max(losses(tmp_path / "run")) == 3
    ended = torchrun(tmp_path, "go on")
    assert ended.code == 0, ended.stderr
    assert [start.start_step for start in starts(tmp_path / "run", 1)] == [0, 3]
    assert sorted(losses(tmp_path / "run")) == list(range(1, 7))
    assert not orphans(ended.marker)
