"""Clip the gradient and update the parameters, for both training and journal replay.

Clipping is by the global norm or adaptive (AdaGC: Wang et al., arXiv 2502.11034). AdaGC prevents loss spikes by
clipping each tensor against its own running norm, leaving the other tensors unchanged:

    first WARMUP_STEPS   factor = min(1, clip_norm / global norm)
    later steps          factor = min(1, LAMBDA * running / norm);  running = BETA * running + (1 - BETA) * clipped

The paper initializes the running norm with the minimum over the warm-up. We use a moving average from the start,
because a layer whose gradient starts at zero (LoRA, a zeroed projection) would otherwise never train.

Norms are those of unsharded tensors, so a run can resume with a different parallel layout.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.default_device import script_default_device
from trainingkit.precision.updates import OptimizerStepper
from trainingkit.sync.contract import Sync, clip_to_norm, multiply_each
from trainingkit.sync.parameters import parameter_names
from trainingkit.trainer.state.lr_schedule import LrSchedule

LAMBDA, BETA, WARMUP_STEPS = 1.05, 0.98, 100


class Clipper:
    """Clips by the global norm.

    Args:
        limit: The maximum norm, or None for no clipping.

    Attributes:
        factors: The latest factor of each tensor. It is empty unless clipping is adaptive.
    """

    def __init__(self, limit: float | None) -> None:
        self.limit = limit
        self.factors: Mapping[str, float] = {}

    def clip(self, sync: Sync, scale: float) -> float:
        """Unscale and clip the reduced gradient, and return the unscaled norm before clipping."""
        return sync.clip(self.limit) if scale == 1.0 else sync.clip(self.limit, scale=scale)

    def commit(self) -> None:
        """Record that the latest gradient was applied."""

    def state_dict(self) -> dict[str, Any]:
        """Return the JSON state."""
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""


class AdaptiveClipper(Clipper):
    """Clips each tensor against its own running norm (AdaGC)."""

    def __init__(self, limit: float | None) -> None:
        super().__init__(limit)
        self._steps = 0
        self._running_norms: dict[str, float] = {}
        self._pending_norms: dict[str, float] = {}

    def clip(self, sync: Sync, scale: float) -> float:
        """Unscale and clip each tensor, and return the unscaled global norm before clipping."""
        norms, total = sync.norms()
        norms, total = {name: norm / scale for name, norm in norms.items()}, total / scale
        self.factors, self._pending_norms = {}, {}
        if not math.isfinite(total):
            return total
        warm_up_factor = 1.0 if self.limit is None else min(1.0, self.limit / (total + 1e-6))
        factors: dict[str, float] = {}
        for name, norm in norms.items():
            running = self._running_norms.get(name, 0.0)
            is_warm = self._steps >= WARMUP_STEPS and running > 0.0
            factors[name] = min(1.0, LAMBDA * running / norm) if is_warm and norm > 0.0 else warm_up_factor
            clipped = norm * factors[name]
            if clipped > 0.0:
                self._pending_norms[name] = BETA * running + (1.0 - BETA) * clipped if running > 0.0 else clipped
        gradients = sync.named_gradients()
        multiply_each(gradients, factors, scale)
        self.factors = {name: factors[name] for name in gradients}
        return total

    def commit(self) -> None:
        """Include the latest gradient in the running norms."""
        self._steps += 1
        self._running_norms |= self._pending_norms

    def state_dict(self) -> dict[str, Any]:
        """Return the step count and the running norm of each tensor."""
        return {"steps": self._steps, "usual": dict(self._running_norms)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the step count and the running norms."""
        self._steps, self._running_norms = int(state_dict["steps"]), dict(state_dict["usual"])


CLIPPERS: Mapping[str, Callable[[float | None], Clipper]] = {"norm": Clipper, "adaptive": AdaptiveClipper}
"""The clipper for each value of `step.clip`."""


def apply_update(optimizer: Optimizer, bf16_updates: OptimizerStepper | None, rate: LrSchedule | None) -> None:
    """Step the optimizer on the clipped gradients, then the learning-rate schedule."""
    with script_default_device():
        if bf16_updates is None:
            optimizer.step()
        else:
            bf16_updates.step()  # the same step, but rounded stochastically or checked for lost updates
        if rate is not None:
            rate.step()


def clear_gradients(optimizer: Optimizer) -> None:
    """Set all gradients to None. Unless `zero_grad` is overridden, bypass its slow profiler and Dynamo wrappers."""
    if getattr(optimizer.zero_grad, "__func__", None) is not Optimizer.zero_grad:
        optimizer.zero_grad(set_to_none=True)
        return
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            parameter.grad = None


def repeat_clipping(
    model: nn.Module, norm: torch.Tensor, *, limit: float | None, factors: Mapping[str, float] | None, scale: float
) -> None:
    """Clip unscaled gradients with the functions and operands that a recorded step used, so that the bits match.

    Args:
        norm: The recorded gradient norm.
        factors: The recorded per-tensor factors of adaptive clipping, or None.
        scale: The step's loss scale. It is applied again first, because unscaling and clipping are one
            multiplication, which rounds bf16 gradients differently from clipping alone.
    """
    gradients = {name: each.grad for each, name in parameter_names(model).items() if each.grad is not None}
    multiply_each(gradients, dict.fromkeys(gradients, scale))
    if factors is None:
        clip_to_norm(model.parameters(), limit, norm * scale, scale)
    else:
        multiply_each(gradients, factors, scale)
