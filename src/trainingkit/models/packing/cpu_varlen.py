"""Attention within the samples of a packed row on a CPU, as one operator that a compiled graph can hold.

It takes what the GPU's variable-length kernel does, and calls PyTorch's fused CPU kernel on each sample. The sample
boundaries are the values of a tensor, so other boundaries need no other graph.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from trainingkit.compat.tensors import CPU_ATTENTION, CPU_ATTENTION_BACKWARD


@torch.library.custom_op("trainingkit::cpu_varlen", mutates_args=())
def cpu_varlen(
    query: Tensor, key: Tensor, value: Tensor, query_offsets: Tensor, key_offsets: Tensor, causal: bool, scale: float
) -> tuple[Tensor, Tensor]:
    """Return the output for inputs [tokens, heads, dim], and the log-sum-exp [tokens, heads] that backward needs."""
    output, logsumexp = _empty_results(query)
    for queries, keys in _samples(query_offsets, key_offsets):
        inputs = _as_batch(query[queries]), _as_batch(key[keys]), _as_batch(value[keys])
        results = CPU_ATTENTION(*inputs, 0.0, causal, scale=scale)
        for target, result in zip((output, logsumexp), results, strict=True):
            _as_batch(target[queries]).copy_(result)
    return output, logsumexp


@torch.library.custom_op("trainingkit::cpu_varlen_backward", mutates_args=())
def _cpu_varlen_backward(gradient: Tensor, saved: list[Tensor], causal: bool, scale: float) -> list[Tensor]:
    query, key, value, query_offsets, key_offsets, output, logsumexp = saved
    gradients = _empty_gradients(gradient, saved)
    for queries, keys in _samples(query_offsets, key_offsets):
        inputs = gradient[queries], query[queries], key[keys], value[keys], output[queries], logsumexp[queries]
        results = CPU_ATTENTION_BACKWARD(*map(_as_batch, inputs), 0.0, causal, scale=scale)
        for target, tokens, result in zip(gradients, (queries, keys, keys), results, strict=True):
            _as_batch(target[tokens]).copy_(result)
    return gradients


def _samples(query_offsets: Tensor, key_offsets: Tensor) -> Iterator[tuple[slice, slice]]:
    for queries, keys in zip(pairwise(query_offsets.tolist()), pairwise(key_offsets.tolist()), strict=True):
        yield slice(*queries), slice(*keys)


def _as_batch(sample: Tensor) -> Tensor:
    """Return a view [1, heads, tokens, ...] of a sample [tokens, heads, ...]."""
    return sample.transpose(0, 1)[None]


def _empty_results(query: Tensor, *_others: Any) -> tuple[Tensor, Tensor]:
    dtype = torch.promote_types(query.dtype, torch.float32)
    return query.new_empty(query.shape), query.new_empty(query.shape[:2], dtype=dtype)


def _empty_gradients(_gradient: Tensor, saved: list[Tensor], *_options: Any) -> list[Tensor]:
    return [each.new_empty(each.shape) for each in saved[:3]]


def _save(ctx: Any, inputs: Any, output: Any) -> None:
    *tensors, ctx.causal, ctx.scale = inputs
    ctx.save_for_backward(*tensors, *output)


def _backward(ctx: Any, gradient: Tensor, _unused: Tensor) -> tuple[Tensor | None, ...]:
    gradients = _cpu_varlen_backward(gradient.contiguous(), list(ctx.saved_tensors), ctx.causal, ctx.scale)
    return *gradients, None, None, None, None


cpu_varlen.register_fake(_empty_results)
cpu_varlen.register_autograd(_backward, setup_context=_save)
_cpu_varlen_backward.register_fake(_empty_gradients)
