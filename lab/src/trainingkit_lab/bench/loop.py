"""The plain PyTorch training loop that the benchmarks use for their baselines.

It imports only torch, so that TrainingKit's trainer does not affect a baseline's start-up or step time.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer


def model_loss(module: nn.Module, batch: Any) -> torch.Tensor:
    """Return the loss that a transformers model computes from a dictionary of inputs and labels."""
    return module(**batch).loss


@dataclass
class StockLoop:
    """Trains a model one step at a time, as a user's own script would.

    Attributes:
        module: The model, or its DDP wrapper.
        loss: Computes a batch's loss from `module`.
        forward_context: Returns the context of forward, such as autocast.
        backward_context: Returns the context of forward and backward, such as DDP's `no_sync`.
        clip_norm: The limit of the gradient norm, or None for no clipping.
        lr_factor: Maps a 0-based step to the multiplier of the optimizer's initial learning rates.
        steps: The number of steps taken.
    """

    module: nn.Module
    optimizer: Optimizer
    _: KW_ONLY
    loss: Callable[[nn.Module, Any], torch.Tensor] = model_loss
    forward_context: Callable[[], AbstractContextManager[object]] = nullcontext
    backward_context: Callable[[], AbstractContextManager[object]] = nullcontext
    clip_norm: float | None = None
    lr_factor: Callable[[int], float] | None = None
    steps: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        self._peak_rates = [group["lr"] for group in self.optimizer.param_groups]

    def step(self, batch: Any) -> torch.Tensor:
        """Take one optimizer step and return the loss. The gradients stay in place until the next step."""
        if self.lr_factor is not None:
            for group, peak in zip(self.optimizer.param_groups, self._peak_rates, strict=True):
                group["lr"] = peak * self.lr_factor(self.steps)
        self.optimizer.zero_grad()
        with self.backward_context():
            with self.forward_context():
                loss = self.loss(self.module, batch)
            loss.backward()
        if self.clip_norm is not None:
            nn.utils.clip_grad_norm_(self.module.parameters(), self.clip_norm)
        self.optimizer.step()
        self.steps += 1
        return loss.detach()
