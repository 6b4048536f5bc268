"""LLVM IR for loops over fp32 vectors in memory, from which the kernels of `kernels.layers` are built.

These kernels take addresses instead of arrays, and their inner loops are written as IR, because Numba compiles that
several times faster than loops over arrays.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from llvmlite import ir
from numba.core import cgutils

from trainingkit.kernels.reference.rotation import ROUNDER
from trainingkit.kernels.tile_sizes import LANES

FLOAT_BYTES = 4
I16, I32 = ir.IntType(16), ir.IntType(32)
FLOATS, INTEGERS = ir.VectorType(ir.FloatType(), LANES), ir.VectorType(I32, LANES)

MIN_EXPONENT, MAX_EXPONENT = -87.0, 88.0
"""Within this range, the exponential is a normal fp32 number."""
LN2_HIGH = 355 / 512
"""The leading bits of ln 2, whose product with an exponent is exact (Cody and Waite's range reduction)."""
EXP_DEGREE = 7
"""The degree of the Taylor polynomial, whose relative error on [-ln 2 / 2, ln 2 / 2] is below 1e-8."""


@dataclass(frozen=True)
class Vector:
    """A vector of fp32 values. Its operators emit IR, and accept numbers and fp32 scalars as the other operand.

    `keep_first`, `exp` and `reduce` need the default number of lanes.
    """

    builder: Any
    value: Any

    @classmethod
    def of(cls, builder: Any, value: Any, lanes: int = LANES) -> Vector:
        """Broadcast a Python number or an fp32 scalar. A `Vector` is returned as it is."""
        if isinstance(value, Vector):
            return value
        if isinstance(value, (int, float)):
            return cls(builder, ir.VectorType(FLOATS.element, lanes)([float(value)] * lanes))
        return cls(builder, broadcast(builder, value, lanes))

    @classmethod
    def load(cls, builder: Any, address: Any, index: Any, lanes: int = LANES) -> Vector:
        """Load the values that start `index` elements after an address."""
        place = pointer(builder, address, index, ir.VectorType(FLOATS.element, lanes))
        return cls(builder, builder.load(place, align=FLOAT_BYTES))

    def store(self, address: Any, index: Any) -> None:
        """Store the values `index` elements after an address."""
        self.builder.store(self.value, pointer(self.builder, address, index, self.value.type), align=FLOAT_BYTES)

    @classmethod
    def load_bf16(cls, builder: Any, address: Any, index: Any) -> Vector:
        """Load the bf16 values that start `index` elements after an address."""
        bits = builder.zext(builder.load(_bf16_pointer(builder, address, index), align=2), INTEGERS)
        return cls(builder, builder.bitcast(builder.shl(bits, INTEGERS([16] * LANES)), FLOATS))

    def store_bf16(self, address: Any, index: Any) -> None:
        """Round the values to the nearest bf16, with ties to even, and store them `index` elements after an address."""
        builder, shift = self.builder, INTEGERS([16] * LANES)
        bits = builder.bitcast(self.value, INTEGERS)
        is_odd = builder.and_(builder.lshr(bits, shift), INTEGERS([1] * LANES))
        rounded = builder.lshr(builder.add(bits, builder.add(is_odd, INTEGERS([0x7FFF] * LANES))), shift)
        builder.store(
            builder.trunc(rounded, ir.VectorType(I16, LANES)), _bf16_pointer(builder, address, index), align=2
        )

    def store_first(self, address: Any, index: Any) -> None:
        """Store only the first lane."""
        self.builder.store(self.builder.extract_element(self.value, I32(0)), pointer(self.builder, address, index))

    def __add__(self, other: Any) -> Vector:
        return Vector(self.builder, self.builder.fadd(self.value, self._operand(other)))

    def __sub__(self, other: Any) -> Vector:
        return Vector(self.builder, self.builder.fsub(self.value, self._operand(other)))

    def __mul__(self, other: Any) -> Vector:
        return Vector(self.builder, self.builder.fmul(self.value, self._operand(other)))

    def reciprocal(self) -> Vector:
        """Return `1 / self`."""
        return Vector(self.builder, self.builder.fdiv(self._operand(1), self.value))

    def multiply_add(self, factor: Any, addend: Any) -> Vector:
        """Return `self * factor + addend`, with one rounding if the CPU has fused multiply-add."""
        return self._call("fmuladd", factor, addend)

    def sqrt(self) -> Vector:
        """Return the square root."""
        return self._call("sqrt")

    def at_least(self, other: Any) -> Vector:
        """Return the larger value in each lane. A NaN in `self` is kept, and one in `other` is ignored."""
        return self._replace(self.builder.fcmp_ordered(">", self._operand(other), self.value), other)

    def at_most(self, other: Any) -> Vector:
        """Return the smaller value in each lane. A NaN in `self` is kept, and one in `other` is ignored."""
        return self._replace(self.builder.fcmp_ordered("<", self._operand(other), self.value), other)

    def keep_first(self, count: Any, filler: float) -> Vector:
        """Replace all but the first `count` lanes with `filler`. The count may be negative or exceed `LANES`."""
        limit = broadcast(self.builder, self.builder.trunc(count, I32), LANES)
        return self._replace(self.builder.icmp_signed(">=", INTEGERS(list(range(LANES))), limit), filler)

    def exp(self) -> Vector:
        """Return the exponential, which is zero below `MIN_EXPONENT` and constant above `MAX_EXPONENT`."""
        builder = self.builder
        x = self.at_most(MAX_EXPONENT)
        rounded = x.multiply_add(1 / math.log(2), ROUNDER + 127)  # Its low bits are the biased exponent.
        exponent = rounded - (ROUNDER + 127)
        remainder = exponent.multiply_add(LN2_HIGH - math.log(2), exponent.multiply_add(-LN2_HIGH, x))
        series = Vector.of(builder, 1 / math.factorial(EXP_DEGREE))
        for degree in reversed(range(EXP_DEGREE)):
            series = series.multiply_add(remainder, 1 / math.factorial(degree))
        power_bits = builder.shl(builder.bitcast(rounded.value, INTEGERS), INTEGERS([23] * LANES))
        result = series * Vector(builder, builder.bitcast(power_bits, FLOATS))
        return result._replace(builder.fcmp_ordered("<", x.value, self._operand(MIN_EXPONENT)), 0)

    def reduce(self, combine: Any) -> Vector:
        """Combine all lanes with a binary method, such as `Vector.at_least`. Every lane gets the result."""
        result = self
        for bit in reversed(range(LANES.bit_length() - 1)):
            order = INTEGERS([lane ^ (1 << bit) for lane in range(LANES)])
            partners = self.builder.shuffle_vector(result.value, result.value, order)
            result = combine(result, Vector(self.builder, partners))
        return result

    def _operand(self, other: Any) -> Any:
        return Vector.of(self.builder, other, self.value.type.count).value

    def _call(self, name: str, *others: Any) -> Vector:
        operands = [self.value, *map(self._operand, others)]
        return Vector(
            self.builder, call(self.builder, f"llvm.{name}.v{self.value.type.count}f32", self.value.type, *operands)
        )

    def _replace(self, condition: Any, other: Any) -> Vector:
        return Vector(self.builder, self.builder.select(condition, self._operand(other), self.value))


class Accumulator:
    """A `Vector` that a loop updates. LLVM keeps it in registers."""

    def __init__(self, initial: Vector) -> None:
        self._builder = initial.builder
        self._place = cgutils.alloca_once_value(initial.builder, initial.value)

    def get(self) -> Vector:
        """Return the current value."""
        return Vector(self._builder, self._builder.load(self._place))

    def set(self, vector: Vector) -> None:
        """Replace the current value."""
        self._builder.store(vector.value, self._place)


def call(builder: Any, name: str, result: Any, *operands: Any) -> Any:
    """Call an LLVM intrinsic that returns the type `result`."""
    kind = ir.FunctionType(result, [each.type for each in operands])
    return builder.call(cgutils.get_or_insert_function(builder.module, kind, name), operands)


def tile_rows(builder: Any, first: Any, count: int, end: Any) -> list[Any]:
    """Return `count` indices from `first` on. Those beyond `end` repeat the last row, whose results are equal."""
    last = builder.sub(end, end.type(1))
    rows = [builder.add(first, first.type(offset)) for offset in range(count)]
    return [builder.select(builder.icmp_signed("<", row, last), row, last) for row in rows]


def pointer(builder: Any, address: Any, index: Any, kind: Any = FLOATS.element) -> Any:
    """Return a pointer of type `kind` to the fp32 element that is `index` elements after an address."""
    start = builder.inttoptr(address, FLOATS.element.as_pointer())
    return builder.bitcast(builder.gep(start, [index]), kind.as_pointer())


def _bf16_pointer(builder: Any, address: Any, index: Any) -> Any:
    start = builder.inttoptr(address, I16.as_pointer())
    return builder.bitcast(builder.gep(start, [index]), ir.VectorType(I16, LANES).as_pointer())


def row_address(builder: Any, address: Any, row: Any, stride: Any) -> Any:
    """Return the address of a row in an fp32 matrix, given the stride in elements."""
    return builder.ptrtoint(pointer(builder, address, builder.mul(row, stride)), address.type)


@contextlib.contextmanager
def for_each(builder: Any, count: Any, step: int = LANES, first: Any = None) -> Iterator[Any]:
    """Emit a loop over `range(0, count, step)`, and yield its index plus `first`."""
    with cgutils.for_range_slice(builder, count.type(0), count, count.type(step)) as (index, _):
        yield index if first is None else builder.add(first, index)


def broadcast(builder: Any, scalar: Any, lanes: int) -> Any:
    """Return a vector that repeats a scalar."""
    first = builder.insert_element(ir.VectorType(scalar.type, lanes)(ir.Undefined), scalar, I32(0))
    return builder.shuffle_vector(first, first, ir.VectorType(I32, lanes)(None))
