"""Turn a chunk of logits [rows, V] into the gradient of their cross-entropy, in place.

The arithmetic is in fp32. fp32 logits are exponentiated once, and then scaled. bf16 logits are exponentiated twice, for
their sums and for the result, which moves fewer bytes than an fp32 copy of them would.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from trainingkit.kernels import layers as kernels
from trainingkit.models.chunked_loss.vocabulary import VocabularySplit

Compiler = Callable[[Callable[..., Any]], Callable[..., Any]]
"""Returns the compiled form of a function, and remembers it."""


def softmax_gradient(
    logits: Tensor, target: Tensor, split: VocabularySplit | None, *, uses_numba: bool, compiler: Compiler | None
) -> tuple[Tensor, Tensor]:
    """Replace the logits with the gradient. Return the targets' log-probabilities [rows], and the top-1 hits.

    Args:
        target: The token of each row [rows, 1]. A negative one is ignored, and its row gets no gradient.
        split: The part of the vocabulary that the logits belong to, if that is not all of it.
        compiler: Compiles the two passes over bf16 logits, unless Numba has them.
    """
    if uses_numba:
        sum_exp, exp_in_place = kernels.sum_exponentials, kernels.exponentiate_in_place
    elif compiler is not None:
        sum_exp, exp_in_place = compiler(_sum_exp), compiler(_exp_in_place)
    else:
        sum_exp, exp_in_place = _sum_exp, _exp_in_place
    is_fp32 = logits.dtype == torch.float32
    is_ignored = target < 0
    column, inside = locate_targets(target.squeeze(1) - (split.start if split else 0), slice(0, logits.shape[1]))
    target_logits = logits.gather(1, column).float().masked_fill_(~inside, 0)
    if is_fp32:
        top, sums = kernels.softmax_in_place(logits) if uses_numba else _exponentiate(logits)
    else:
        top, sums = sum_exp(logits)

    own_top, own_sums = top, sums
    if split is not None:
        normalizer, top, target_logits = split.combine(top + sums.log(), top, target_logits)
        sums = (normalizer - top).exp_()

    if not is_fp32:
        exp_in_place(logits, (top + sums.log()).masked_fill_(is_ignored, math.inf))
    elif split is not None or not uses_numba or is_ignored.any():
        factors = (own_top - top).exp_() * (own_sums if uses_numba else 1) / sums  # The kernel has divided by its sums.
        logits.mul_(factors.masked_fill_(is_ignored, 0))
    target_logits -= top
    at_target = (target_logits.exp() / sums - 1).to(logits.dtype)
    # On a CPU, `scatter_` would copy all of bf16 logits to fp32 and back.
    rows = torch.arange(len(logits), device=logits.device)[:, None]
    logits[rows, column] = torch.where(inside, at_target, logits[rows, column])
    return (target_logits - sums.log()).squeeze(1), ((target_logits == 0) & ~is_ignored).sum()


def _exponentiate(logits: Tensor) -> tuple[Tensor, Tensor]:
    """Replace logits with exp(logit - the row's maximum). Return the maxima and the rows' new sums, both [rows, 1]."""
    maxima = logits.amax(1, keepdim=True)
    return maxima, logits.sub_(maxima).exp_().sum(1, keepdim=True)


def _sum_exp(logits: Tensor) -> tuple[Tensor, Tensor]:
    maxima = logits.amax(1, keepdim=True).float()
    return maxima, (logits - maxima).exp_().sum(1, keepdim=True)


def _exp_in_place(logits: Tensor, shifts: Tensor) -> None:
    logits.copy_((logits - shifts).exp_())


def locate_targets(target: Tensor, rows: slice) -> tuple[Tensor, Tensor]:
    """Return each target's clamped index in a vocabulary slice, and whether it is in the slice. Both are [N, 1]."""
    offset = target[:, None] - rows.start
    column = offset.clamp(0, rows.stop - rows.start - 1)
    return column, column == offset
