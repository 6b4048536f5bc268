"""Causal attention and its gradients in Numba; see `trainingkit.kernels.layers`.

A tensor [tokens, heads, dim] is a tuple of its address and its three strides, in elements.
An item of work is one head of one sample.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import types
from numba.core import cgutils

from trainingkit.kernels.numba.intrinsics import intrinsic
from trainingkit.kernels.numba.matmul import MATRIX, Matrix, tiled_matmul
from trainingkit.kernels.numba.options import compiled, targets
from trainingkit.kernels.numba.softmax import emit_softmax
from trainingkit.kernels.numba.threads import ThreadedKernel
from trainingkit.kernels.numba.vectors import FLOAT_BYTES, Accumulator, Vector, for_each, row_address
from trainingkit.kernels.tile_sizes import LANES, QUERY_TILE

_matmul = tiled_matmul(6, LANES)  # The sums fill 12 of AVX2's 16 registers.
WIDE_LANES = 4 * LANES
_wide_matmul = tiled_matmul(6, WIDE_LANES)  # The sums fill 24 of AVX-512's 32 registers.
HAS_WIDE_TILES = targets("avx512f")


@compiled
def _multiply(out: Matrix, left: Matrix, right: Matrix, sizes: tuple[int, ...], accumulate: bool) -> None:
    """Call `_matmul`, so that its code is compiled only once. Wide tiles give the same bits."""
    if HAS_WIDE_TILES:
        height, depth, width = sizes
        wide = width - width % WIDE_LANES
        _wide_matmul(out, left, right, (height, depth, wide), accumulate)
        out = out[0] + wide * FLOAT_BYTES, out[1], out[2]
        right = right[0] + wide * FLOAT_BYTES, right[1], right[2]
        sizes = height, depth, width - wide
    _matmul(out, left, right, sizes, accumulate)


@intrinsic
def _rows_of(typing_context: Any, tensor: Any, token: Any, head: Any) -> Any:
    """Return the matrix `tensor[token:, head]`."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        address, token_stride, head_stride, column_stride = cgutils.unpack_tuple(builder, arguments[0])
        index = builder.add(builder.mul(arguments[1], token_stride), builder.mul(arguments[2], head_stride))
        start = builder.add(address, builder.mul(index, index.type(FLOAT_BYTES)))
        return context.make_tuple(builder, MATRIX, [start, token_stride, column_stride])

    return MATRIX(tensor, types.intp, types.intp), emit


@intrinsic
def _transposed(typing_context: Any, matrix: Any) -> Any:
    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        address, row_stride, column_stride = cgutils.unpack_tuple(builder, arguments[0])
        return context.make_tuple(builder, MATRIX, [address, column_stride, row_stride])

    return MATRIX(MATRIX), emit


@intrinsic
def _causal_softmax(typing_context: Any, scores: Any, start: Any, end: Any, scale: Any) -> Any:
    """Replace the scores [end - start, end] of the queries from `start` on with the softmax of `scores * scale`."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        scores, stride, _ = cgutils.unpack_tuple(builder, arguments[0])
        start, end, scale = arguments[1:]
        with for_each(builder, builder.sub(end, start), 1) as row:
            address = row_address(builder, scores, row, stride)
            visible = builder.add(builder.add(start, row), row.type(1))
            emit_softmax(builder, address, end, visible, scale)
        return context.get_dummy_value()

    return types.void(MATRIX, types.intp, types.intp, types.float32), emit


@intrinsic
def _softmax_backward(typing_context: Any, gradient: Any, weights: Any, rows: Any, end: Any, scale: Any) -> Any:
    """Replace the gradient [rows, end] of the softmax `weights` with that of the scores. Both have equal strides."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        (gradient, stride, _), (weights, _, _) = (cgutils.unpack_tuple(builder, each) for each in arguments[:2])
        rows, end, scale = arguments[2:]
        with for_each(builder, rows, 1) as row:
            first = builder.mul(row, stride)
            total = Accumulator(Vector.of(builder, 0))
            with for_each(builder, end) as column:
                index = builder.add(first, column)
                upstream = Vector.load(builder, gradient, index)
                total.set(upstream.multiply_add(Vector.load(builder, weights, index), total.get()))
            mean = total.get().reduce(Vector.__add__)
            with for_each(builder, end) as column:
                index = builder.add(first, column)
                centered = Vector.load(builder, gradient, index) - mean
                (centered * Vector.load(builder, weights, index) * scale).store(gradient, index)
        return context.get_dummy_value()

    return types.void(MATRIX, MATRIX, types.intp, types.intp, types.float32), emit


def _forward(
    first: int, count: int, thread: int, tensors: Any, spans: Any, sizes: tuple[int, ...], scale: float
) -> None:
    query, key_columns, value, output, scratch = tensors
    weights = _rows_of(scratch, 0, thread)
    heads, group, dim = sizes
    overwrite = np.bool_(False)  # A literal would compile `_multiply` once for each value.
    for index in range(first, first + count):
        sample = index // heads
        head = index % heads
        first_query = spans[sample, 0]
        first_key = spans[sample, 1]
        skipped = spans[sample, 2]
        length = spans[sample, 3]
        keys = _transposed(_rows_of(key_columns, first_key, head // group))
        values = _rows_of(value, first_key, head // group)
        for start in range(skipped, length, QUERY_TILE):
            end = min(start + QUERY_TILE, length)
            token = first_query + start - skipped
            _multiply(weights, _rows_of(query, token, head), keys, (end - start, dim, end), overwrite)
            _causal_softmax(weights, start, end, scale)
            _multiply(_rows_of(output, token, head), weights, values, (end - start, end, dim), overwrite)


def _backward(
    first: int, count: int, thread: int, tensors: Any, spans: Any, sizes: tuple[int, ...], scale: float
) -> None:
    query, key, key_columns, value_columns, gradient, grad_query, grad_key, grad_value, scratch = tensors
    weights = _rows_of(scratch, 0, 2 * thread)
    grad_scores = _rows_of(scratch, 0, 2 * thread + 1)
    heads, group, dim = sizes
    overwrite = np.bool_(False)
    accumulate = np.bool_(True)
    for index in range(first, first + count):
        sample = index // heads
        head = index % heads
        first_query = spans[sample, 0]
        first_key = spans[sample, 1]
        skipped = spans[sample, 2]
        length = spans[sample, 3]
        shared = head // group
        keys = _rows_of(key, first_key, shared)
        transposed_keys = _transposed(_rows_of(key_columns, first_key, shared))
        transposed_values = _transposed(_rows_of(value_columns, first_key, shared))
        grad_keys = _rows_of(grad_key, first_key, shared)
        grad_values = _rows_of(grad_value, first_key, shared)
        for start in range(skipped, length, QUERY_TILE):
            end = min(start + QUERY_TILE, length)
            rows = end - start
            token = first_query + start - skipped
            queries = _rows_of(query, token, head)
            upstream = _rows_of(gradient, token, head)
            _multiply(weights, queries, transposed_keys, (rows, dim, end), overwrite)
            _causal_softmax(weights, start, end, scale)
            _multiply(grad_values, _transposed(weights), upstream, (end, rows, dim), accumulate)
            _multiply(grad_scores, upstream, transposed_values, (rows, dim, end), overwrite)
            _softmax_backward(grad_scores, weights, rows, end, scale)
            _multiply(grad_keys, _transposed(grad_scores), queries, (end, rows, dim), accumulate)
            _multiply(_rows_of(grad_query, token, head), grad_scores, keys, (rows, end, dim), overwrite)


forward, backward = (ThreadedKernel(template, "attention") for template in (_forward, _backward))
