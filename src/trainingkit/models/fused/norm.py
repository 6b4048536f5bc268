"""Fused RMSNorm (Zhang and Sennrich, "Root Mean Square Layer Normalization", 2019).

y = x / sqrt(mean(x^2) + eps) * (offset + weight), over the last dimension and in fp32. Gemma has an offset of 1. Only x
and one factor per token are saved, and backward is written out instead of derived from six operations.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from trainingkit.models.forward_wrappers import Forward
from trainingkit.models.fused.fusion import Fusion, forward_code, group_modules, is_plain, maybe_compiled

FORWARD_NAMES = frozenset(
    ("weight", "variance_epsilon", "eps", "with_scale", "_norm", "pow", "mean", "rsqrt")
) | frozenset(("torch", "dtype", "float32", "float16", "bfloat16", "to", "float", "type_as"))
"""What the forward of a plain RMSNorm may refer to. Gated and grouped norms need other names."""


def find_rms_norms(model: nn.Module) -> list[Fusion]:
    """Return the RMSNorm layers that transformers implements with elementwise operations."""
    groups = group_modules(filter(_is_rms_norm, model.modules()))
    return [
        Fusion("RMSNorm", group, partial(_norm_forward, _offset(group[0])), len(group[0].weight)) for group in groups
    ]


def _is_rms_norm(module: Any) -> bool:
    code, weight = forward_code(module), getattr(module, "weight", None)
    has_weight = isinstance(weight, nn.Parameter) and weight.dim() == 1 and _eps(module) is not None
    is_plain_code = code.co_argcount == 2 and set(code.co_names) <= FORWARD_NAMES
    return has_weight and is_plain_code and type(module).__name__.endswith(("RMSNorm", "T5LayerNorm"))


def _eps(module: nn.Module) -> float | None:
    return getattr(module, "variance_epsilon", getattr(module, "eps", None))


def _offset(module: nn.Module) -> float:
    return float(any(isinstance(value, float) and value == 1.0 for value in forward_code(module).co_consts))


def _norm_forward(offset: float, norm: Any, compiled: bool, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    if len(args) != 1 or kwargs or not (is_plain(args[0]) and is_plain(norm.weight)):
        return forward(*args, **kwargs)
    weight = norm.weight.float() + offset if offset else norm.weight.float()
    return _FusedNorm.apply(args[0], weight, _eps(norm), compiled)


def _normalize(x: Tensor, weight: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    norms = torch.linalg.vector_norm(x, dim=-1, keepdim=True, dtype=torch.float32)
    inverse = norms.square_().div_(x.shape[-1]).add_(eps).rsqrt_()
    return (x * inverse).mul_(weight).to(x.dtype), inverse


def _normalize_backward(
    gradient: Tensor, x: Tensor, weight: Tensor, inverse: Tensor, needs_weight: bool
) -> tuple[Tensor, Tensor | None]:
    scaled = gradient * inverse
    product = (scaled * x).flatten(0, -2)
    radial = (product @ weight).view_as(inverse) * inverse.square() / x.shape[-1]
    return scaled.mul_(weight).addcmul_(x, radial, value=-1).to(x.dtype), product.sum(0) if needs_weight else None


class _FusedNorm(torch.autograd.Function):
    """RMSNorm with an fp32 weight (Zhang and Sennrich, "Root Mean Square Layer Normalization", 2019).

    y = x / sqrt(mean(x^2) + eps) * (offset + weight), over the last dimension and in fp32. Gemma has an offset of 1.
    Only x and one factor per token are saved, and backward is written out instead of derived from six operations.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, eps: float, compiled: bool) -> Tensor:
        """Return the normalized and scaled input, in its dtype."""
        output, inverse = maybe_compiled(_normalize, compiled)(x, weight, eps)
        ctx.save_for_backward(x, weight, inverse)
        ctx.compiled = compiled
        return output

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradients of the input and the weight."""
        x, weight, inverse = ctx.saved_tensors
        backward = maybe_compiled(_normalize_backward, ctx.compiled)
        with torch.autocast(x.device.type, enabled=False):
            return *backward(gradients[0], x, weight, inverse, ctx.needs_input_grad[1]), None, None
