"""`kit.epochs` counts across resumes, sets the sampler's epoch and reports a finished run."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch

import trainingkit as tk
from ranks import Context, Pool
from support.small_runs import Net, batches, config, digest, events, loss_fn, losses, open_alone, open_rank
from trainingkit.trainer.kit import Kit

EPOCHS, LENGTH = 3, 4


class Halving:
    """Halves the learning rate each time the training loop calls `epoch_ended`."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = optimizer
        self.ends = 0

    def epoch_ended(self) -> None:
        self.ends += 1
        self.optimizer.param_groups[0]["lr"] /= 2

    def state_dict(self) -> dict[str, int]:
        return {"ends": self.ends}

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        self.ends = state_dict["ends"]


def train(folder: Path, stop_at: int | None, *, epochs: int = EPOCHS, **sections: Any) -> dict[str, Any]:
    """Train epochs of four batches, halving the learning rate after each. Send SIGTERM in step `stop_at`."""
    torch.manual_seed(1)
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    rate = Halving(optimizer)
    seen = []
    with Kit(open_alone(folder), model, optimizer, config(**sections)) as kit:
        kit.keep("rate", rate)
        for epoch in kit.epochs(epochs):
            for batch in kit.batches(batches(LENGTH)):
                if kit.step_number + 1 == stop_at:
                    os.kill(os.getpid(), signal.SIGTERM)
                kit.step(loss_fn, batch)
                seen.append(epoch)
            rate.epoch_ended()
    return {"seen": seen, "step": kit.step_number, "model": digest(model.state_dict()), "rate": rate.state_dict()}


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, Any], dict[int, float | None]]:
    """The final state and the losses of an uninterrupted run."""
    folder = tmp_path_factory.mktemp("undisturbed")
    return train(folder, None), losses(folder)


QUICK_STOPS = (1, LENGTH, LENGTH + 1, EPOCHS * LENGTH)
"""The first step and the last, the end of an epoch and the beginning of one."""


@pytest.mark.parametrize(
    "stop_at",
    [pytest.param(n, marks=() if n in QUICK_STOPS else pytest.mark.slow) for n in range(1, EPOCHS * LENGTH + 1)],
)
def test_resume_at_any_step_matches_an_uninterrupted_run(
    tmp_path: Path, undisturbed: tuple[dict[str, Any], dict[int, float | None]], stop_at: int
) -> None:
    whole, expected = undisturbed
    assert whole["seen"] == [epoch for epoch in range(EPOCHS) for _ in range(LENGTH)]
    first = train(tmp_path / "run", stop_at)
    second = train(tmp_path / "run", None)
    assert first["seen"] + second["seen"] == whole["seen"]
    assert (second["model"], second["step"]) == (whole["model"], whole["step"])
    assert second["rate"] == whole["rate"]
    assert losses(tmp_path / "run") == expected


def test_finished_run_is_reported_and_can_be_extended_by_epochs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    train(tmp_path / "run", None)
    assert train(tmp_path / "run", None)["seen"] == []
    assert "Nothing left to do: all 3 epochs are done." in capsys.readouterr().out
    assert train(tmp_path / "run", None, epochs=5)["seen"] == [3] * LENGTH + [4] * LENGTH
    straight = train(tmp_path / "straight", None, epochs=5)
    assert losses(tmp_path / "run") == losses(tmp_path / "straight") and straight["step"] == 20


def test_step_limit_ends_epochs_early(tmp_path: Path) -> None:
    assert train(tmp_path, None, run={"steps": 6})["seen"] == [0] * LENGTH + [1] * 2


class EpochRecorder:
    """A loader whose sampler records its `set_epoch` calls."""

    def __init__(self) -> None:
        self.sampler = self
        self.epochs: list[int] = []

    def set_epoch(self, epoch: int) -> None:
        self.epochs.append(epoch)

    def __iter__(self) -> Any:
        return iter(batches(2))


def test_set_epoch_is_called_in_manual_epoch_loops_too(tmp_path: Path) -> None:
    for counted in (True, False):
        loader = EpochRecorder()
        model = Net(0.0)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with Kit(open_alone(tmp_path / str(counted)), model, optimizer, config()) as kit:
            for _ in kit.epochs(3) if counted else range(3):
                for batch in kit.batches(loader):
                    kit.step(loss_fn, batch)
        assert loader.epochs == [0, 1, 2]


def train_uneven_epochs(context: Context, folder: str) -> tuple[list[int], int]:
    """Train two epochs with one batch fewer on rank 1. Return the completed epochs and the step count."""
    torch.manual_seed(1)
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    seen = []
    with Kit(open_rank(context, Path(folder)), model, optimizer, config(run={"steps": 99})) as kit:
        for epoch in kit.epochs(2):
            for batch in kit.batches(batches(3 - context.rank, rank=context.rank)):
                kit.step(loss_fn, batch)
                seen.append(epoch)
    return seen, kit.step_number


def test_epochs_end_on_all_ranks_with_the_shortest_data(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(train_uneven_epochs, 2, str(tmp_path), deadline_s=20) == [([0, 0, 1, 1], 4)] * 2


def test_finished_attach_run_reports_nothing_left_to_do(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    threads = torch.get_num_threads()
    for number in range(2):
        model = Net(0.0)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        settings = {"run": {"steps": 3, "folder": str(tmp_path / "run"), "threads": 1}}
        with tk.attach(model, optimizer, settings) as kit:
            assert kit.finished == (number == 1)
            for batch in kit.batches(batches(3)):
                kit.step(loss_fn, batch)
        said = "Nothing left to do: step 3 is done, and run.steps is 3. Raise it to train further."
        shown = capsys.readouterr().out
        assert (said in shown) == (number == 1) and "Continuing" not in shown
    torch.set_num_threads(threads)


def test_exhausted_data_pass_is_reported(tmp_path: Path) -> None:
    for _ in range(2):
        model = Net(0.0)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with Kit(open_alone(tmp_path), model, optimizer, config()) as kit:
            for batch in kit.batches(batches(3)):
                kit.step(loss_fn, batch)
    texts = [text for _, event, text in events(tmp_path) if event == "resume"]
    assert texts == [
        "Continuing after step 3.",
        "Nothing left to do: the data had already ended when the run was saved.",
    ]


def test_breaking_out_of_epochs_restores_step_based_iteration(tmp_path: Path) -> None:
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    steps = 2 * LENGTH + 3
    with Kit(open_alone(tmp_path), model, optimizer, config(run={"steps": steps})) as kit:
        for _ in kit.epochs(EPOCHS):
            for batch in kit.batches(batches(LENGTH)):
                kit.step(loss_fn, batch)
            break
        assert kit.step_number == LENGTH
        for batch in kit.batches(batches(LENGTH)):
            kit.step(loss_fn, batch)
        assert kit.step_number == steps, "outside of epochs the loader is walked as often as run.steps needs"
