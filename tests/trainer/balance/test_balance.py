"""Unequal batch shares change which rank computes a sample, but not the training result."""

from __future__ import annotations

import contextlib
import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from ranks import Context, Pool, RankFailed
from support.balance_runs import RANKS, SIZE, Words, allocating_loss, little_memory, loss_of, mean_losses
from support.small_runs import Net, config, loss_fn, open_rank, samples
from trainingkit.data.loader import Loader
from trainingkit.trainer.kit import Kit


def train_rank(context: Context, folder: str, balance: Any, options: dict[str, Any]) -> dict[str, Any]:
    """Train, and return the loader's final per-rank batch sizes and sample position."""
    own_loss, limited = loss_of, contextlib.nullcontext()
    if "hungry" in options:
        own_loss = partial(allocating_loss, backward=options["hungry"] == "backward")
        limited = little_memory() if context.rank == 1 else limited
    torch.manual_seed(1)
    model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 16))
    run = {"steps": options.get("steps", 50)}
    settings = config(run=run, sync={"codec": options.get("codec", "none")}, step={"accumulate": 2}, balance=balance)
    with Kit(open_rank(context, Path(folder)), model, torch.optim.SGD(model.parameters(), lr=0.3), settings) as kit:
        loader = Loader(Words(), SIZE * RANKS // context.world_size, 3, kit.rank, kit.world_size, threads=0)
        with limited:
            for batch in kit.batches(loader):
                kit.step(own_loss, batch)
    return {"counts": loader.counts, "samples": loader.state_dict()["samples"]}


@pytest.mark.parametrize(("codec", "within"), [("none", 1e-6), ("all|fp32", 1e-3)])
@pytest.mark.long_variants
def test_uneven_shares_match_equal_share_losses(pool: Pool, tmp_path: Path, codec: str, within: float) -> None:
    """With a codec, vectors, the embedding and the head are sent in bf16."""
    found = {}
    for name, balance in (("equal", "off"), ("uneven", [4, 4, 4, 1])):
        ends = pool.run(train_rank, RANKS, str(tmp_path / name), balance, {"codec": codec})
        assert {end["samples"] for end in ends} == {50 * 2 * SIZE * RANKS}
        found[name] = (ends[0]["counts"], mean_losses(tmp_path / name))
    assert found["equal"][0] == (4, 4, 4, 4) and found["uneven"][0] == (5, 5, 5, 1)
    assert len(found["equal"][1]) == 50 and found["equal"][1][-1] < 0.9 * found["equal"][1][0]
    assert found["uneven"][1] == pytest.approx(found["equal"][1], rel=within)


def test_resume_with_other_shares_keeps_the_sample_order(pool: Pool, tmp_path: Path) -> None:
    pool.run(train_rank, RANKS, str(tmp_path / "whole"), "off", {"steps": 12})
    pool.run(train_rank, RANKS, str(tmp_path / "parts"), [1, 2, 3, 4], {"steps": 5})
    pool.run(train_rank, RANKS, str(tmp_path / "parts"), "off", {"steps": 9})
    ends = pool.run(train_rank, 2, str(tmp_path / "parts"), [1, 2, 3, 4], {"steps": 12})
    assert ends[0] == {"counts": (8, 8), "samples": 12 * 2 * SIZE * RANKS}
    assert mean_losses(tmp_path / "parts", 2)[9:] == pytest.approx(mean_losses(tmp_path / "whole")[9:], rel=1e-6)
    said = (tmp_path / "parts" / "metrics" / "rank-0.jsonl").read_text()
    assert "`balance` has 4 shares for 2 ranks" in said
    changes = [json.loads(line) for line in (tmp_path / "parts" / "decisions.jsonl").read_text().splitlines()]
    assert [row["value"] for row in changes if row["choice"] == "balance"] == ["off", [1.0, 2.0, 3.0, 4.0]]


@pytest.mark.parametrize(("where", "codec", "within"), [("forward", "none", 1e-6), ("backward", "all|fp32", 1e-3)])
def test_out_of_memory_halves_the_share_and_training_continues(
    pool: Pool, tmp_path: Path, where: str, codec: str, within: float
) -> None:
    """Rank 1 has memory for six samples, so all ranks abort the step and repeat it with shares of 12 and 4."""
    options = {"codec": codec, "steps": 8}
    pool.run(train_rank, 2, str(tmp_path / "roomy"), "off", options)
    ends = pool.run(train_rank, 2, str(tmp_path / "tight"), "auto", {**options, "hungry": where})
    assert ends[0] == ends[1] == {"counts": (12, 4), "samples": 8 * 2 * SIZE * RANKS}
    assert mean_losses(tmp_path / "tight", 2) == pytest.approx(mean_losses(tmp_path / "roomy", 2), rel=within)
    rows = [json.loads(line) for line in (tmp_path / "tight" / "decisions.jsonl").read_text().splitlines()]
    (halved,) = [row for row in rows if row["choice"] == "balance"]
    assert halved["value"] == [12, 4] and "ran out of memory" in halved["reason"]


def test_batch_too_large_for_every_rank_is_refused(pool: Pool, tmp_path: Path) -> None:
    with pytest.raises(RankFailed, match="does not fit into the memory of rank 0"):
        pool.run(always_out_of_memory, 2, str(tmp_path))


def always_out_of_memory(context: Context, folder: str) -> None:
    """Train with a loss function that raises `MemoryError` at every batch size."""

    def raise_memory_error(_model: Any, _batch: Any) -> torch.Tensor:
        raise MemoryError

    model = nn.Linear(2, 2)
    settings = config(run={"steps": 3}, balance="auto")
    with Kit(open_rank(context, Path(folder)), model, torch.optim.SGD(model.parameters(), lr=0.3), settings) as kit:
        for batch in kit.batches(Loader(Words(), SIZE, 3, kit.rank, kit.world_size, threads=0)):
            kit.step(raise_memory_error, batch)


def train_with_dataloader(context: Context, folder: str, balance: Any) -> list[int]:
    """Train for two epochs, and return this rank's batch sizes."""
    torch.manual_seed(1)
    model, sizes = Net(0.0, norm=False), []
    settings = config(balance=balance)
    with Kit(open_rank(context, Path(folder)), model, torch.optim.SGD(model.parameters(), lr=0.3), settings) as kit:
        sampler = DistributedSampler(samples(45), kit.world_size, kit.rank)
        loader = DataLoader(samples(45), batch_size=4, sampler=sampler)
        for _ in kit.epochs(2):
            for batch in kit.batches(loader):
                sizes.append(len(batch[1]))
                kit.step(loss_fn, batch)
    return sizes


def test_distributed_sampler_follows_uneven_shares(pool: Pool, tmp_path: Path) -> None:
    """46 samples give five batches of eight, and a final batch of six that is split equally."""
    equal = pool.run(train_with_dataloader, 2, str(tmp_path / "equal"), "off")
    uneven = pool.run(train_with_dataloader, 2, str(tmp_path / "uneven"), [3, 1])
    assert equal == [[*[4] * 5, 3] * 2] * 2 and uneven == [[*[6] * 5, 3] * 2, [*[2] * 5, 3] * 2]
    assert mean_losses(tmp_path / "uneven", 2) == pytest.approx(mean_losses(tmp_path / "equal", 2), rel=1e-6)


def test_shares_for_another_world_size_are_refused(pool: Pool, tmp_path: Path) -> None:
    with pytest.raises(RankFailed, match="3 shares for 4 ranks"):
        pool.run(train_rank, RANKS, str(tmp_path), [1, 2, 3], {})
