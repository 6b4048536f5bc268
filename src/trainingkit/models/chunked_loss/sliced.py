"""The chunked loss: compute the logits of one slice of the vocabulary at a time, and again in backward."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from trainingkit.compat.autograd import needed_gradients
from trainingkit.models.chunked_loss.projection import CPU_CHUNK, GPU_CHUNK, MIN_COLUMNS, Projection
from trainingkit.models.chunked_loss.softmax import locate_targets


class SlicedLogProbabilities(torch.autograd.Function):
    """Computes the fp32 log-probability of each token's target."""

    @staticmethod
    def forward(ctx: Any, project: Projection, target: Tensor, hidden: Tensor, *rest: Any) -> tuple[Tensor, Tensor]:
        """Return the targets' log-probabilities [N], arbitrary where ignored, and the number of top-1 hits."""
        weight, bias, trained = rest
        slices = _vocabulary_slices(hidden, weight)
        target_logits = hidden.new_zeros((len(hidden), 1), dtype=torch.float32)
        sums, tops = target_logits.new_empty((2, len(hidden), len(slices)))
        for index, rows in enumerate(slices):
            logits = project(hidden, weight[rows], None if bias is None else bias[rows], trained, rows.start).float()
            column, inside = locate_targets(target - project.first_token, rows)
            target_logits = torch.where(inside, logits.gather(1, column), target_logits)
            sums[:, index], tops[:, index] = logits.logsumexp(1), logits.amax(1)
        normalizer, top = sums.logsumexp(1, keepdim=True), tops.amax(1, keepdim=True)
        if project.split is not None:
            normalizer, top, target_logits = project.split.combine(normalizer, top, target_logits)
        ctx.project = project
        ctx.save_for_backward(target, normalizer, hidden, weight, bias, trained)
        correct = ((target_logits == top).squeeze(1) & (target >= 0)).sum()
        ctx.mark_non_differentiable(correct)
        return (target_logits - normalizer).squeeze(1), correct

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradients of the hidden states, the weight, the bias and the trained tokens' logits."""
        target, normalizer, hidden, weight, bias, trained = ctx.saved_tensors
        needed = [index for index, wanted in enumerate(needed_gradients(ctx)[2:]) if wanted]
        totals = {index: torch.zeros_like((hidden.float(), weight, bias, trained)[index]) for index in needed}
        for rows in _vocabulary_slices(hidden, weight):
            inputs: list[Any] = [hidden.detach(), weight[rows].detach(), None if bias is None else bias[rows].detach()]
            inputs.append(None if trained is None else trained.detach())
            leaves = [inputs[index].requires_grad_() for index in needed]
            with torch.enable_grad():
                logits = ctx.project(*inputs, rows.start).float()
            column, inside = locate_targets(target - ctx.project.first_token, rows)
            grad_logits = (logits - normalizer).exp_().neg_()
            grad_logits.scatter_(1, column, grad_logits.gather(1, column) + inside).mul_(gradients[0][:, None])
            for index, gradient in zip(needed, torch.autograd.grad(logits, leaves, grad_logits), strict=True):
                (totals[index][rows] if index in (1, 2) else totals[index]).add_(gradient)
        return None, None, *map(totals.get, range(4))


def _vocabulary_slices(hidden: Tensor, weight: Tensor) -> list[slice]:
    elements = CPU_CHUNK if hidden.is_cpu else GPU_CHUNK
    width = MIN_COLUMNS * max(1, elements // max(hidden.shape) // MIN_COLUMNS)
    return [slice(start, min(start + width, len(weight))) for start in range(0, len(weight), width)]
