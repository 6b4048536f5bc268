"""A loop without `commit` and `abort` gets the same results as one that calls them."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from ranks import Context, Pool
from support.compressed_models import TOPK, batch, compressed, digest, loss_of, net, wrapped

STEPS, LEFT_OUT = 7, (3, 5)


def backward(ddp: nn.Module, step: int, rank: int) -> None:
    loss_of(ddp, batch(step, rank)).backward()


def step_or_skip(ddp: Any, step: int, rank: int, optimizer: Any, *, none: bool, late: bool) -> bool:
    """Clear the gradients before backward or after the step, and skip some steps."""
    if not late:
        optimizer.zero_grad(set_to_none=none)
    backward(ddp, step, rank)
    if step not in LEFT_OUT:
        optimizer.step()
    if late:
        optimizer.zero_grad(set_to_none=none)
    return step not in LEFT_OUT


def step_with_cleared_gradients(ddp: Any, step: int, rank: int, optimizer: Any) -> bool:
    """Clear the gradients before the optimizer step if `step` is in `LEFT_OUT`."""
    backward(ddp, step, rank)
    if step in LEFT_OUT:
        optimizer.zero_grad()
    optimizer.step()
    optimizer.zero_grad()
    return step not in LEFT_OUT


def step_with_accumulation(ddp: Any, step: int, rank: int, optimizer: Any) -> bool:
    """Accumulate two backward passes per optimizer step without `no_sync`, so that both are exchanged."""
    backward(ddp, step, rank)
    if step % 2:
        optimizer.step()
        optimizer.zero_grad()
    return True


def combining(ddp: Any, step: int, rank: int, optimizer: Any) -> bool:
    """Save the gradients of one backward pass, and add them to those of the next."""
    backward(ddp, step, rank)
    kept = [parameter.grad.clone() for parameter in ddp.parameters()]
    if step % 2:
        for parameter, one, other in zip(ddp.parameters(), kept, ddp.kept, strict=True):
            parameter.grad = one + other
        optimizer.step()
    ddp.kept = kept
    optimizer.zero_grad()
    return True


def manual_update(ddp: Any, step: int, rank: int, optimizer: Any) -> bool:
    """Update the parameters without an optimizer."""
    backward(ddp, step, rank)
    with torch.no_grad():
        for parameter in ddp.parameters():
            parameter.sub_(0.1 * parameter.grad)
            parameter.grad = None
    return True


def step_with_closure(ddp: Any, step: int, rank: int, optimizer: Any) -> bool:
    """Run the backward pass in a closure that the optimizer calls."""

    def closure() -> float:
        optimizer.zero_grad()
        backward(ddp, step, rank)
        return 0.0

    optimizer.step(closure)
    return True


LOOPS: dict[str, tuple[Any, dict[str, Any]]] = {
    "emptied-at-the-top": (step_or_skip, {"none": True, "late": False}),
    "zeroed-at-the-top": (step_or_skip, {"none": False, "late": False}),
    "emptied-after-the-step": (step_or_skip, {"none": True, "late": True}),
    "emptied-before-the-step": (step_with_cleared_gradients, {}),
    "adding-up": (step_with_accumulation, {}),
    "combining": (combining, {}),
    "by-hand": (manual_update, {}),
    "in-a-closure": (step_with_closure, {}),
}


def run_loop(context: Context, name: str, explicit: bool) -> tuple[str, str]:
    """Run the named loop, with or without explicit commits. Return digests of the model and the residuals."""
    loop, settings = LOOPS[name]
    ddp: DistributedDataParallel = wrapped(net())
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, fused=True)
    with compressed(ddp, TOPK, warmup_steps=0) as sync:
        for step in range(STEPS + 1):
            taken = loop(ddp, step, context.rank, optimizer, **settings)
            if explicit:
                _ = sync.commit() if taken else sync.abort()
        return digest(list(ddp.parameters())), digest(sync.state_dict()["own"])


@pytest.mark.parametrize("name", LOOPS)
@pytest.mark.long_variants
def test_implicit_steps_match_explicit_commit_and_abort(pool: Pool, name: str) -> None:
    assert pool.run(run_loop, 2, name, False) == pool.run(run_loop, 2, name, True)


def alternate_heads(context: Context, codec: str, normalise: bool) -> list[bool]:
    """Use two heads alternately. Return, per step, whether the unused head kept its residual."""

    class Heads(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.heads = nn.ModuleList([nn.Linear(96, 96) for _ in range(2)])

        def forward(self, x: torch.Tensor, head: int) -> torch.Tensor:
            return self.heads[head](x).square().mean()

    torch.manual_seed(0)
    ddp, found, before = wrapped(Heads()), [], {}
    with compressed(ddp, codec, warmup_steps=0, normalise=normalise) as sync:
        for step in range(4):
            ddp.zero_grad(set_to_none=False)
            ddp(torch.randn(4, 96), step % 2).backward()
            own = sync.state_dict()["own"]
            name = f"heads.{1 - step % 2}.weight"
            if step:
                found.append(torch.equal(own[name], before[name]) and bool(own[name].any()))
            before = own
    return found


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("normalise", [False, True])
def test_residuals_of_an_unused_head_are_kept_until_the_next_use(pool: Pool, ranks: int, normalise: bool) -> None:
    assert pool.run(alternate_heads, ranks, TOPK, normalise) == [[True] * 3] * ranks
