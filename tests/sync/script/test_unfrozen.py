"""Layers that are unfrozen in mid-run are exchanged from that step on; a copy of the model has no synchroniser."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch

from ranks import Context, Pool
from support.compressed_models import INT4, batch, compressed, digest, loss_of, net, wrapped

FROZEN_STEPS, STEPS = 2, 6


def train_and_unfreeze(context: Context, codec: str, options: dict[str, Any]) -> dict[str, Any]:
    """Train with the first two linear layers frozen for `FROZEN_STEPS` steps."""
    model = net()
    for parameter in [*model[0].parameters(), *model[3].parameters()]:
        parameter.requires_grad_(False)
    ddp = wrapped(model, **options)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with compressed(ddp, codec) as sync:
        for step in range(STEPS):
            if step == FROZEN_STEPS:
                model.requires_grad_(True)
            optimizer.zero_grad()
            loss_of(ddp, batch(step, context.rank)).backward()
            optimizer.step()
        bytes_ = sync.describe()["fp32_bytes"]
    return {"digest": digest(list(model.parameters())), "model": model.state_dict(), "bytes": bytes_}


def train_reference() -> dict[str, torch.Tensor]:
    """Train on both ranks' batches in one process, and return the state dict."""
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        for rank in range(2):
            (loss_of(model, batch(step, rank)) / 2).backward()
        if step < FROZEN_STEPS:
            for parameter in [*model[0].parameters(), *model[3].parameters()]:
                parameter.grad = None
        optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("options", [{}, {"find_unused_parameters": False}], ids=["find-unused", "rebuilt-buckets"])
@pytest.mark.parametrize("codec", ["none", INT4])
def test_unfrozen_layers_are_exchanged(pool: Pool, codec: str, options: dict[str, Any]) -> None:
    first, second = pool.run(train_and_unfreeze, 2, codec, options)
    assert first["digest"] == second["digest"]
    right, start = train_reference(), net().state_dict()
    moved = max(float((right[name] - start[name]).abs().max()) for name in right)
    off = max(float((first["model"][name] - right[name]).abs().max()) for name in right) / moved
    assert off < (1e-5 if codec == "none" else 0.1)
    assert first["bytes"] >= 4 * sum(values.numel() for values in right.values())


def check_copies(context: Context, codec: str) -> list[bool]:
    """Return whether copied and saved models keep the weights, and whether a copy bypasses the synchronizer."""
    ddp = wrapped(net())
    with compressed(ddp, codec, warmup_steps=None if codec == "none" else 0) as sync:
        loss_of(ddp, batch(0, context.rank)).backward()
        average = torch.optim.swa_utils.AveragedModel(ddp)
        other = copy.deepcopy(ddp)
        torch.save(ddp, context.tmp / f"{context.rank}.pt")
        loaded = torch.load(context.tmp / f"{context.rank}.pt", weights_only=False)
        before = sync.stats().get("steps")
        loss_of(other, batch(1, context.rank)).backward()
        average.update_parameters(ddp)
        same = [digest(list(each.parameters())) == digest(list(ddp.parameters())) for each in (average, other, loaded)]
        return [*same, sync.stats().get("steps") == before]


@pytest.mark.parametrize("codec", ["none", INT4])
def test_model_copy_has_no_synchronizer(pool: Pool, codec: str) -> None:
    assert pool.run(check_copies, 2, codec) == [[True] * 4] * 2
