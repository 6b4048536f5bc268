"""Number formats in Numba. `trainingkit.kernels.reference.formats` has their arithmetic and its proofs.

A block-scaled format supplies three functions to the loops in `blocks`: a block's scale, a value's code, and the number
that a code represents. A family of formats compiles copies of them in which its constants are replaced.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from trainingkit.core.registry import Registry
from trainingkit.kernels.numba.blocks import build
from trainingkit.kernels.numba.floats import ABSOLUTE, INFINITE, RUN, add, bf16_scale, inverse_of, nearest_integer
from trainingkit.kernels.numba.intrinsics import bits_of, float_of, load_2, load_4, store_2, store_4
from trainingkit.kernels.numba.options import compiled, inlined, specialize


@dataclass(frozen=True)
class Format:
    """A format's compiled encoder and decoder, and the allocator of their scratch memory.

    Args:
        scratch: A Python function `(capacity, block) -> memory` that allocates a tuple of arrays for up to `capacity`
            values at a time.
        encode: `(x, residual, errors, block, message, offset, memory) -> finite`. Encodes y = x + residual and writes
            the compression error to `errors`. `residual` may be empty, and `errors` may alias `x`.
        decode: `(message, offset, out, block, memory)`. Decodes into `out`.
    """

    scratch: Callable[..., Any]
    encode: Callable[..., Any]
    decode: Callable[..., Any]


FORMATS: Registry[Format] = Registry("compiled number format", "trainingkit.kernels.numba.formats")
"""The formats by name. A format with several bit widths has the width appended, as in "linear4"."""

# fp32 and bf16
LARGEST_BF16 = np.int32(0x7F7F)
BF16_BELOW_HALF, LOWEST_BIT, BF16_SIGN = np.int32(0x7FFF), np.int32(1), np.int32(0x8000)


def no_scratch(capacity, block):
    """Return no scratch memory, since formats without scales need none."""
    return ()


@inlined
def put_fp32(values, message, offset):
    """Write values as little-endian fp32, and zero the error of the finite ones."""
    for i in range(values.size):
        bits = bits_of(values[i])
        finite = np.int32(bits & ABSOLUTE) < INFINITE
        store_4(message, offset + 4 * i, bits if finite else np.int32(0))
        values[i] = np.float32(0) if finite else values[i]
    return offset + 4 * values.size


@inlined
def put_bf16(values, message, offset):
    """Write values as bf16, rounded to nearest even and clamped, and replace them with their errors."""
    for i in range(values.size):
        bits = bits_of(values[i])
        magnitude = np.int32(bits & ABSOLUTE)
        odd = np.int32(np.int32(magnitude >> 16) & LOWEST_BIT)
        half = min(np.int32(np.int32(np.int32(magnitude + BF16_BELOW_HALF) + odd) >> 16), LARGEST_BF16)
        half = np.int32(half | np.int32(np.int32(bits >> 16) & BF16_SIGN)) if magnitude < INFINITE else np.int32(0)
        store_2(message, offset + 2 * i, half)
        values[i] = values[i] - float_of(np.int32(half << 16))
    return offset + 2 * values.size


put = put_fp32


def encode_unscaled(x, residual, values, block, message, offset, memory):
    """Implement `Format.encode`. To hide memory latency, the residual is added one chunk ahead of writing."""
    n = values.size
    ahead = min(n, RUN)
    top = add(x, residual, values, 0, ahead)
    for start in range(0, n // RUN * RUN, RUN):
        summed, ahead = ahead, min(n, ahead + RUN)
        top = max(top, add(x, residual, values, summed, ahead))
        offset = put(values[start : start + RUN], message, offset)
    put(values[n // RUN * RUN :], message, offset)
    return top < INFINITE


@compiled
def decode_fp32(message, offset, out, block, memory):
    """Read little-endian fp32 values."""
    for i in range(out.size):
        out[i] = float_of(load_4(message, offset + 4 * i))


@compiled
def decode_bf16(message, offset, out, block, memory):
    """Read bf16 values as fp32."""
    for i in range(out.size):
        out[i] = float_of(np.int32(load_2(message, offset + 2 * i) << 16))


encode_fp32, encode_bf16 = (
    compiled(specialize(encode_unscaled, name, put=part)) for name, part in (("fp32", put_fp32), ("bf16", put_bf16))
)
FORMATS.register("fp32")(Format(no_scratch, encode_fp32, decode_fp32))
FORMATS.register("bf16")(Format(no_scratch, encode_bf16, decode_bf16))

# linear: `_register_linear` replaces the levels and the offset for each width.
WIDTHS = range(2, 9)
LEVELS, OFFSET = np.float32(7), np.int32(8)


def linear_scale(values, count, max_bits):
    """Return the scale that maps the largest magnitude to the highest level, and its inverse."""
    scale = bf16_scale(max_bits, LEVELS)
    return scale, inverse_of(scale)


def to_linear(value, inverse_scale):
    """Return a value's unsigned code and its signed quantization level."""
    level = min(max(nearest_integer(value * inverse_scale), -LEVELS), LEVELS)
    return np.uint8(np.int32(level) + OFFSET), level


