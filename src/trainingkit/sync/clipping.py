"""Gradient clipping that removes the loss scale in the same multiplication."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import torch
from torch import nn

from trainingkit.compat.distributed import multiply


def clip_to_norm(parameters: Iterable[nn.Parameter], limit: float | None, found: torch.Tensor, scale: float) -> float:
    """Unscale and clip gradients, matching `clip_grad_norm_` bitwise. Returns the unscaled norm before clipping.

    Args:
        limit: Maximum norm, or None for no clipping.
        found: The norm of the scaled gradients.
        scale: The loss scale, a power of two.
    """
    norm = found / scale if scale != 1.0 else found
    value = float(norm)  # on a GPU, this is where a step waits
    if not math.isfinite(value):
        return value
    if scale == 1.0:
        if limit is not None:
            torch.nn.utils.clip_grads_with_norm_(parameters, limit, norm)
        return value
    norm = torch.tensor(value, dtype=norm.dtype, device="cpu")
    factor = torch.ones_like(norm) if limit is None else torch.clamp(limit / (norm + 1e-6), max=1.0)
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    multiply(gradients, [float(factor) / scale] * len(gradients))
    return value


def multiply_each(gradients: Mapping[str, torch.Tensor], factors: Mapping[str, float], scale: float = 1.0) -> None:
    """Multiply each gradient by its own factor, and divide all of them by the loss scale."""
    chosen = [(gradient, factors[name] / scale) for name, gradient in gradients.items()]
    chosen = [(gradient, factor) for gradient, factor in chosen if factor != 1.0]
    multiply([gradient for gradient, _ in chosen], [factor for _, factor in chosen])
