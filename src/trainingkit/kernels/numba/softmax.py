"""The softmax of attention, and the elementwise work of the loss, in Numba; see `trainingkit.kernels.layers`."""

from __future__ import annotations

import math
from typing import Any

from numba import types
from numba.core import cgutils

from trainingkit.kernels.numba.intrinsics import intrinsic
from trainingkit.kernels.numba.threads import ThreadedKernel
from trainingkit.kernels.numba.vectors import Accumulator, Vector, for_each, pointer, row_address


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


@intrinsic
def _sum_bf16_rows(typing_context: Any, addresses: Any, first_row: Any, rows: Any, width: Any) -> Any:
    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        logits, maxima, sums = cgutils.unpack_tuple(builder, arguments[0])
        first_row, rows, width = arguments[1:]
        with for_each(builder, rows, 1, first_row) as row:
            largest = Accumulator(Vector.of(builder, -math.inf))
            with for_each(builder, width, first=builder.mul(row, width)) as index:
                largest.set(largest.get().at_least(Vector.load_bf16(builder, logits, index)))
            shift = largest.get().reduce(Vector.at_least)
            total = Accumulator(Vector.of(builder, 0))
            with for_each(builder, width, first=builder.mul(row, width)) as index:
                total.set(total.get() + (Vector.load_bf16(builder, logits, index) - shift).exp())
            shift.store_first(maxima, row)
            total.get().reduce(Vector.__add__).store_first(sums, row)
        return context.get_dummy_value()

    return types.void(addresses, types.intp, types.intp, types.intp), emit


@intrinsic
def _exponentiate_bf16_rows(typing_context: Any, addresses: Any, first_row: Any, rows: Any, width: Any) -> Any:
    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        logits, shifts = cgutils.unpack_tuple(builder, arguments[0])
        first_row, rows, width = arguments[1:]
        with for_each(builder, rows, 1, first_row) as row:
            shift = Vector.of(builder, builder.load(pointer(builder, shifts, row)))
            with for_each(builder, width, first=builder.mul(row, width)) as index:
                (Vector.load_bf16(builder, logits, index) - shift).exp().store_bf16(logits, index)
        return context.get_dummy_value()

    return types.void(addresses, types.intp, types.intp, types.intp), emit


@intrinsic
def _add_bf16_rows(typing_context: Any, addresses: Any, first_row: Any, rows: Any, width: Any) -> Any:
    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        total, addend = cgutils.unpack_tuple(builder, arguments[0])
        first_row, rows, width = arguments[1:]
        with for_each(builder, builder.mul(rows, width), first=builder.mul(first_row, width)) as index:
            (Vector.load(builder, total, index) + Vector.load_bf16(builder, addend, index)).store(total, index)
        return context.get_dummy_value()

    return types.void(addresses, types.intp, types.intp, types.intp), emit


def _add_bf16(first_row: int, rows: int, _thread: int, addresses: tuple[int, ...], width: int) -> None:
    _add_bf16_rows(addresses, first_row, rows, width)


def _sum_bf16(first_row: int, rows: int, _thread: int, addresses: tuple[int, ...], width: int) -> None:
    _sum_bf16_rows(addresses, first_row, rows, width)


def _exponentiate_bf16(first_row: int, rows: int, _thread: int, addresses: tuple[int, ...], width: int) -> None:
    _exponentiate_bf16_rows(addresses, first_row, rows, width)


softmax = ThreadedKernel(_softmax, "loss")
add_bf16 = ThreadedKernel(_add_bf16, "loss")
sum_bf16 = ThreadedKernel(_sum_bf16, "loss")
exponentiate_bf16 = ThreadedKernel(_exponentiate_bf16, "loss")
