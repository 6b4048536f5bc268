"""The cross-entropy of a linear head, computed over slices of the vocabulary.

For hidden states [N, d] and a weight [V, d], forward keeps only each token's log-sum-exp, and backward recomputes the
logits slice by slice. That costs a fourth matmul of N V d multiplications, and memory for one slice.

PyTorch's `linear_cross_entropy` is not used: version 2.11 lacks it, it cannot soft-cap logits, and it computes the
gradients during forward, before an fp16 loss scale is known.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn.functional import nll_loss

CPU_CHUNK, GPU_CHUNK = 1 << 20, 1 << 25
"""Elements in a slice of the logits or of the weight. A GPU needs larger slices to hide its launch overhead."""
MIN_COLUMNS = 256

Project = Callable[[Tensor, Tensor, Tensor | None], Tensor]
"""Returns logits for the hidden states, some rows of the weight, and the same elements of the bias."""


def chunked_cross_entropy(
    project: Project,
    hidden: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    target: Tensor,
    *,
    ignore_index: int = -100,
    reduction: str = "mean",
) -> Tensor:
    """Return `cross_entropy(project(hidden, weight, bias).float(), target)`. `ignore_index` must be negative."""
    log_probabilities: Any = _TargetLogProbabilities.apply(project, target, hidden, weight, bias)
    # `nll_loss` rejects invalid targets, and the trainer reads the loss's denominator from its autograd node.
    classes = target.masked_fill((target >= 0) & (target < len(weight)), 0)
    return nll_loss(log_probabilities[:, None], classes, ignore_index=ignore_index, reduction=reduction)


class _TargetLogProbabilities(torch.autograd.Function):
    """Computes the fp32 log-probability of each token's target."""

    @staticmethod
    def forward(
        ctx: Any, project: Project, target: Tensor, hidden: Tensor, weight: Tensor, bias: Tensor | None
    ) -> Tensor:
        """Return a tensor [N], whose values for ignored targets have no meaning."""
        slices = _slices(hidden, weight)
        target_logits = hidden.new_zeros((len(hidden), 1), dtype=torch.float32)
        sums = target_logits.new_empty((len(hidden), len(slices)))
        for index, rows in enumerate(slices):
            logits = project(hidden, weight[rows], None if bias is None else bias[rows]).float()
            column, inside = _locate(target, rows)
            target_logits = torch.where(inside, logits.gather(1, column), target_logits)
            sums[:, index] = logits.logsumexp(1)
        normalizer = sums.logsumexp(1, keepdim=True)
        ctx.project = project
        ctx.save_for_backward(target, normalizer, hidden, weight, bias)
        return (target_logits - normalizer).squeeze(1)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradients of the hidden states, the weight and the bias."""
        target, normalizer, hidden, weight, bias = ctx.saved_tensors
        needed = [index for index, wanted in enumerate(ctx.needs_input_grad[2:]) if wanted]
        totals = {index: torch.zeros_like((hidden.float(), weight, bias)[index]) for index in needed}
        for rows in _slices(hidden, weight):
            inputs: list[Any] = [hidden.detach(), weight[rows].detach(), None if bias is None else bias[rows].detach()]
            leaves = [inputs[index].requires_grad_() for index in needed]
            with torch.enable_grad():
                logits = ctx.project(*inputs).float()
            column, inside = _locate(target, rows)
            grad_logits = (logits - normalizer).exp_().neg_()
            grad_logits.scatter_(1, column, grad_logits.gather(1, column) + inside).mul_(gradients[0][:, None])
            for index, gradient in zip(needed, torch.autograd.grad(logits, leaves, grad_logits), strict=True):
                (totals[index][rows] if index else totals[index]).add_(gradient)
        return None, None, totals.get(0), totals.get(1), totals.get(2)


def _slices(hidden: Tensor, weight: Tensor) -> list[slice]:
    elements = CPU_CHUNK if hidden.is_cpu else GPU_CHUNK
    width = MIN_COLUMNS * max(1, elements // max(hidden.shape) // MIN_COLUMNS)
    return [slice(start, min(start + width, len(weight))) for start in range(0, len(weight), width)]


def _locate(target: Tensor, rows: slice) -> tuple[Tensor, Tensor]:
    """Return each target's nearest column in a slice, and whether it lies in the slice. Both are [N, 1]."""
    offset = target[:, None] - rows.start
    column = offset.clamp(0, rows.stop - rows.start - 1)
    return column, column == offset
