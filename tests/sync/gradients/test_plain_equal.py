"""The codec `none`, a single rank and a detached hook all match plain DDP bitwise."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from support.compressed_models import INT4, TOPK, batch, compressed, digest, gradients, loss_of, net, train, wrapped
from trainingkit.sync.gradients.plain import PlainDDP, SingleProcess

STEPS = range(5)


def train_plain_ddp(context: Context, options: dict[str, Any], dtype: str = "float32") -> list[str]:
    model = net().to(getattr(torch, dtype))
    return _train(wrapped(model, **options), context)


def detached(context: Context, options: dict[str, Any], dtype: str = "float32") -> list[str]:
    """Train after detaching the synchronizer, and return a digest of each step."""
    model = net().to(getattr(torch, dtype))
    ddp = wrapped(model, **options)
    with compressed(ddp) as sync:
        sync.detach()
        return _train(ddp, context)


def train_without_codec(context: Context, options: dict[str, Any]) -> list[str]:
    """Train with the codec "none", check that it registered no DDP hook, and return a digest of each step."""
    ddp = wrapped(net(), **options)
    with compressed(ddp, "none") as sync:
        assert type(sync) is PlainDDP
        digests = _train(ddp, context)
        ddp.register_comm_hook(None, _unreachable_hook)  # DDP would refuse a second hook.
        return digests


def _unreachable_hook(state, bucket):  # type: ignore[no-untyped-def]  # DDP reads the annotations
    raise AssertionError


def _train(ddp: nn.Module, context: Context) -> list[str]:
    """Train, and return a digest of the gradients and weights after each step."""
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    seen = []
    for step in STEPS:
        optimizer.zero_grad()
        x = batch(step, context.rank)
        loss_of(ddp, x.to(next(ddp.parameters()).dtype)).backward()
        optimizer.step()
        seen.append(digest([*gradients(ddp), *ddp.parameters()]))
    return seen


@pytest.mark.parametrize("ranks", [2, 3, 5])
@pytest.mark.parametrize("unused", [True, False])
@pytest.mark.long_variants
def test_detached_hook_matches_plain_ddp(pool: Pool, ranks: int, unused: bool) -> None:
    options = {"find_unused_parameters": unused}
    expected = pool.run(train_plain_ddp, ranks, options)
    assert pool.run(detached, ranks, options) == expected
    assert len(set(map(str, expected))) == 1, "all ranks agree"


def test_detached_hook_matches_plain_ddp_in_bf16(pool: Pool) -> None:
    options = {"gradient_as_bucket_view": True}
    assert pool.run(detached, 3, options, "bfloat16") == pool.run(train_plain_ddp, 3, options, "bfloat16")


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_codec_none_registers_no_hook(pool: Pool, ranks: int) -> None:
    assert pool.run(train_without_codec, ranks, {}) == pool.run(train_plain_ddp, ranks, {})


def train_single_rank(context: Context) -> list[list[str]]:
    ddp, bare = wrapped(net()), net()
    with compressed(ddp, TOPK) as sync:
        assert type(sync) is SingleProcess
        sync.detach()
        facts = sync.stats()
    assert facts["fp32_bytes"] == 0
    return [_train(ddp, context), _train(bare, context)]


def test_single_rank_matches_plain_training(pool: Pool) -> None:
    [[wrapped_seen, bare_seen]] = pool.run(train_single_rank, 1)
    assert wrapped_seen == bare_seen


def detach_mid_run(context: Context) -> list[Any]:
    """Detach after three compressed steps. Return the next gradient digests, and those of plain DDP."""
    ddp = wrapped(net())
    with compressed(ddp, INT4) as sync:
        train(ddp, context, range(3))
        owed = sync.state_dict()
        copy = net()
        copy.load_state_dict(ddp.module.state_dict())
        sync.detach()
        after = train(ddp, context, range(3, 6))
        assert sync.state_dict()["detached"]
        kept = sync.state_dict()["own"]
        assert digest(kept) == digest(owed["own"])
        assert any(residual.any() for residual in kept.values())
    return [after, train(wrapped(copy), context, range(3, 6))]


@pytest.mark.parametrize("ranks", [2, 3])
def test_a_hook_can_be_detached_in_mid_run(pool: Pool, ranks: int) -> None:
    for after, expected in pool.run(detach_mid_run, ranks):
        assert after == expected