def from_linear(code):
    """Return the signed level that a code represents."""
    return np.float32(np.int32(code) - OFFSET)


def _register_linear(bits: int) -> None:
    levels = 2 ** (bits - 1) - 1
    names = {"LEVELS": np.float32(levels), "OFFSET": np.int32(levels + 1)}
    parts = [inlined(specialize(part, f"{bits}", **names)) for part in (linear_scale, to_linear, from_linear)]
    FORMATS.register(f"linear{bits}")(Format(*build(f"linear{bits}", bits, *parts, ZERO=np.uint8(levels + 1))))


for _bits in WIDTHS:
    _register_linear(_bits)

# fp8: `_register_fp8` replaces the constants that differ between the two variants.
LARGEST, NORMAL, TO_UNITS, FROM_BITS = np.float32(448), np.float32(2**-6), np.float32(2**9), np.float32(2**120)
ROUND = np.float32(1.5 * 2**14)
"""Adding and subtracting this rounds to a multiple of the format's smallest subnormal."""
SHIFT, BELOW_HALF, REBIAS = np.int32(20), np.int32(0x7FFFF), np.int32(120 << 3)
ONE, REST, SIGN, SIGN_PLACE = np.int32(1), np.int32(0x7F), np.int32(-(2**31)), np.int32(24)


def fp8_scale(values, count, max_bits):
    """Return the scale that maps the largest magnitude to the format's maximum, and its inverse."""
    scale = bf16_scale(max_bits, LARGEST)
    return scale, inverse_of(scale)


def to_fp8(value, inverse_scale):
    """Return a scaled value's fp8 code and its rounded value, handling subnormals separately."""
    scaled = bits_of(value * inverse_scale)
    magnitude = min(float_of(np.int32(scaled & ABSOLUTE)), LARGEST)
    bits = bits_of(magnitude)
    odd = np.int32(np.int32(bits >> SHIFT) & ONE)
    short = np.int32(np.int32(np.int32(bits + BELOW_HALF) + odd) >> SHIFT)
    small = (magnitude + ROUND) - ROUND
    tiny = magnitude < NORMAL
    code = np.int32(small * TO_UNITS) if tiny else np.int32(short - REBIAS)
    number = bits_of(small) if tiny else np.int32(short << SHIFT)
    sign = np.int32(scaled & SIGN) if code else np.int32(0)
    return np.uint8(code | np.int32(np.uint32(sign) >> np.uint32(24))), float_of(np.int32(number | sign))


def from_fp8(code):
    """Convert an fp8 code to fp32 by shifting its bits into place and correcting the exponent bias."""
    bits, sign = np.int32(np.int32(np.int32(code) & REST) << SHIFT), np.int32(np.int32(code) << SIGN_PLACE) & SIGN
    return float_of(np.int32(bits | sign)) * FROM_BITS


def _register_fp8(name: str, fraction: int, bias: int, largest: float) -> None:
    least = 2.0 ** (1 - bias - fraction)
    shift = 23 - fraction
    names = {"LARGEST": largest, "NORMAL": 2.0 ** (1 - bias), "TO_UNITS": 1 / least, "FROM_BITS": 2.0 ** (127 - bias)}
    names |= {"ROUND": 1.5 * 2**23 * least}
    numbers = {"SHIFT": shift, "BELOW_HALF": (1 << shift - 1) - 1, "REBIAS": 127 - bias << fraction}
    known = {key: np.float32(value) for key, value in names.items()}
    known |= {key: np.int32(value) for key, value in numbers.items()}
    parts = [inlined(specialize(part, name, **known)) for part in (fp8_scale, to_fp8, from_fp8)]
    FORMATS.register(name)(Format(*build(name, 8, *parts, ZERO=np.uint8(0))))


