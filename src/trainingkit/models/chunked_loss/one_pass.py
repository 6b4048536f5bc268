"""The fused loss: compute the logits of a few hundred tokens at a time, and their gradient in the same pass."""

from __future__ import annotations

import contextlib
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from trainingkit.compat.autograd import needed_gradients
from trainingkit.kernels import layers as kernels
from trainingkit.models.chunked_loss.projection import CPU_CHUNK, GPU_CHUNK, MIN_COLUMNS, Projection
from trainingkit.models.chunked_loss.softmax import softmax_gradient
from trainingkit.models.forward_wrappers import FrozenMatmul
from trainingkit.models.token_rows import token_index

MAX_CPU_ROWS, MAX_GPU_ROWS = 256, 1024
"""The maximum number of tokens whose logits exist at once. Matmuls with fewer rows are memory-bound."""
CPU_SOFTMAX_ROWS = 32


class OnePassLogProbabilities(torch.autograd.Function):
    """Computes the fp32 log-probability of each token's target, and the gradients of their sum."""

    @staticmethod
    def forward(ctx: Any, project: Projection, target: Tensor, hidden: Tensor, *rest: Any) -> tuple[Tensor, Tensor]:
        """Return the targets' log-probabilities [N], and the number of correct top-1 predictions."""
        weight, bias, trained, grad_enabled, matmul = rest
        needs_grad = [grad_enabled and needed for needed in ctx.needs_input_grad[2:6]]
        totals: list[Any] = [
            torch.zeros_like(each, dtype=torch.float32) if needed else None
            for each, needed in zip((hidden, weight, bias, trained), needs_grad, strict=True)
        ]
        values, correct = hidden.new_empty(len(hidden), dtype=torch.float32), target.new_zeros(())
        weight = weight if matmul else weight.to(project.dtype)
        bias = None if bias is None else bias.to(project.dtype)
        max_rows = MAX_CPU_ROWS if hidden.is_cpu else MAX_GPU_ROWS
        if project.split is not None:  # The rows are shorter, and each chunk costs a collective.
            max_rows *= project.split.mesh.size()
        chunks = max(1, -(-len(hidden) // max_rows))
        buffer = hidden.new_empty((0 if matmul else -(-len(hidden) // chunks), len(weight)))  # Reuse saves page faults.
        columns = None if trained is None else token_index(project.trained_tokens, hidden.device)
        cached_weight = getattr(matmul, "cached_weight", contextlib.nullcontext)
        with torch.autocast(hidden.device.type, enabled=False), cached_weight():
            for chunk in range(chunks):
                rows = slice(chunk * len(hidden) // chunks, (chunk + 1) * len(hidden) // chunks)
                x = hidden[rows]
                raw = matmul.forward(x) if matmul else torch.mm(x, weight.t(), out=buffer[: len(x)])
                raw = raw if bias is None else raw.add_(bias)
                raw = raw if columns is None or trained is None else raw.index_copy_(1, columns, trained[rows])
                values[rows], hits, gradient = _softmax_step(project, raw.detach(), target[rows, None], any(needs_grad))
                correct += hits
                if gradient is not None:
                    _accumulate_gradients(totals, rows, gradient, weight, matmul, columns)
                if gradient is not None and totals[1] is not None:
                    _accumulate_weight_gradient(totals[1], gradient, x, may_use_numba=project.may_use_numba)
                del gradient, raw
        ctx.totals = totals
        ctx.first_labeled = (target < 0).int().argsort(stable=True)[:1]
        ctx.mark_non_differentiable(correct)
        return values, correct

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Scale the stored gradients. A mean or a sum gives every labeled token the same factor."""
        factor = gradients[0].index_select(0, ctx.first_labeled).sum().neg()
        results: list[Tensor | None] = [None] * len(ctx.totals)
        # A zero-bubble pipeline asks for the gradients of the hidden states and of the weight in separate passes.
        for index, is_needed in enumerate(needed_gradients(ctx)[2:6]):
            if not is_needed:
                continue
            if ctx.totals[index] is None:
                raise RuntimeError(
                    "The fused loss supports one backward pass. Set run.fused_kernels = 'off' for several."
                )
            results[index] = ctx.totals[index].mul_(factor)
            ctx.totals[index] = None
        return None, None, *results, None, None


def _softmax_step(
    project: Projection, raw: Tensor, target: Tensor, with_gradient: bool
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Return the log-probabilities of `target` [rows, 1], the top-1 hits, and the loss gradient for the logits `raw`.

    `raw` [rows, V] may be overwritten.
    """
    is_transformed = any(operation is not Tensor.float for operation in project.operations)
    has_kernel = project.may_use_numba and raw.is_contiguous() and kernels.supports(raw, dtype=raw.dtype)
    stays_bf16 = raw.dtype == torch.bfloat16 and not is_transformed and (has_kernel or not raw.is_cpu)
    needs_copy = raw.dtype != torch.float32 and not stays_bf16
    if needs_copy and raw.is_cpu and len(raw) > CPU_SOFTMAX_ROWS and project.split is None:
        return _softmax_in_blocks(project, raw, target, with_gradient)
    needs_backward = with_gradient and is_transformed
    with torch.set_grad_enabled(needs_backward):
        logits = raw if stays_bf16 else project.transform(raw.requires_grad_(needs_backward)).float()
    gradient = logits.detach().clone() if needs_backward else logits
    values, hits = softmax_gradient(gradient, target, project.split, uses_numba=has_kernel, compiler=project.compiler)
    if not with_gradient:
        return values, hits, None
    return values, hits, torch.autograd.grad(logits, raw, gradient)[0] if needs_backward else gradient.to(raw.dtype)


def _softmax_in_blocks(
    project: Projection, raw: Tensor, target: Tensor, with_gradient: bool
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Run `_softmax_step` on a few rows at a time, whose fp32 copy stays in the cache. The gradient replaces `raw`."""
    count = -(-len(raw) // CPU_SOFTMAX_ROWS)
    values = []
    hits = target.new_zeros(())
    for rows, targets in zip(raw.tensor_split(count), target.tensor_split(count), strict=True):
        own_values, own_hits, gradient = _softmax_step(project, rows.detach(), targets, with_gradient)
        values.append(own_values)
        hits += own_hits
        if gradient is not None:
            rows.copy_(gradient)
    return torch.cat(values), hits, raw if with_gradient else None


def _accumulate_gradients(
    totals: list[Any],
    rows: slice,
    gradient: Tensor,
    weight: Tensor,
    matmul: FrozenMatmul | None,
    trained_columns: Tensor | None,
) -> None:
    """Backpropagate a chunk of logits into the fp32 gradients of the hidden states, bias and trained logits."""
    grad_hidden, _, grad_bias, grad_trained = totals
    if grad_trained is not None:
        grad_trained[rows] = gradient[:, trained_columns]
    if trained_columns is not None:
        gradient.index_fill_(1, trained_columns, 0)
    if grad_hidden is not None:
        grad_hidden[rows] = matmul.backward(gradient) if matmul else gradient @ weight
    if grad_bias is not None:
        grad_bias.add_(gradient.sum(0, dtype=torch.float32))


def _accumulate_weight_gradient(total: Tensor, gradient: Tensor, hidden: Tensor, *, may_use_numba: bool) -> None:
    """Add a chunk's term to the weight's fp32 gradient. bf16 terms are computed in slices, to bound their memory."""
    if gradient.dtype == total.dtype:
        total.addmm_(gradient.t(), hidden)
        return
    uses_numba = may_use_numba and total.is_contiguous() and kernels.supports(total)
    rows = max(MIN_COLUMNS, (CPU_CHUNK if total.is_cpu else GPU_CHUNK) // total.shape[1])
    buffer = hidden.new_empty(total[:rows].shape)
    for part, columns in zip(total.split(rows), gradient.split(rows, 1), strict=True):
        term = torch.mm(columns.t(), hidden, out=buffer[: len(part)])
        if uses_numba:
            kernels.add_bf16_in_place(part, term)
        else:
            part.add_(term)
