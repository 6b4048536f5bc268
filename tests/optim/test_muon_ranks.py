"""Given the same gradients, Muon under DDP matches one process bitwise."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from muon_nets import HIDDEN, TorchMuon, bits, loss_of, make, muon, state_bits
from torch.nn.parallel import DistributedDataParallel

from ranks import Context, Pool
from trainingkit.optim import SCHEDULES
from trainingkit.sync.build import build_sync
from trainingkit.trainer.state.lr_schedule import RecipeSchedule

STEPS = 5
CODECS = ["none", "all|int4(block=64)"]


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    """Use one thread, as the ranks do."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def train_ddp(context: Context, kind: str, codec: str, rows: int | None) -> dict[str, Any]:
    """Train on this rank's batches.

    Returns:
        The agreed gradients of each step; hashes of the parameters after each, and of all state at the end.
    """
    torch.set_num_threads(1)
    model = make(kind)
    ddp = DistributedDataParallel(model, process_group=context.group)
    sync = build_sync(ddp, codec)
    optimizer = muon(model, block_rows=rows)
    rate = RecipeSchedule(optimizer, SCHEDULES.get("cosine")(warmup_steps=2), STEPS)
    gradients, after = [], []
    for step in range(STEPS):
        optimizer.zero_grad()
        sync.begin()
        loss_of(model, step, context.rank, call=ddp).backward()
        gradients.append({n: p.grad.numpy().copy() for n, p in model.named_parameters() if p.grad is not None})
        optimizer.step()
        rate.step()
        sync.commit()
        after.append(bits(model))
    sync.close()
    return {"gradients": gradients, "after": after, "state": state_bits(model, optimizer)}


@pytest.mark.parametrize("kind", HIDDEN)
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize(("ranks", "rows"), [(2, None), (3, None), (2, 16)])
@pytest.mark.long_variants
def test_muon_under_ddp_matches_one_process(pool: Pool, ranks: int, rows: int | None, codec: str, kind: str) -> None:
    results = pool.run(train_ddp, ranks, kind, codec, rows)
    model, twin = make(kind), make(kind)
    optimizer, by_hand = muon(model, block_rows=rows), TorchMuon(twin, HIDDEN[kind])
    rate = RecipeSchedule(optimizer, SCHEDULES.get("cosine")(warmup_steps=2), STEPS)
    after = []
    for gradients in results[0]["gradients"]:
        for net in (model, twin):
            for name, parameter in net.named_parameters():
                parameter.grad = torch.from_numpy(gradients[name].copy())
        for group, same in zip(optimizer.param_groups, _all_param_groups(by_hand), strict=True):
            same["lr"] = group["lr"]
        optimizer.step()
        by_hand.step()
        rate.step()
        after.append(bits(model))
        assert rows is not None or bits(twin) == after[-1], "torch's own optimizers"
    assert len(set(after)) == STEPS
    for result in results:
        assert result["after"] == after
        assert result["state"] == state_bits(model, optimizer)


def _all_param_groups(by_hand: TorchMuon) -> list[dict[str, Any]]:
    return [*by_hand.muon.param_groups, *by_hand.adamw.param_groups]
