"""Unequal shares under `every(H)`: each rank takes all local steps, and a round weighs it by the tokens it has seen."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import pytest
import torch

from ranks import Context, Pool
from support.balance_runs import SAMPLE_BYTES, Words, little_memory, loss_of, small_model
from support.small_runs import config, events, open_rank
from trainingkit.data.loader import Loader
from trainingkit.trainer.kit import Kit

H, STEPS, SIZE, LR = 3, 6, 4, 0.3
SHARES = {2: (6, 2), 3: (5, 5, 2)}


def train_rank(context: Context, folder: str, balance: Any, tight: bool = False) -> dict[str, Any]:
    """Train with local steps, and return the final state. With `tight`, rank 1 fits three of its four samples."""

    def allocating_loss(model: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        torch.empty(len(batch["labels"]) * 2 * SAMPLE_BYTES, dtype=torch.uint8)
        return loss_of(model, batch)

    memory = little_memory() if tight and context.rank == 1 else contextlib.nullcontext()
    model = small_model()
    settings = config(run={"steps": STEPS}, sync={"codec": f"every({H})|none", "islands": "off"}, balance=balance)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit, memory:
        loader = Loader(Words(), SIZE, 3, kit.rank, kit.world_size, threads=0)
        for batch in kit.batches(loader):
            kit.step(allocating_loss if tight else loss_of, batch)
    weights = [parameter.detach().tolist() for parameter in model.parameters()]
    return {
        "step": kit.step_number,
        "counts": loader.counts,
        "samples": loader.state_dict()["samples"],
        "model": weights,
    }


def train_reference(counts: tuple[int, ...]) -> list[torch.Tensor]:
    """Simulate each rank's local steps in one process, and average the ranks weighted by their tokens."""
    model = small_model()
    loaders = [Loader(Words(), SIZE, 3, rank, len(counts), threads=0) for rank in range(len(counts))]
    for loader in loaders:
        loader.deal(counts)
    for _ in range(STEPS // H):
        before = [parameter.detach().clone() for parameter in model.parameters()]
        total, tokens = [torch.zeros_like(each, dtype=torch.float64) for each in before], 0
        for loader in loaders:
            with torch.no_grad():
                for parameter, start in zip(model.parameters(), before, strict=True):
                    parameter.copy_(start)
            optimizer, seen = torch.optim.SGD(model.parameters(), lr=LR), 0
            for _ in range(H):
                batch = next(loader)
                optimizer.zero_grad()
                loss_of(model, batch).backward()
                optimizer.step()
                seen += int((batch["labels"] != -100).sum())
            for into, parameter in zip(total, model.parameters(), strict=True):
                into.add_(parameter.detach(), alpha=seen)
            tokens += seen
        with torch.no_grad():
            for parameter, each in zip(model.parameters(), total, strict=True):
                parameter.copy_(each / tokens)
    return [parameter.detach() for parameter in model.parameters()]


@pytest.mark.parametrize("ranks", [2, pytest.param(3, marks=pytest.mark.slow)])
def test_round_averages_over_the_tokens_of_all_ranks(pool: Pool, tmp_path: Path, ranks: int) -> None:
    counts = SHARES[ranks]
    ends = pool.run(train_rank, ranks, str(tmp_path), list(counts))
    assert {(end["step"], end["counts"], end["samples"]) for end in ends} == {(STEPS, counts, STEPS * SIZE * ranks)}
    for found, wanted in zip(ends[0]["model"], train_reference(counts), strict=True):
        assert torch.allclose(torch.tensor(found), wanted, rtol=1e-5, atol=1e-6)
    assert all(end["model"] == ends[0]["model"] for end in ends)


def test_out_of_memory_aborts_one_local_step_and_halves_the_batch_share(pool: Pool, tmp_path: Path) -> None:
    ends = pool.run(train_rank, 2, str(tmp_path), "auto", True)
    assert {(end["step"], end["counts"]) for end in ends} == {(STEPS, (6, 2))}
    assert ends[0]["model"] == ends[1]["model"]
    told = [text for _, event, text in events(tmp_path, 1) if event == "abort"]
    assert told[0].startswith("Step 1 was aborted: out of memory on this rank")
    assert any("ran out of memory" in text for _, event, text in events(tmp_path) if event == "balance")
