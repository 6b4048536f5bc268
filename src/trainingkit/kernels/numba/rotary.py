"""Rotary embeddings in Numba; see `trainingkit.kernels.layers`."""

from __future__ import annotations

from typing import Any

from numba import types
from numba.core import cgutils

from trainingkit.kernels.numba.intrinsics import intrinsic
from trainingkit.kernels.numba.threads import ThreadedKernel
from trainingkit.kernels.numba.vectors import Vector, for_each


@intrinsic
def _rotate_heads(typing_context: Any, addresses: Any, sizes: Any, sign: Any) -> Any:
    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        x, cos, first_sin, second_sin, output = cgutils.unpack_tuple(builder, arguments[0])
        first_token, tokens, heads, half = cgutils.unpack_tuple(builder, arguments[1])
        dim = builder.add(half, half)
        with for_each(builder, tokens, 1, first_token) as token, for_each(builder, half) as column:
            angle = builder.add(builder.mul(token, dim), column)
            cosines = [Vector.load(builder, cos, index) for index in (angle, builder.add(angle, half))]
            in_half = builder.add(builder.mul(token, half), column)
            sines = [Vector.load(builder, each, in_half) * arguments[2] for each in (first_sin, second_sin)]
            with for_each(builder, heads, 1) as head:
                start = builder.add(builder.mul(builder.add(builder.mul(token, heads), head), dim), column)
                middle = builder.add(start, half)
                first, second = (Vector.load(builder, x, index) for index in (start, middle))
                (first * cosines[0] - second * sines[0]).store(output, start)
                (second * cosines[1] + first * sines[1]).store(output, middle)
        return context.get_dummy_value()

    return types.void(addresses, sizes, types.float32), emit


def _rotate(
    first: int, tokens: int, _thread: int, addresses: tuple[int, ...], heads: int, half: int, sign: float
) -> None:
    _rotate_heads(addresses, (first, tokens, heads, half), sign)


rotate = ThreadedKernel(_rotate, "rotary")