_register_fp8("fp8_e4m3", fraction=3, bias=7, largest=448.0)
_register_fp8("fp8_e5m2", fraction=2, bias=15, largest=57344.0)

# ternary
FIXED_POINT_BITS, SCALE_OFFSET, LARGEST_SCALE_BYTE = 12, 316, 255
SCALE_HALF, SCALE_SHIFT = np.int32(1 << 20), np.int32(21)
MIN_EXPONENT = 127 - 64
ZERO, FLOAT_ONE, NEVER = np.float32(0), np.float32(1), np.float32(np.inf)


@inlined
def steps_of(value, fixed_point_scale):
    """Convert a value's magnitude to fixed point."""
    return np.int32(float_of(np.int32(bits_of(value) & ABSOLUTE)) * fixed_point_scale)


@inlined
def sum_steps(values, fixed_point_scale):
    """Sum the fixed-point magnitudes. Integer sums do not depend on the order."""
    total = np.int32(0)
    for first in range(0, values.size // RUN * RUN, RUN):
        part = values[first : first + RUN]
        for j in range(RUN):
            total = np.int32(total + steps_of(part[j], fixed_point_scale))
    for i in range(values.size // RUN * RUN, values.size):
        total = np.int32(total + steps_of(values[i], fixed_point_scale))
    return total


@inlined
def sum_large(values, fixed_point_scale, threshold):
    """Return the sum and count of the fixed-point magnitudes above `threshold`."""
    total, count = np.int32(0), np.int32(0)
    for first in range(0, values.size // RUN * RUN, RUN):
        part = values[first : first + RUN]
        for j in range(RUN):
            steps = steps_of(part[j], fixed_point_scale)
            total = np.int32(total + (steps if steps > threshold else np.int32(0)))
            count = np.int32(count + np.int32(steps > threshold))
    for i in range(values.size // RUN * RUN, values.size):
        steps = steps_of(values[i], fixed_point_scale)
        total = np.int32(total + (steps if steps > threshold else np.int32(0)))
        count = np.int32(count + np.int32(steps > threshold))
    return total, count


@inlined
def ternary_scale(values, count, max_bits):
    """Return a block's scale and the smallest magnitude that is sent.

    The scale is the mean of the magnitudes above 3/4 of the mean magnitude, rounded to two mantissa bits.
    """
    exponent = np.int32(max_bits >> 23)
    if exponent < MIN_EXPONENT:
        return ZERO, NEVER
    to_steps = float_of(np.int32((2 * 127 + FIXED_POINT_BITS - exponent) << 23))
    threshold = np.int32(3 * np.int64(sum_steps(values, to_steps)) // (4 * count))
    total, large = sum_large(values, to_steps, threshold)
    mean = np.int64(bits_of(np.float32(total) / np.float32(large)))
    byte = ((mean + (np.int64(exponent - 127 - FIXED_POINT_BITS) << 23) + SCALE_HALF) >> SCALE_SHIFT) - SCALE_OFFSET
    if byte < 1:
        return ZERO, NEVER
    least = np.float32(np.int32(threshold + 1)) * float_of(np.int32((exponent - FIXED_POINT_BITS) << 23))
    return float_of(np.int32((min(byte, LARGEST_SCALE_BYTE) + SCALE_OFFSET) << SCALE_SHIFT)), least


@inlined
def write_scale(scale, message, offset):
    """Write a scale as one byte: its upper bits minus `SCALE_OFFSET`, or 0 for a zero scale."""
    upper = bits_of(scale) >> SCALE_SHIFT
    message[offset] = np.uint8(upper - SCALE_OFFSET if upper else 0)


@inlined
def read_scale(message, offset):
    """Read a one-byte scale as fp32."""
    byte = np.int32(message[offset])
    return float_of(np.int32((byte + SCALE_OFFSET) << SCALE_SHIFT)) if byte else np.float32(0)


@inlined
def to_ternary(value, threshold):
    """Return a value's code and its level, which is -1, 0 or 1."""
    level = FLOAT_ONE if value >= threshold else (-FLOAT_ONE if value <= -threshold else ZERO)
    return np.uint8(np.int32(level) + 2), level


@inlined
def from_ternary(code):
    """Return the level that a code represents."""
    return np.float32(np.int32(code) - 2)


_SCALE = {"SCALE_BYTES": 1, "write_scale": write_scale, "read_scale": read_scale}
FORMATS.register("ternary")(
    Format(*build("ternary", 2, ternary_scale, to_ternary, from_ternary, ZERO=np.uint8(2), **_SCALE))
)
