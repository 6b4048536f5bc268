"""The outer optimizer, which updates the shared weights x from the mean d of global - local over all ranks.

    b = mu b + d        b is the momentum
    g = d + mu b        with Nesterov, otherwise g = b
    x = x - lr g

This is the arithmetic of torch.optim.SGD without fused multiply-add, so that different CPUs get the same bits.
The factor of `scale_mean` is already part of d (`lr_correction.outer_rate`).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from trainingkit.device import Workspace
from trainingkit.sync.every import Every

WHOLE = slice(None)


class OuterSettings(NamedTuple):
    """The settings of `Every` that the outer optimizer uses."""

    lr: float
    momentum: float
    nesterov: bool

    @staticmethod
    def from_every(every: Every) -> OuterSettings:
        """Select them from the settings of local steps."""
        return OuterSettings(every.outer_lr, every.outer_momentum, every.nesterov)

    @property
    def first_step_rate(self) -> float:
        """The factor on a mean in the step that receives it."""
        return self.lr * (1.0 + self.momentum if self.nesterov else 1.0)


@dataclass(frozen=True, eq=False)
class OuterOptimizer:
    """The outer optimizer of a flat fp32 tensor of shared weights. Its state is equal on all ranks.

    Args:
        momentum: A tensor like the weights, or None to step without momentum.
    """

    settings: OuterSettings
    momentum: Tensor | None

    @staticmethod
    def for_weights(every: Every, weights: Tensor) -> OuterOptimizer:
        """Return an optimizer that has taken no step. Its state is on the device of `weights`."""
        momentum = torch.zeros_like(weights) if every.outer_momentum else None
        return OuterOptimizer(OuterSettings.from_every(every), momentum)

    @staticmethod
    def from_stored(every: Every, momentum: Tensor | None) -> OuterOptimizer:
        """Return an optimizer that continues from a copy of a stored momentum."""
        return OuterOptimizer(OuterSettings.from_every(every), None if momentum is None else momentum.clone())

    def new_empty(self) -> OuterOptimizer:
        """Return an optimizer with uninitialized state, for the argument `into` of `step`."""
        return self if self.momentum is None else replace(self, momentum=torch.empty_like(self.momentum))

    def reset(self, span: slice) -> None:
        """Forget the earlier steps of some elements."""
        if self.momentum is not None:
            self.momentum[span] = 0.0

    def step(self, weights: Tensor, mean: Tensor, window: slice = WHOLE, *, into: OuterOptimizer | None = None) -> None:
        """Update a window of the weights in place, and overwrite `mean`.

        Args:
            weights, mean: That window's elements. The arithmetic runs on their device, wherever the state is.
            into: Receives the new state instead of this optimizer.
        """
        settings = self.settings
        if self.momentum is not None:
            target = (into or self).momentum
            assert target is not None
            workspace = Workspace(weights.device)
            with workspace.writing(target[window]) as momentum:
                if into is not None or momentum.device != self.momentum.device:
                    workspace.store(self.momentum[window], momentum)
                momentum.mul_(settings.momentum).add_(mean)
                if settings.nesterov:
                    mean.add_(momentum * settings.momentum)
                else:
                    mean.copy_(momentum)
        if settings.lr != 1.0:
            mean.mul_(settings.lr)
        weights.sub_(mean)
