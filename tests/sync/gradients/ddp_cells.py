"""Combinations of DDP options and model traits, each run with plain and compressed DDP."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from support.compressed_models import FEATURES, batch, loss_of, net

Loss = Callable[[nn.Module, int, int], torch.Tensor]


def plain_loss(ddp: nn.Module, step: int, rank: int) -> torch.Tensor:
    """Return the default loss on a rank's batch, with the input cast to the model's dtype."""
    return loss_of(ddp, batch(step, rank).to(next(ddp.parameters()).dtype))


@dataclass(frozen=True)
class Cell:
    """One combination of a model, DDP options and a training loop.

    Args:
        model: Builds the same model on every rank.
        options: Keyword arguments of DistributedDataParallel.
        loss: Computes the loss from (ddp, step, rank).
        micro_batches: Backward passes per step.
        clip: Whether gradients are clipped to a norm far below theirs.
        dense_steps: Steps whose traffic must equal plain DDP's.
        squeezes: Whether any parameter is large enough to be compressed.
        rtol: How far the fp32 exchange may be from plain DDP, relative to the largest gradient.
    """

    model: Callable[[], nn.Module] = net
    options: dict[str, Any] = field(default_factory=lambda: {"find_unused_parameters": True})
    loss: Loss = plain_loss
    micro_batches: int = 1
    clip: bool = False
    dense_steps: int = 0
    squeezes: bool = True
    rtol: float = 1e-6


class Branches(nn.Module):
    """Runs one of four branches per forward pass, which leaves the other branches' parameters unused."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.branches = nn.ModuleList([nn.Linear(FEATURES, 96) for _ in range(4)])
        self.out = nn.Linear(96, 5)

    def forward(self, x: torch.Tensor, branch: int) -> torch.Tensor:
        return self.out(torch.tanh(self.branches[branch](x)))


def branch_loss(ddp: nn.Module, step: int, rank: int) -> torch.Tensor:
    return ddp(batch(step, rank), (step + rank) % 3).square().mean()


class Checkpointed(nn.Module):
    """Uses activation checkpointing for its body."""

    def __init__(self) -> None:
        super().__init__()
        self.body = net()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return checkpoint(self.body, x, use_reentrant=False)  # type: ignore[return-value]


class ChannelsLastNet(nn.Module):
    """Has channels-last convolutions, whose gradients are not contiguous."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.body = nn.Sequential(nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 1))
        self.wide = nn.Conv2d(64, 80, 1)
        self.out = nn.Linear(80, 3)
        self.to(memory_format=torch.channels_last)  # type: ignore[call-overload]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.out(self.wide(self.body(x)).mean(dim=(2, 3)))


def image_loss(ddp: nn.Module, step: int, rank: int) -> torch.Tensor:
    x = batch(step, rank, size=4)[:, :48].reshape(1, 3, 8, 8).to(memory_format=torch.channels_last)
    return ddp(x).square().mean()


def frozen_and_tied() -> nn.Module:
    """Build a model with tied weights whose first matrix is frozen."""
    model = net()
    model[0].weight.requires_grad_(False)  # type: ignore[union-attr]
    return Tied(model)


class Tied(nn.Module):
    """Shares one weight between two hidden layers, and another between the embedding and the head."""

    def __init__(self, body: nn.Module) -> None:
        super().__init__()
        self.body = body
        self.words = nn.Embedding(5, 5)
        self.head = nn.Linear(5, 5, bias=False)
        self.head.weight = self.words.weight
        self.again = nn.Linear(96, 96)
        self.again.weight = body[3].weight  # type: ignore[index]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        middle = torch.tanh(self.again(self.body[:4](x)))  # type: ignore[index]
        return self.head(self.body[4:](middle) + self.words(torch.zeros(len(x), dtype=torch.long)))  # type: ignore[index]


def make_bf16_model() -> nn.Module:
    return net().to(torch.bfloat16)


class MixedDtypeNet(nn.Module):
    """Has fp32 and bf16 parameters, which DDP puts in separate buckets."""

    def __init__(self) -> None:
        super().__init__()
        self.wide = net()
        torch.manual_seed(2)
        self.narrow = nn.Sequential(nn.Linear(FEATURES, 128), nn.Tanh(), nn.Linear(128, 5)).to(torch.bfloat16)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.wide(x) + self.narrow(x.bfloat16()).float()


def small() -> nn.Module:
    """Return a model whose parameters are all too small to compress."""
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(FEATURES, 16), nn.Tanh(), nn.Linear(16, 5))


class WithEmptyParameter(nn.Module):
    """Has a parameter with zero elements."""

    def __init__(self) -> None:
        super().__init__()
        self.body = net()
        self.nothing = nn.Parameter(torch.zeros(0, 7))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.body(x) + self.nothing.sum()


KEEPS = {"find_unused_parameters": True}
CELLS = {
    "plain": Cell(),
    "rebuilt buckets": Cell(options={}, dense_steps=2),
    "rebuilt buckets, views": Cell(options={"gradient_as_bucket_view": True}, dense_steps=2),
    "static graph": Cell(options={"static_graph": True}, dense_steps=2),
    "accumulation": Cell(micro_batches=3),
    "accumulation, rebuilt": Cell(micro_batches=2, options={}, dense_steps=2),
    "bucket views": Cell(options={**KEEPS, "gradient_as_bucket_view": True}, micro_batches=2),
    "one bucket": Cell(options={**KEEPS, "bucket_cap_mb": 25}),
    "a bucket per parameter": Cell(options={**KEEPS, "bucket_cap_mb": 1e-5}),
    "unused parameters": Cell(model=Branches, loss=branch_loss),
    "clipping": Cell(clip=True, rtol=1e-3),
    "checkpointing": Cell(model=Checkpointed),
    "checkpointing, static graph": Cell(model=Checkpointed, options={"static_graph": True}, dense_steps=2),
    "channels_last": Cell(model=ChannelsLastNet, loss=image_loss),
    "frozen and tied": Cell(model=frozen_and_tied),
    "bf16": Cell(model=make_bf16_model, rtol=2.0**-7),
    "mixed dtypes": Cell(model=MixedDtypeNet, rtol=2.0**-7),
    "all exempt": Cell(model=small, squeezes=False),
    "zero elements": Cell(model=WithEmptyParameter),
}
