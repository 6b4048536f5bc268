"""Small models and training loops for the tests of `compress`."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from ranks import Context
from trainingkit.sync.build import build_sync
from trainingkit.sync.contract import Sync

INT4 = "all|int4(block=64)"
TOPK = "topk(density=0.05, chunk=4096)|int4"
SMALL_MB = 0.05
FEATURES = 48


def net(seed: int = 1) -> nn.Module:
    """Build an MLP with four matrices that a codec compresses, and a norm, biases and a head that it exempts."""
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Linear(FEATURES, 96),
        nn.LayerNorm(96),
        nn.Tanh(),
        nn.Linear(96, 96),
        nn.Tanh(),
        nn.Linear(96, 101, bias=False),
        nn.Tanh(),
        nn.Linear(101, 64),
        nn.Tanh(),
        nn.Linear(64, 5),
    )


def wrapped(model: nn.Module, **options: Any) -> DistributedDataParallel:
    """Wrap the model in DDP with several small buckets that are never rebuilt."""
    return DistributedDataParallel(model, **{"bucket_cap_mb": SMALL_MB, "find_unused_parameters": True, **options})


@contextmanager
def compressed(ddp: nn.Module, codec: str = INT4, **options: Any) -> Iterator[Any]:
    """Yield a gradient synchronizer, and close it on exit."""
    sync: Sync = build_sync(ddp, codec, **options)
    try:
        yield sync
    finally:
        sync.close()


def batch(step: int, rank: int, size: int = 4) -> torch.Tensor:
    """Return a deterministic batch that differs by step and rank."""
    generator = torch.Generator().manual_seed(1000 * rank + step)
    return torch.randn(size, FEATURES, generator=generator)


def loss_of(model: nn.Module, x: torch.Tensor) -> torch.Tensor:
    """Compute a squared error that gives every parameter a gradient."""
    return (model(x) - x[:, :5]).square().mean()


def digest(tensors: Any) -> str:
    """Hash the bytes of a sequence of tensors, or of a dict's tensors in key order."""
    if isinstance(tensors, dict):
        tensors = [tensors[key] for key in sorted(tensors)]
    found = hashlib.sha256()
    for tensor in tensors:
        found.update(tensor.detach().contiguous().flatten().view(torch.uint8).numpy().tobytes())
    return found.hexdigest()[:16]


def gradients(model: nn.Module) -> list[torch.Tensor]:
    """Return all gradients that are not None."""
    return [p.grad for p in model.parameters() if p.grad is not None]


def train(
    model: nn.Module,
    context: Context,
    steps: range,
    *,
    lr: float = 0.1,
    before: Callable[[int], None] = lambda step: None,
) -> list[str]:
    """Train with SGD without momentum, and return a digest of each step's gradients."""
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    seen = []
    for step in steps:
        before(step)
        optimizer.zero_grad()
        loss_of(model, batch(step, context.rank)).backward()
        optimizer.step()
        seen.append(digest(gradients(model)))
    return seen


class Linears(nn.Module):
    """A model whose gradients equal its inputs, because its loss is their inner product with the parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Parameter(torch.zeros(64, 80))
        self.second = nn.Parameter(torch.zeros(67, 91))
        self.third = nn.Parameter(torch.zeros(130, 70))
        self.bias = nn.Parameter(torch.zeros(33))
        self.head = nn.Linear(8, 5, bias=False)

    def forward(self, wanted: dict[str, torch.Tensor]) -> torch.Tensor:
        return torch.stack([(p * wanted[name]).sum() for name, p in self.named_parameters()]).sum()
