"""A user model for command-line runs on a mesh, whose forward pass injects the faults in `RANKS_FAULTS`."""

from __future__ import annotations

import os

import torch
from torch import nn

from ranks.faults import from_environment, trigger


class FaultyModel(nn.Module):
    """A byte-level language model. Each training forward pass counts as one step for fault injection."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, 16)
        self.blocks = nn.Sequential(*(nn.Sequential(nn.Linear(16, 16), nn.Tanh()) for _ in range(4)))
        self.head = nn.Linear(16, 256)
        self.forwards = 0

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        if self.training and torch.is_grad_enabled():
            self.forwards += 1
            trigger(from_environment(), int(os.environ.get("RANK", "0")), self.forwards)
        scores = self.head(self.blocks(self.embed(input_ids[:, :-1])))
        return {"loss": nn.functional.cross_entropy(scores.flatten(0, 1), labels[:, 1:].flatten())}


def frozen_start() -> nn.Module:
    """Return a model whose first stage has no trainable parameters."""
    model = FaultyModel().requires_grad_(False)
    model.head.requires_grad_(True)
    return model


def mortal() -> nn.Module:
    """Build a `FaultyModel` for a recipe with `[model] kind = "python"`."""
    return FaultyModel()
