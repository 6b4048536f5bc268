"""The cross-entropy of a linear head, without the full logits of hidden states [N, d] and a weight [V, d].

`fused_cross_entropy` computes logits only for the tokens that have a label, a few hundred tokens at a time, and their
gradient in the same pass. That takes no more matmuls than plain autograd.

`chunked_cross_entropy` works on slices of the vocabulary. Forward keeps only each token's log-sum-exp, and backward
recomputes the logits, which costs another matmul of N V d multiplications. It serves fp16, whose gradients need the
loss scale, and bf16 weights that are upcast for each use.

PyTorch's `linear_cross_entropy` is not used: version 2.11 lacks it, and it cannot soft-cap logits.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn.functional import linear, nll_loss

CPU_CHUNK, GPU_CHUNK = 1 << 20, 1 << 25
"""Elements in a slice of the logits or of the weight. A GPU needs larger slices to hide its launch overhead."""
MIN_COLUMNS = 256
CPU_ROWS, GPU_ROWS = 256, 1024
"""The most tokens whose logits exist at once. Matmuls with fewer rows are limited by reading the weight."""


@dataclass(frozen=True)
class Projection:
    """A matmul and the elementwise operations after it. It holds no tensors, since the autograd graph keeps it."""

    dtype: torch.dtype
    operations: tuple[Callable[[Tensor], Tensor], ...] = ()

    def __call__(self, hidden: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Return the logits for the hidden states, some rows of the weight, and the same elements of the bias."""
        with torch.autocast(hidden.device.type, enabled=False):
            logits = linear(hidden.to(self.dtype), weight.to(self.dtype), None if bias is None else bias.to(self.dtype))
        return self.transform(logits)

    def transform(self, logits: Tensor) -> Tensor:
        """Apply the elementwise operations."""
        for operation in self.operations:
            logits = operation(logits)
        return logits


def chunked_cross_entropy(
    project: Projection,
    hidden: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    target: Tensor,
    *,
    ignore_index: int = -100,
    reduction: str = "mean",
) -> tuple[Tensor, Tensor]:
    """Return `cross_entropy(project(hidden, weight, bias).float(), target)`, and how many targets have the top logit.

    `ignore_index` must be negative.
    """
    log_probabilities, correct = _TargetLogProbabilities.apply(project, target, hidden, weight, bias)
    return _reduce(log_probabilities, target, len(weight), ignore_index, reduction), correct


def fused_cross_entropy(
    project: Projection,
    hidden: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    target: Tensor,
    *,
    ignore_index: int = -100,
    reduction: str = "mean",
) -> tuple[Tensor, Tensor]:
    """Return the results of `chunked_cross_entropy`, computing logits only where there is a label."""
    is_traced = type(target) is not Tensor  # Memory prediction has no values, and assumes a label everywhere.
    labeled = (target >= 0) & (target < len(weight))
    rows = torch.arange(len(target), device=target.device) if is_traced else labeled.nonzero().squeeze(1)
    inputs = project, target[rows], hidden.index_select(0, rows), weight, bias
    upcasts_weight = project.dtype.itemsize > weight.element_size()
    if reduction == "none" or project.dtype == torch.float16 or upcasts_weight:
        values, correct = _TargetLogProbabilities.apply(*inputs)
    else:
        values, correct = _OnePassLogProbabilities.apply(*inputs, torch.is_grad_enabled())
    log_probabilities = values.new_zeros(len(target)).index_copy(0, rows, values)
    return _reduce(log_probabilities, target, len(weight), ignore_index, reduction), correct


def _reduce(log_probabilities: Tensor, target: Tensor, classes: int, ignore_index: int, reduction: str) -> Tensor:
    # `nll_loss` rejects invalid targets, and the trainer reads the loss's denominator from its autograd node.
    first_class = target.masked_fill((target >= 0) & (target < classes), 0)
    return nll_loss(log_probabilities[:, None], first_class, ignore_index=ignore_index, reduction=reduction)


