"""A rank that slows the run down gets no samples until it recovers, and the result is that of plain PyTorch."""

from __future__ import annotations

import dataclasses
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from support.balance_runs import Words, loss_of, small_model
from support.clocks import shifted_step_clock
from support.small_runs import Net, config, events, open_alone, open_rank
from trainingkit.cluster.rank import Place
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.loader import Loader
from trainingkit.report.rundata import read_run
from trainingkit.report.steptable import build as step_table
from trainingkit.trainer.balance.build import ranks_that_may_idle
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.membership.changes import reshard

STEPS, RECOVERS, SIZE, ACCUMULATE, LR = 40, 16, 3, 2, 0.3
SAMPLE_S, SLOWDOWN = 100.0, 30.0
"""Seconds on a shifted clock, against which the load of the test machine is negligible."""


def train(context: Context, folder: str, codec: str, steps: int, data: bool = True) -> dict[str, Any]:
    """Train while rank 0 is slow for `RECOVERS` steps. Return the samples of each micro-batch and the weights."""
    model, seen, offset_s = small_model(), [], [0.0]

    def advance_clock(samples: float) -> None:
        offset_s[0] += samples * SAMPLE_S * (SLOWDOWN if kit.rank == 0 and kit.step_number < RECOVERS else 1.0)

    def timed_loss(module: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        advance_clock(len(batch["labels"]))
        return loss_of(module, batch)

    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    optimizer.register_step_pre_hook(lambda *_: advance_clock(0.1))
    sections = {"run": {"steps": steps}, "step": {"accumulate": ACCUMULATE, "clip_norm": 0}}
    settings = config(sync={"codec": codec, "islands": "off"}, balance="auto", **sections)  # type: ignore[arg-type]
    info = DataInfo("words", "custom", "0", "not stated", 100, 0) if data else None
    with (
        shifted_step_clock(lambda: offset_s[0]),
        Kit(open_rank(context, Path(folder)), model, optimizer, settings, data=info) as kit,
    ):
        for batch in kit.batches(Loader(Words(), SIZE, 3, kit.rank, kit.world_size, threads=0)):
            seen.append(batch["input_ids"].tolist() if batch else [])
            kit.step(timed_loss, batch)
    return {"seen": seen, "weights": nn.utils.parameters_to_vector(model.parameters()).detach()}


def plain_pytorch(ranks: int) -> tuple[list[Any], torch.Tensor]:
    """Return the global micro-batches and the weights after training on them in one process."""
    model, seen = small_model(), []
    optimizer, loader = torch.optim.SGD(model.parameters(), lr=LR), Loader(Words(), SIZE * ranks, 3, threads=0)
    for _ in range(STEPS):
        batches = [next(loader) for _ in range(ACCUMULATE)]
        seen += [batch["input_ids"].tolist() for batch in batches]
        optimizer.zero_grad()
        loss_of(model, {key: torch.cat([batch[key] for batch in batches]) for key in batches[0]}).backward()
        optimizer.step()
    return seen, nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.parametrize(
    ("codec", "ranks", "within"), [("none", 2, 1e-5), ("all|int4(block=64)", 3, 0.02), ("every(4)|none", 2, 0.1)]
)
@pytest.mark.long_variants
def test_slow_rank_gets_no_samples_until_recovery(
    pool: Pool, tmp_path: Path, codec: str, ranks: int, within: float
) -> None:
    ends = pool.run(train, ranks, str(tmp_path), codec, STEPS)
    sizes = [len(batch) for batch in ends[0]["seen"][::ACCUMULATE]]
    assert sizes[0] == sizes[-1] == SIZE and sizes[RECOVERS - 1] == 0
    samples, weights = plain_pytorch(ranks)
    by_rank = zip(*(end["seen"] for end in ends), strict=True)
    assert [[sample for batch in batches for sample in batch] for batches in by_rank] == samples
    assert all(torch.equal(end["weights"], ends[0]["weights"]) for end in ends)
    assert (ends[0]["weights"] - weights).abs().max() < within
    assert any(event == "balance" for _, event, _ in events(tmp_path))
    table = step_table(read_run(RunFolder(tmp_path)).ranks)
    assert table.committed.all() and all(map(math.isfinite, table.loss))


def test_a_rank_that_was_idle_gets_samples_again_after_a_resume(pool: Pool, tmp_path: Path) -> None:
    before = pool.run(train, 2, str(tmp_path), "none", 12)
    after = pool.run(train, 2, str(tmp_path), "none", STEPS)
    assert before[0]["seen"][-1] == [] and len(after[0]["seen"][-1]) == SIZE
    assert torch.allclose(after[0]["weights"], plain_pytorch(2)[1], atol=1e-5)


def test_custom_loop_gets_nonempty_batches_and_a_slow_rank_notice(pool: Pool, tmp_path: Path) -> None:
    ends = pool.run(train, 2, str(tmp_path), "none", 12, False)
    assert min(map(len, ends[0]["seen"])) == 1
    assert any(event == "balance" and "Rank 0 (" in text for _, event, text in events(tmp_path))


def test_ranks_needed_for_batch_norm_synchronization_never_idle() -> None:
    assert list(ranks_that_may_idle(Net(norm=False), 3)) == [0, 1, 2]
    assert list(ranks_that_may_idle(Net(), 3)) == [0, 1, 2]
    with_counter = Net()
    with_counter.register_buffer("calls", torch.zeros(1))
    assert list(ranks_that_may_idle(with_counter, 3)) == [1, 2], "the others get its buffer from rank 0"
    assert list(ranks_that_may_idle(nn.SyncBatchNorm.convert_sync_batchnorm(Net()), 3)) == []


def test_membership_change_resets_batch_shares_even_if_the_rank_is_unchanged(tmp_path: Path) -> None:
    """Otherwise it would disagree about the samples with a member that has just joined."""
    loader = Loader(Words(), SIZE, 3, 0, 2, threads=0)
    loader.deal((0, 2 * SIZE))
    reshard(loader, dataclasses.replace(open_alone(tmp_path), place=Place(0, 2, 0, 2, "torchrun")))
    assert loader.counts == (SIZE, SIZE)
