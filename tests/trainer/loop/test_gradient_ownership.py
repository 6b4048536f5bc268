"""A script owns its `.grad` tensors, while a recipe's gradients live in DDP's buckets."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from ranks import Context, Pool
from support.small_runs import Net, batches, config, loss_fn, open_rank
from trainingkit.core.datainfo import DataInfo
from trainingkit.trainer.kit import Kit


def keep_gradients(context: Context, folder: str, codec: str) -> list[bool]:
    """Return whether each step's gradient still has its values after the run."""
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    kept = []
    with Kit(open_rank(context, Path(folder)), model, optimizer, config(sync={"codec": codec})) as kit:
        for batch in kit.batches(batches(3, rank=context.rank)):
            kit.step(loss_fn, batch)
            gradient = next(model.parameters()).grad
            assert gradient is not None
            kept.append((gradient, gradient.clone()))
    return [torch.equal(gradient, copy) and gradient.detach_() is gradient for gradient, copy in kept]


@pytest.mark.parametrize("codec", ["none", "all|int4(block=64)"])
def test_custom_loop_can_retain_and_detach_gradients(pool: Pool, tmp_path: Path, codec: str) -> None:
    assert pool.run(keep_gradients, 2, str(tmp_path), codec) == [[True] * 3] * 2


def recipe_uses_bucket_views(context: Context, folder: str) -> bool:
    model = Net()
    data = DataInfo(name="points", task="custom", sha256="0" * 64, licence="", train_samples=4, validation_samples=0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with Kit(open_rank(context, Path(folder)), model, optimizer, config(), data=data) as kit:
        return bool(kit._runtime.sync.module.gradient_as_bucket_view)


def test_recipe_training_uses_gradients_as_bucket_views(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(recipe_uses_bucket_views, 2, str(tmp_path)) == [True, True]
