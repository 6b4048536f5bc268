"""The softmax of attention and of the loss in Numba; see `trainingkit.kernels.layers`."""

from __future__ import annotations

import math
from typing import Any

from numba import types
from numba.core import cgutils

from trainingkit.kernels.numba.intrinsics import intrinsic
from trainingkit.kernels.numba.threads import ThreadedKernel
from trainingkit.kernels.numba.vectors import Accumulator, Vector, for_each, row_address


def emit_softmax(builder: Any, address: Any, width: Any, visible: Any, scale: Any) -> tuple[Vector, Vector]:
    """Replace a row with the softmax of its first `visible` values times `scale`, and zeros up to `width`.

    Returns:
        The largest scaled value, and the sum of the exponentials after subtracting it.
    """
    largest = Accumulator(Vector.of(builder, -math.inf))
    with for_each(builder, width) as index:
        values = (Vector.load(builder, address, index) * scale).keep_first(builder.sub(visible, index), -math.inf)
        values.store(address, index)
        largest.set(largest.get().at_least(values))
    shift = largest.get().reduce(Vector.at_least)
    sums = Accumulator(Vector.of(builder, 0))
    with for_each(builder, width) as index:
        values = (Vector.load(builder, address, index) - shift).exp()
        values.store(address, index)
        sums.set(sums.get() + values)
    total = sums.get().reduce(Vector.__add__)
    inverse = total.reciprocal()
    with for_each(builder, width) as index:
        (Vector.load(builder, address, index) * inverse).store(address, index)
    return shift, total


@intrinsic
def _softmax_rows(typing_context: Any, addresses: Any, first_row: Any, rows: Any, width: Any) -> Any:
    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        logits, maxima, sums = cgutils.unpack_tuple(builder, arguments[0])
        first_row, rows, width = arguments[1:]
        with for_each(builder, rows, 1, first_row) as row:
            largest, total = emit_softmax(builder, row_address(builder, logits, row, width), width, width, 1)
            largest.store_first(maxima, row)
            total.store_first(sums, row)
        return context.get_dummy_value()

    return types.void(addresses, types.intp, types.intp, types.intp), emit


def _softmax(first_row: int, rows: int, _thread: int, addresses: tuple[int, ...], width: int) -> None:
    _softmax_rows(addresses, first_row, rows, width)


softmax = ThreadedKernel(_softmax, "loss")
