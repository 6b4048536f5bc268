"""What scripts stored with a release: checkpoints with the state of `compress`, and a run of `attach`."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import program
import pytest
import stored_checkpoint
import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import trainingkit as tk
from ranks import Context, Pool

SAVED = Path(__file__).with_name("saved")

CHECKPOINTS = {
    "gradients": (program.INT4, [[0.42033, 0.33415, 0.24922, 0.17285], [0.49832, 0.42051, 0.34819, 0.28206]]),
    "every": (f"every(3)|{program.INT4}", [[0.33544, 0.21012, 0.23979, 0.11378], [0.43277, 0.34086, 0.36517, 0.23718]]),
    "auto": ("auto", [[0.41437, 0.32463, 0.23874, 0.16533], [0.49292, 0.41238, 0.33942, 0.27482]]),
}
"""Codec, and each rank's losses in the four steps that the release itself makes from there."""


def go_on(context: Context, name: str) -> list[float]:
    """Resume from a checkpoint for four steps."""
    saved = torch.load(SAVED / "checkpoints" / f"{name}-{context.rank}.pt", weights_only=True)
    model = DistributedDataParallel(program.net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    model.module.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    sync = tk.compress(model, CHECKPOINTS[name][0], normalise=name == "gradients", optimizer=optimizer)
    sync.load_state_dict(saved["sync"])
    batch = [part[context.rank :: context.world_size] for part in program.data().tensors]
    losses = []
    for _ in range(4):
        optimizer.zero_grad()
        loss = program.loss_fn(model, batch)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    sync.close()
    return losses


@pytest.mark.parametrize("name", CHECKPOINTS)
def test_stored_checkpoint_resumes_with_its_released_losses(pool: Pool, name: str) -> None:
    for found, expected in zip(pool.run(go_on, 2, name), CHECKPOINTS[name][1], strict=True):
        assert found == pytest.approx(expected, abs=5e-3 if name == "auto" else 1e-4)


def test_stored_attach_run_resumes_on_another_world_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stored run has two ranks, and trained two epochs of four batches with two batches per step."""
    shutil.copytree(SAVED / "loop", tmp_path / "loop")
    monkeypatch.chdir(tmp_path)
    model, counter = program.net(), program.Counter()
    optimizer = tk.muon(model)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    settings = {"run": {"folder": "loop", "seed": 3}, "step": {"accumulate": 2}, "sync": {"codec": program.INT4}}
    with tk.attach(model, optimizer, settings, scheduler=scheduler) as kit:
        kit.keep("counter", counter)
        assert (kit.step_number, counter.count, scheduler.last_epoch) == (4, 8, 4)
        epochs = []
        for epoch in kit.epochs(3):
            for batch in kit.batches(DataLoader(program.data(), batch_size=8)):
                kit.step(program.loss_fn, batch)
                epochs.append(epoch)
    assert epochs == [2] * 4 and kit.step_number == 6


def resume_sparse_stream(context: Context) -> None:
    folder = SAVED.with_name("saved-3a14f2b2") / "loop"
    saved = torch.load(folder / f"rank-{context.rank}.pt", weights_only=True)
    assert sum(fragment["flying"] for fragment in saved["sync"]["fragments"]) == 3
    expected = json.loads((folder / f"losses-{context.rank}.json").read_text())
    assert stored_checkpoint.train(folder, resumes=True) == pytest.approx(expected, abs=1e-4)


def test_checkpoint_with_sparse_messages_in_flight_resumes_with_its_released_losses(pool: Pool) -> None:
    pool.run(resume_sparse_stream, 2)
