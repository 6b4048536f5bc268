"""Fused rotary position embeddings (Su et al., "RoFormer", 2021).

For the halves x1 and x2 of a head, the output is (x1 cos - x2 sin, x2 cos + x1 sin). Accumulating it in place avoids
the negated and concatenated copies of transformers' `apply_rotary_pos_emb`, and the zero-filled ones of its backward.
"""

from __future__ import annotations

import inspect
import sys
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from trainingkit.models.forward_wrappers import Forward
from trainingkit.models.fused.fusion import (
    COMPILED,
    REFERENCE,
    Fusion,
    Trial,
    forward_code,
    group_modules,
    is_plain,
    maybe_compiled,
    random_tensor,
)

FUNCTION = "apply_rotary_pos_emb"
TRIAL_HEADS = 8, 2


@dataclass(frozen=True)
class _RotaryFusion(Fusion):
    """Attention modules that call their file's `apply_rotary_pos_emb`. `width` is the size of a head."""

    def trial(self, implementation: str, tokens: int, device: torch.device) -> Trial:
        """Return a trial of the function alone."""
        apply = _own_function(self.modules[0])
        if implementation != REFERENCE:
            apply = partial(_apply_rotary, apply, implementation == COMPILED)
        inputs = [random_tensor((1, tokens, heads, self.width), device).requires_grad_() for heads in TRIAL_HEADS]
        rotated = self.width // 4 * 2 if _rotates_a_part(_own_function(self.modules[0])) else self.width
        angles = random_tensor((1, tokens, rotated), device, seed=1)
        cos, sin = angles.cos(), angles.sin()
        return Trial(lambda: apply(*(each.transpose(1, 2) for each in inputs), cos, sin), inputs)


def find_rotary_embeddings(model: nn.Module) -> list[Fusion]:
    """Return the attention modules that rotate the halves of each head, as Llama does."""
    groups = group_modules(filter(_rotates_halves, model.modules()))
    return [_RotaryFusion("rotary embeddings", group, _attention_forward, group[0].head_dim) for group in groups]


def _own_function(module: nn.Module) -> Any:
    return getattr(sys.modules[type(module).__module__], FUNCTION, None)


def _rotates_halves(module: nn.Module) -> bool:
    if FUNCTION not in forward_code(module).co_names or not hasattr(module, "head_dim"):
        return False
    function = _own_function(module)
    if not inspect.isfunction(function) or list(inspect.signature(function).parameters)[:4] != ["q", "k", "cos", "sin"]:
        return False
    rotate_half = getattr(sys.modules[type(module).__module__], "rotate_half", None)
    return rotate_half is not None and "cat" in rotate_half.__code__.co_names  # Interleaved forms stack instead.


def _attention_forward(attention: nn.Module, compiled: bool, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    """Replace the function for this call only, so that other models in the process keep theirs."""
    namespace, own = sys.modules[type(attention).__module__], _own_function(attention)
    setattr(namespace, FUNCTION, partial(_apply_rotary, own, compiled))
    try:
        return forward(*args, **kwargs)
    finally:
        setattr(namespace, FUNCTION, own)


def _apply_rotary(own: Forward, compiled: bool, /, *args: Any, **kwargs: Any) -> Any:
    if len(args) == 4 and not kwargs and all(map(is_plain, args)):
        query, key, cos, sin = args
        if query.dim() == 4 and query.shape[2:] == key.shape[2:] and cos.dim() == 3 and not cos.requires_grad:
            if cos.shape[1:] == query.shape[2:]:
                return tuple(_FusedRotary.apply(x, cos[:, None], sin[:, None], compiled) for x in (query, key))
            if cos.shape[1] == query.shape[2] and _rotates_a_part(own):
                parts = (x.tensor_split([cos.shape[-1]], -1) for x in (query, key))
                rotated = [(_FusedRotary.apply(x, cos[:, None], sin[:, None], compiled), rest) for x, rest in parts]
                return tuple(torch.cat(each, -1) for each in rotated)
    return own(*args, **kwargs)


def _rotates_a_part(function: Any) -> bool:
    """Return whether the function rotates as many features as there are angles, and appends the others."""
    return "cat" in inspect.unwrap(function).__code__.co_names


def _rotate(x: Tensor, cos: Tensor, first_sin: Tensor, second_sin: Tensor, sign: int) -> Tensor:
    output, half = x * cos, x.shape[-1] // 2
    output[..., :half].addcmul_(x[..., half:], first_sin, value=-sign)
    output[..., half:].addcmul_(x[..., :half], second_sin, value=sign)
    return output


class _FusedRotary(torch.autograd.Function):
    """Rotates x [batch, heads, tokens, dim] by angles whose cosines and sines are [batch, 1, tokens, dim].

    For the halves x1 and x2 of a head, the output is (x1 cos - x2 sin, x2 cos + x1 sin) (Su et al., "RoFormer", 2021).
    Accumulating it in place avoids the negated and concatenated copies of transformers' `apply_rotary_pos_emb`, and the
    zero-filled ones of its backward.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, cos: Tensor, sin: Tensor, compiled: bool) -> Tensor:
        """Return the rotated input."""
        ctx.save_for_backward(cos, sin)
        ctx.compiled = compiled
        first, second = sin.chunk(2, -1)
        return maybe_compiled(_rotate, compiled)(x, cos, first, second, 1)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Rotate the gradient back."""
        cos, sin = ctx.saved_tensors
        first, second = sin.chunk(2, -1)
        return maybe_compiled(_rotate, ctx.compiled)(gradients[0], cos, second, first, -1), None, None, None
