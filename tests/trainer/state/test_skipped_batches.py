"""Batches excluded by a rollback are skipped just before their step, also after a resume."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
import torch

from support.small_runs import Counting, Net, config, events, loss_fn, open_alone
from trainingkit.core.errors import RunFolderError
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.state.skipped_batches import (
    BatchSkipper,
    Span,
    read_skips,
    spans_after_rollback,
    to_relative_spans,
    write_skips,
)


class RecordingLoader(Counting):
    """Records the number of every batch that it yields."""

    def __init__(self) -> None:
        super().__init__(0)
        self.drawn: list[int] = []

    def __iter__(self) -> Any:
        for batch in super().__iter__():
            self.drawn.append(self.number)
            yield batch


def train(folder: Path, steps: int, accumulate: int = 1) -> list[int]:
    """Train up to step `steps`, and return the numbers of the batches used."""
    torch.manual_seed(1)
    model, loader, used = Net(), RecordingLoader(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    settings = config(run={"steps": steps}, step={"accumulate": accumulate}, snapshot={"every": 2})
    with Kit(open_alone(folder), model, optimizer, settings) as kit:
        for batch in kit.batches(loader):
            used.append(loader.number)
            kit.step(loss_fn, batch)
    return used


def test_batches_are_skipped_just_before_their_step(tmp_path: Path) -> None:
    RunFolder(tmp_path).create()
    write_skips(RunFolder(tmp_path), [(6, 6), (3, 4)])
    assert train(tmp_path, 4) == [1, 2, 5, 6]
    assert train(tmp_path, 7) == [7, 9, 10]
    texts = [(step, text) for step, event, text in events(tmp_path) if event == "skip"]
    assert texts == [
        (2, "Skipping the batches of 2 steps, as decided when the run was rolled back."),
        (5, "Skipping the batches of a step, as decided when the run was rolled back."),
    ]


def test_skips_apply_again_after_resume(tmp_path: Path) -> None:
    RunFolder(tmp_path).create()
    write_skips(RunFolder(tmp_path), [(3, 3)])
    assert train(tmp_path, 2, accumulate=2) == [1, 2, 3, 4]
    assert train(tmp_path, 3, accumulate=2) == [7, 8]


def test_batches_are_never_skipped_mid_step() -> None:
    at: list[int | None] = [1, None, 2, None]
    skipping = BatchSkipper([(2, 3)], accumulate=2, notify=lambda *_: None)
    assert list(skipping.filter(iter(range(8)), lambda: at.pop(0) if at else None)) == [0, 1, 6, 7]


def test_multiple_skip_ranges_are_applied(tmp_path: Path) -> None:
    RunFolder(tmp_path).create()
    write_skips(RunFolder(tmp_path), to_relative_spans([(7, 7), (3, 4), (4, 5)]))
    assert train(tmp_path, 4) == [1, 2, 6, 8]


def test_malformed_skip_list_is_refused(tmp_path: Path) -> None:
    run = RunFolder(tmp_path)
    assert read_skips(run) == []
    run.skips.write_text("[[1]]")
    with pytest.raises(RunFolderError, match="list of batches to skip cannot be read"):
        read_skips(run)
    run.skips.unlink()
    run.skips.mkdir()
    with pytest.raises(RunFolderError, match="Remove it"):
        read_skips(run)


def used_batches(spans: list[Span], steps: int) -> list[int]:
    """Return the numbers of the batches that `steps` steps use when a `BatchSkipper` skips `spans`."""
    found: list[int] = []
    skipping = BatchSkipper(spans, accumulate=1, notify=lambda *_: None)
    batches = skipping.filter(iter(range(1, 1000)), lambda: len(found) + 1)
    while len(found) < steps:
        found.append(next(batches))
    return found


def test_rolled_back_run_never_repeats_skipped_batches() -> None:
    draw = random.Random(0)
    for _ in range(200):
        spans = [(first, first + draw.randrange(4)) for first in draw.sample(range(1, 40), draw.randrange(4))]
        now = draw.randrange(2, 30)
        step = draw.randrange(now)
        before, after = used_batches(spans, 60), used_batches(spans_after_rollback(spans, step, now), 60 - now + step)
        assert after == before[:step] + before[now:], (spans, step, now)
