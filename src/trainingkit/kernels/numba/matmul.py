"""Small fp32 matmuls on strided matrices in Numba, and LoRA's matmuls; see `trainingkit.kernels.layers`.

A matrix is a tuple of its address and the strides of its rows and columns, in elements.
"""

from __future__ import annotations

from typing import Any

from numba import types
from numba.core import cgutils

from trainingkit.kernels.numba.intrinsics import intrinsic
from trainingkit.kernels.numba.threads import ThreadedKernel
from trainingkit.kernels.numba.vectors import FLOAT_BYTES, Accumulator, Vector, for_each, pointer, tile_rows
from trainingkit.kernels.tile_sizes import LANES, RANK_LANES

MATRIX = types.UniTuple(types.intp, 3)
Matrix = tuple[int, ...]
TOKEN_BLOCK = 16
"""The rows of an input that stay in the cache between LoRA's two matmuls."""


def tiled_matmul(tile_height: int, lanes: int) -> Any:
    """Return a function `(out, left, right, (height, depth, width), accumulate)` that stores or adds `left @ right`.

    The rows of `out` and `right` must be contiguous. The width is rounded up to a multiple of `lanes`.
    """

    @intrinsic
    def matmul(typing_context: Any, out: Any, left: Any, right: Any, sizes: Any, accumulate: Any) -> Any:
        def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            (out, out_stride, _), (left, left_stride, left_step), (right, right_stride, _), (height, depth, width) = (
                cgutils.unpack_tuple(builder, each) for each in arguments[:4]
            )
            with for_each(builder, height, tile_height) as first, for_each(builder, width, lanes) as column:
                rows = tile_rows(builder, first, tile_height, height)
                places = [builder.add(builder.mul(row, out_stride), column) for row in rows]
                sums = [Accumulator(Vector.of(builder, 0, lanes)) for _ in rows]
                with for_each(builder, depth, 1) as inner:
                    values = Vector.load(builder, right, builder.add(builder.mul(inner, right_stride), column), lanes)
                    for row, total in zip(rows, sums, strict=True):
                        index = builder.add(builder.mul(row, left_stride), builder.mul(inner, left_step))
                        total.set(values.multiply_add(builder.load(pointer(builder, left, index)), total.get()))
                with builder.if_then(arguments[4]):
                    for place, total in zip(places, sums, strict=True):
                        total.set(total.get() + Vector.load(builder, out, place, lanes))
                for place, total in zip(places, sums, strict=True):
                    total.get().store(out, place)
            return context.get_dummy_value()

        return types.void(MATRIX, MATRIX, MATRIX, MATRIX, types.boolean), emit

    return matmul


_narrow_matmul = tiled_matmul(8, RANK_LANES)
_short_matmul = tiled_matmul(4, LANES)


def _low_rank_products(
    first: int, tokens: int, _thread: int, addresses: tuple[int, ...], sizes: tuple[int, ...]
) -> None:
    """Store `x @ weight` in `projected`, and add `factor.T @ x` to this chunk's matrix in `totals`.

    An output with the address 0 is skipped.
    """
    x, weight, projected, factor, totals = addresses
    chunk, width, rank = sizes
    total = totals + first // chunk * rank * width * FLOAT_BYTES
    end = first + tokens
    for start in range(first, end, TOKEN_BLOCK):
        count = min(TOKEN_BLOCK, end - start)
        rows = x + start * width * FLOAT_BYTES, width, 1
        offset = start * rank * FLOAT_BYTES
        if projected:
            _narrow_matmul((projected + offset, rank, 1), rows, (weight, rank, 1), (count, width, rank), False)
        if totals:
            _short_matmul((total, width, 1), (factor + offset, 1, rank), rows, (rank, count, width), True)


low_rank_products = ThreadedKernel(_low_rank_products, "lora")
