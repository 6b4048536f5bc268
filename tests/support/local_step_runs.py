"""Training loops for the tests of local steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from ranks import Context
from support.compressed_models import batch, loss_of, net
from trainingkit.sync.build_local import build_local_steps
from trainingkit.sync.synchronizer import Synchronizer

LR = 0.05


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=LR)


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.01)


@contextmanager
def local_steps(
    context: Context, model: nn.Module, optimizer: Any, text: str, **options: Any
) -> Iterator[Synchronizer]:
    """Yield a local-step synchronizer with several small buckets, and close it on exit."""
    options = {"islands": "off", "bucket_mb": 0.05, **options}
    sync: Any = build_local_steps(model, optimizer, text, group=context.group, **options)
    try:
        yield sync
    finally:
        sync.close()


def local_step(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, rank: int) -> None:
    """Run forward, backward and the optimizer on this rank's batch for the step."""
    optimizer.zero_grad()
    loss_of(model, batch(step, rank)).backward()
    optimizer.step()


def run_steps(
    sync: Synchronizer,
    optimizer: torch.optim.Optimizer,
    context: Context,
    steps: range,
    *,
    after: Callable[[int], None] = lambda step: None,
) -> None:
    """Take and commit several steps."""
    for step in steps:
        local_step(sync.module, optimizer, step, context.rank)
        sync.commit()
        after(step)


def parameters(model: nn.Module) -> list[torch.Tensor]:
    """Return copies of the parameters."""
    return [p.detach().clone() for p in model.parameters()]


def agreed(sync: Synchronizer) -> dict[str, torch.Tensor]:
    """Return flattened copies of the shared ones parameters, by name."""
    return sync.state_dict()["agreed"]["parameters"]


def new_model(seed: int = 1) -> nn.Module:
    """Build the small model of `compressed_models`."""
    return net(seed)
