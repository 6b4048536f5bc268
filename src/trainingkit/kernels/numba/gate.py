"""The gate of an MLP and its gradients in Numba; see `trainingkit.kernels.layers`.

Both activations are x * sigmoid(x * (linear + cubic * x^2)), since (1 + tanh(z)) / 2 = sigmoid(2 z).
"""

from __future__ import annotations

from typing import Any

from numba import types

from trainingkit.kernels.numba.intrinsics import intrinsic
from trainingkit.kernels.numba.threads import ThreadedKernel
from trainingkit.kernels.numba.vectors import Vector, for_each


def _emit_sigmoid(x: Vector, linear: Any, cubic: Any) -> Vector:
    argument = (x * cubic).multiply_add(x, linear) * x
    return ((argument * -1).exp() + 1).reciprocal()


@intrinsic
def _gate(typing_context: Any, addresses: Any, first: Any, count: Any, linear: Any, cubic: Any) -> Any:
    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        gate, up, product = (builder.extract_value(arguments[0], index) for index in range(3))
        first, count, linear, cubic = arguments[1:]
        with for_each(builder, count, first=first) as index:
            x = Vector.load(builder, gate, index)
            (x * _emit_sigmoid(x, linear, cubic) * Vector.load(builder, up, index)).store(product, index)
        return context.get_dummy_value()

    return types.void(addresses, types.intp, types.intp, types.float32, types.float32), emit


@intrinsic
def _gate_gradients(typing_context: Any, addresses: Any, first: Any, count: Any, linear: Any, cubic: Any) -> Any:
    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        gate, up, product, gradient, grad_up = (builder.extract_value(arguments[0], index) for index in range(5))
        first, count, linear, cubic = arguments[1:]
        with for_each(builder, count, first=first) as index:
            x, factor, upstream = (Vector.load(builder, each, index) for each in (gate, up, gradient))
            sigmoid = _emit_sigmoid(x, linear, cubic)
            active = x * sigmoid
            inner_slope = (x * cubic * 3).multiply_add(x, linear)
            slope = (active * sigmoid.multiply_add(-1, 1)).multiply_add(inner_slope, sigmoid)
            (active * factor).store(product, index)
            (upstream * active).store(grad_up, index)
            (upstream * factor * slope).store(gradient, index)
        return context.get_dummy_value()

    return types.void(addresses, types.intp, types.intp, types.float32, types.float32), emit


def _forward(first: int, count: int, _thread: int, addresses: tuple[int, ...], linear: float, cubic: float) -> None:
    _gate(addresses, first, count, linear, cubic)


def _backward(first: int, count: int, _thread: int, addresses: tuple[int, ...], linear: float, cubic: float) -> None:
    _gate_gradients(addresses, first, count, linear, cubic)


forward, backward = (ThreadedKernel(template, "gate") for template in (_forward, _backward))
