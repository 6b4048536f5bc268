"""Gradients with exact fp32 sums, and the accounting that shows whether error feedback loses any part of them."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from trainingkit.sync.gradients.residuals import sum_pending_error

STEPS = 50


def exact_gradients(model: nn.Module, step: int, rank: int) -> dict[str, torch.Tensor]:
    """Return multiples of 1/8 in [-5, 5], whose sums over 50 steps are exact in fp32 even with bf16 scales."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    top = [24, 40][step % 2]
    return {n: torch.randint(-top, top + 1, p.shape, generator=generator) / 8.0 for n, p in model.named_parameters()}


def pending_and_lost(ended: list[dict[str, Any]]) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
    """Return each parameter's pending error feedback, and the gradient that is neither delivered nor pending."""
    owed = sum_pending_error([one["state"] for one in ended])
    ranks = len(ended)
    lost = {}
    for name, got in ended[0]["got"].items():
        assert all(torch.equal(one["got"][name], got) for one in ended)
        lost[name] = sum(one["given"][name] for one in ended) / ranks - got - owed[name]
    return owed, lost
