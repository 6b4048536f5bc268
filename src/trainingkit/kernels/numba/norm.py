"""RMSNorm and its input's gradient in Numba; see `trainingkit.kernels.layers`."""

from __future__ import annotations

from typing import Any

from numba import types
from numba.core import cgutils

from trainingkit.kernels.numba.intrinsics import intrinsic
from trainingkit.kernels.numba.threads import ThreadedKernel
from trainingkit.kernels.numba.vectors import FLOATS, Accumulator, Vector, for_each, pointer


def _emit_mean(total: Accumulator, width: Any) -> Vector:
    sums = total.get().reduce(Vector.__add__)
    return sums * Vector.of(sums.builder, sums.builder.sitofp(width, FLOATS.element)).reciprocal()


@intrinsic
def _normalize(typing_context: Any, addresses: Any, first_row: Any, rows: Any, width: Any, eps: Any) -> Any:
    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        x, weight, inverses, output = cgutils.unpack_tuple(builder, arguments[0])
        first_row, rows, width, eps = arguments[1:]
        with for_each(builder, rows, 1, first_row) as row:
            first = builder.mul(row, width)
            total = Accumulator(Vector.of(builder, 0))
            with for_each(builder, width) as column:
                values = Vector.load(builder, x, builder.add(first, column))
                total.set(values.multiply_add(values, total.get()))
            inverse = (_emit_mean(total, width) + eps).sqrt().reciprocal()
            inverse.store_first(inverses, row)
            with for_each(builder, width) as column:
                index = builder.add(first, column)
                (Vector.load(builder, x, index) * inverse * Vector.load(builder, weight, column)).store(output, index)
        return context.get_dummy_value()

    return types.void(addresses, types.intp, types.intp, types.intp, types.float32), emit


@intrinsic
def _input_gradient(typing_context: Any, addresses: Any, first_row: Any, rows: Any, width: Any) -> Any:
    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        x, weight, inverses, gradient, output = cgutils.unpack_tuple(builder, arguments[0])
        first_row, rows, width = arguments[1:]
        with for_each(builder, rows, 1, first_row) as row:
            first = builder.mul(row, width)
            inverse = Vector.of(builder, builder.load(pointer(builder, inverses, row)))
            total = Accumulator(Vector.of(builder, 0))
            with for_each(builder, width) as column:
                index = builder.add(first, column)
                scaled = Vector.load(builder, gradient, index) * inverse * Vector.load(builder, weight, column)
                scaled.store(output, index)
                total.set(scaled.multiply_add(Vector.load(builder, x, index), total.get()))
            radial = _emit_mean(total, width) * inverse * inverse * -1
            with for_each(builder, width) as column:
                index = builder.add(first, column)
                scaled = Vector.load(builder, output, index)
                Vector.load(builder, x, index).multiply_add(radial, scaled).store(output, index)
        return context.get_dummy_value()

    return types.void(addresses, types.intp, types.intp, types.intp), emit


def _forward(first_row: int, rows: int, _thread: int, addresses: tuple[int, ...], width: int, eps: float) -> None:
    _normalize(addresses, first_row, rows, width, eps)


def _backward(first_row: int, rows: int, _thread: int, addresses: tuple[int, ...], width: int) -> None:
    _input_gradient(addresses, first_row, rows, width)


forward, backward = (ThreadedKernel(template, "norm") for template in (_forward, _backward))