class _OnePassLogProbabilities(torch.autograd.Function):
    """Computes the fp32 log-probability of each token's target, and the gradients of their sum."""

    @staticmethod
    def forward(ctx: Any, project: Projection, target: Tensor, hidden: Tensor, *rest: Any) -> tuple[Tensor, Tensor]:
        """Return a tensor [N], and the number of targets that have the top logit."""
        weight, bias, grad_enabled = rest
        wanted = [grad_enabled and needed for needed in ctx.needs_input_grad[2:5]]
        totals: list[Any] = [
            torch.zeros_like(each, dtype=torch.float32) if needed else None
            for each, needed in zip((hidden, weight, bias), wanted, strict=True)
        ]
        values, correct = hidden.new_empty(len(hidden), dtype=torch.float32), target.new_zeros(())
        weight, bias = weight.to(project.dtype), None if bias is None else bias.to(project.dtype)
        chunks = max(1, -(-len(hidden) // (CPU_ROWS if hidden.is_cpu else GPU_ROWS)))
        buffer = hidden.new_empty((-(-len(hidden) // chunks), len(weight)))  # Reusing it saves page faults.
        with torch.autocast(hidden.device.type, enabled=False):
            for chunk in range(chunks):
                rows = slice(chunk * len(hidden) // chunks, (chunk + 1) * len(hidden) // chunks)
                raw = torch.mm(hidden[rows], weight.t(), out=buffer[: rows.stop - rows.start])
                raw = raw if bias is None else raw.add_(bias)
                values[rows], hits, gradient = _softmax_step(project, raw.detach(), target[rows, None], any(wanted))
                correct += hits
                if gradient is not None:
                    _accumulate(totals, rows, gradient, hidden[rows], weight)
                del gradient
        ctx.totals = totals
        ctx.mark_non_differentiable(correct)
        return values, correct

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Scale the stored gradients. A mean or a sum gives every token the same factor."""
        if ctx.totals is None:
            raise RuntimeError("The fused loss supports one backward pass. Set run.fused_kernels = 'off' for several.")
        totals, ctx.totals = ctx.totals, None
        factor = gradients[0][:1].sum().neg()
        return None, None, *(None if total is None else total.mul_(factor) for total in totals), None


def _softmax_step(
    project: Projection, raw: Tensor, target: Tensor, with_gradient: bool
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Return the log-probabilities of `target` [rows, 1], the top-1 hits, and the cross-entropy's gradient for `raw`.

    `raw` [rows, V] may be overwritten.
    """
    is_transformed = with_gradient and any(operation is not Tensor.float for operation in project.operations)
    with torch.set_grad_enabled(is_transformed):
        logits = project.transform(raw.requires_grad_(is_transformed)).float()
    shifted = logits.detach().clone() if is_transformed else logits
    own = shifted.sub_(shifted.amax(1, keepdim=True)).gather(1, target)
    sums = shifted.exp_().sum(1, keepdim=True)
    values, hits = (own - sums.log()).squeeze(1), (own == 0).sum()
    if not with_gradient:
        return values, hits, None
    gradient = shifted.div_(sums).scatter_(1, target, own.exp() / sums - 1)
    return values, hits, torch.autograd.grad(logits, raw, gradient)[0] if is_transformed else gradient.to(raw.dtype)


def _accumulate(totals: list[Any], rows: slice, gradient: Tensor, hidden: Tensor, weight: Tensor) -> None:
    """Add the share of some rows of logits to the fp32 gradients of the hidden states, the weight and the bias."""
    grad_hidden, grad_weight, grad_bias = totals
    if grad_hidden is not None:
        grad_hidden[rows] = gradient @ weight
    if grad_weight is not None and gradient.dtype == grad_weight.dtype:
        grad_weight.addmm_(gradient.t(), hidden)
    elif grad_weight is not None:
        grad_weight.add_(gradient.t() @ hidden)
    if grad_bias is not None:
        grad_bias.add_(gradient.sum(0, dtype=torch.float32))


class _TargetLogProbabilities(torch.autograd.Function):
    """Computes the fp32 log-probability of each token's target."""

    @staticmethod
    def forward(
        ctx: Any, project: Projection, target: Tensor, hidden: Tensor, weight: Tensor, bias: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        """Return a tensor [N], in which ignored targets have no meaning, and the number of top-1 hits."""
        slices = _slices(hidden, weight)
        target_logits = hidden.new_zeros((len(hidden), 1), dtype=torch.float32)
        sums, tops = target_logits.new_empty((2, len(hidden), len(slices)))
        for index, rows in enumerate(slices):
            logits = project(hidden, weight[rows], None if bias is None else bias[rows]).float()
            column, inside = _locate(target, rows)
            target_logits = torch.where(inside, logits.gather(1, column), target_logits)
            sums[:, index], tops[:, index] = logits.logsumexp(1), logits.amax(1)
        normalizer = sums.logsumexp(1, keepdim=True)
        ctx.project = project
        ctx.save_for_backward(target, normalizer, hidden, weight, bias)
        correct = ((target_logits.squeeze(1) == tops.amax(1)) & (target >= 0)).sum()
        ctx.mark_non_differentiable(correct)
        return (target_logits - normalizer).squeeze(1), correct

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
