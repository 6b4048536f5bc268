"""A script's scheduler follows the new length of an extended run, and a plateau scheduler follows the loss."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler as schedules

from support.small_runs import Net, batches, config, loss_fn, open_alone
from trainingkit.trainer.kit import Kit

MAKERS: dict[str, Callable[[Any, int], Any]] = {
    "cosine": schedules.CosineAnnealingLR,
    "one cycle": lambda optimizer, steps: schedules.OneCycleLR(optimizer, 0.1, total_steps=steps + 1),
    "function": lambda optimizer, steps: schedules.LambdaLR(optimizer, lambda step: 1 - step / steps),
    "sequence": lambda optimizer, steps: schedules.SequentialLR(
        optimizer,
        [schedules.LinearLR(optimizer, 0.1, total_iters=2), schedules.CosineAnnealingLR(optimizer, steps - 2)],
        [2],
    ),
}


def rates(folder: Path, make: Callable[[Any, int], Any], length: int, steps: int) -> list[float]:
    """Train with a scheduler that is built for `length` updates, and return each step's learning rate."""
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    seen = []
    with Kit(open_alone(folder), model, optimizer, config(run={"steps": steps}), rate=make(optimizer, length)) as kit:
        while not kit.finished:
            seen.append(optimizer.param_groups[0]["lr"])
            kit.step(loss_fn, batches(1)[0])
    return seen


@pytest.mark.parametrize("kind", MAKERS)
def test_extended_run_follows_the_longer_schedule(tmp_path: Path, kind: str) -> None:
    whole = rates(tmp_path / "whole", MAKERS[kind], 8, 8)
    rates(tmp_path / "run", MAKERS[kind], 4, 4)
    assert rates(tmp_path / "run", MAKERS[kind], 8, 8) == pytest.approx(whole[4:])


def test_reduce_lr_on_plateau_lowers_the_learning_rate(tmp_path: Path) -> None:
    found = rates(
        tmp_path, lambda optimizer, _: schedules.ReduceLROnPlateau(optimizer, patience=1, threshold=1e9), 0, 8
    )
    assert found[0] == 0.1 and found[-1] < 0.02
