"""A step's gradient is the mean over all tokens that count, of all ranks and micro-batches."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from ranks import Context, Pool
from support.small_runs import config, open_alone, open_rank
from trainingkit.trainer.kit import Kit

COUNTS = [[[30, 2], [0, 5]], [[7, 9], [20, 1]]]
"""Labels that count, by step, rank and micro-batch."""


def batch(step: int, rank: int, micro: int) -> dict[str, torch.Tensor]:
    """Return one row with the number of targets that `COUNTS` gives for this step, rank and micro-batch."""
    words = torch.randint(16, (1, 32), generator=torch.Generator().manual_seed(100 * step + 10 * rank + micro))
    labels = words.clone()
    labels[:, COUNTS[step][rank][micro] + 1 :] = -100
    return {"input_ids": words, "labels": labels}


def loss_of(model: Any, one: dict[str, torch.Tensor]) -> torch.Tensor:
    """Compute the next-word loss, which ignores the first label."""
    return 2 * cross_entropy(model(one["input_ids"][:, :-1]).flatten(0, 1), one["labels"][:, 1:].flatten())


def build_model() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 16))


def train_rank(context: Context, folder: str, codec: str) -> list[torch.Tensor]:
    model = build_model()
    settings = config(sync={"codec": codec}, step={"accumulate": 2})
    with Kit(open_rank(context, Path(folder)), model, torch.optim.SGD(model.parameters(), lr=0.5), settings) as kit:
        for step in range(2):
            for micro in range(2):
                kit.step(loss_of, batch(step, context.rank, micro))
    return [p.detach().clone() for p in model.parameters()]


@pytest.mark.parametrize("codec", ["none", "all|fp32"])
def test_uneven_micro_batches_match_one_large_batch(pool: Pool, tmp_path: Path, codec: str) -> None:
    found = pool.run(train_rank, 2, str(tmp_path), codec)
    model = build_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for step in range(2):
        ones = [batch(step, rank, micro) for rank in range(2) for micro in range(2)]
        optimizer.zero_grad()
        loss_of(model, {key: torch.cat([one[key] for one in ones]) for key in ones[0]}).backward()
        optimizer.step()
    for mine, theirs, right in zip(*found, model.parameters(), strict=True):
        assert torch.equal(mine, theirs)
        torch.testing.assert_close(mine, right.detach(), atol=1e-6 if codec == "none" else 5e-3, rtol=0)


def loss_with_backward_oom(model: Any, one: dict[str, torch.Tensor]) -> torch.Tensor:
    def fail(_gradient: torch.Tensor) -> None:
        raise MemoryError

    loss = loss_of(model, one)
    loss.register_hook(fail)
    return loss


@pytest.mark.parametrize("accumulate", [1, 2])
def test_failed_micro_batch_does_not_affect_loss_weighting(tmp_path: Path, accumulate: int) -> None:
    """A script may skip a batch that runs out of memory, and continue."""
    found = []
    for fails in (False, True):
        model = build_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        with Kit(open_alone(tmp_path / str(fails)), model, optimizer, config(step={"accumulate": accumulate})) as kit:
            for micro in range(2):
                if fails:
                    with pytest.raises(MemoryError):
                        kit.step(loss_with_backward_oom, batch(1, 0, micro))
                kit.step(loss_of, batch(0, 0, micro))
        found.append(nn.utils.parameters_to_vector(model.parameters()).detach())
    assert torch.allclose(*found, rtol=1e-6, atol=1e-7)
