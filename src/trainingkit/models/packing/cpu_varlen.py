"""Attention within the samples of a packed row on a CPU, as one operator that a compiled graph can hold.

It takes what the GPU's variable-length kernel does, and calls PyTorch's fused CPU kernel once for consecutive
samples of equal length. The boundaries are the values of a tensor, so other boundaries need no other graph.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import Any, NamedTuple

import torch
from torch import Tensor

from trainingkit.compat.tensors import CPU_ATTENTION, CPU_ATTENTION_BACKWARD


@torch.library.custom_op("trainingkit::cpu_varlen", mutates_args=())
def cpu_varlen(
    query: Tensor, key: Tensor, value: Tensor, query_offsets: Tensor, key_offsets: Tensor, causal: bool, scale: float
) -> tuple[Tensor, Tensor]:
    """Return the output for inputs [tokens, heads, dim], and the log-sum-exp [tokens, heads] that backward needs."""
    output, logsumexp = _empty_results(query)
    for queries, keys in _equal_samples(query_offsets, key_offsets):
        inputs = queries.view(query), keys.view(key), keys.view(value)
        results = CPU_ATTENTION(*inputs, 0.0, causal, scale=scale)
        for target, result in zip((output, logsumexp), results, strict=True):
            queries.view(target).copy_(result)
    return output, logsumexp


@torch.library.custom_op("trainingkit::cpu_varlen_backward", mutates_args=())
def _cpu_varlen_backward(gradient: Tensor, saved: list[Tensor], causal: bool, scale: float) -> list[Tensor]:
    query, key, value, query_offsets, key_offsets, output, logsumexp = saved
    gradients = _empty_gradients(gradient, saved)
    for queries, keys in _equal_samples(query_offsets, key_offsets):
        inputs = queries.view(query), keys.view(key), keys.view(value)
        outputs = queries.view(output), queries.view(logsumexp)
        results = CPU_ATTENTION_BACKWARD(queries.view(gradient), *inputs, *outputs, 0.0, causal, scale=scale)
        for target, samples, result in zip(gradients, (queries, keys, keys), results, strict=True):
            samples.view(target).copy_(result)
    return gradients


class _Samples(NamedTuple):
    """Consecutive samples of equal length, which begin at the token `start`."""

    start: int
    number: int
    length: int

    def view(self, row: Tensor) -> Tensor:
        """Return a view [number, heads, length, ...] of these samples in a row [tokens, heads, ...]."""
        tokens = row.narrow(0, self.start, self.number * self.length)
        return tokens.unflatten(0, (self.number, self.length)).transpose(1, 2)


def _equal_samples(query_offsets: Tensor, key_offsets: Tensor) -> Iterator[tuple[_Samples, _Samples]]:
    """Yield the queries and the keys of each run of samples that have the same lengths."""
    lengths = zip(query_offsets.diff().tolist(), key_offsets.diff().tolist(), strict=True)
    first = 0
    for (queries, keys), run in groupby(lengths):
        number = len(list(run))
        yield _Samples(int(query_offsets[first]), number, queries), _Samples(int(key_offsets[first]), number, keys)
        first += number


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
