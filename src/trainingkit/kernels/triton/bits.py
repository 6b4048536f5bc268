"""Bit-level device functions: magnitudes, rounding, bf16 block scales, and packed integers of 1 to 16 bits.

Integers are packed least significant bit first.
"""

from __future__ import annotations

from typing import Any

import triton.language as tl

from trainingkit.kernels.triton.options import constexpr_function, jit

ABSOLUTE = tl.constexpr(0x7FFFFFFF)
INFINITE = tl.constexpr(0x7F800000)
HUGE = tl.constexpr(0x7F000000)
SMALLEST_NORMAL = tl.constexpr(0x00800000)
UPPER_HALF = tl.constexpr(0x7FFF0000)
ROUND = tl.constexpr(12582912.0)


@jit
def magnitude_of(values):
    """Return the bits of |value|, which sort like |value| with Inf and NaN last."""
    return values.to(tl.int32, bitcast=True) & ABSOLUTE


@jit
def nearest_integer(values):
    """Round to nearest even by adding and subtracting 1.5 * 2**23. Requires |value| < 2**22, and never gives -0."""
    return (values + ROUND) - ROUND


@jit
def finite_blocks(values):
    """Zero the blocks that contain NaN or Inf. Returns the values and the bits of each block's largest magnitude."""
    top = tl.max(magnitude_of(values), axis=1, keep_dims=True)
    finite = top < INFINITE
    return tl.where(finite, values, 0.0), tl.where(finite, top, 0)


@jit
def bf16_scale(max_bits, LARGEST: tl.constexpr):
    """Return the bits of bf16(block maximum / LARGEST), rounded like the reference. `max_bits` is in fp32 bits."""
    size = max_bits.to(tl.float32, bitcast=True)
    raw = tl.div_rn(size, tl.full(size.shape, LARGEST, tl.float32)).to(tl.int32, bitcast=True)
    scale = tl.where(max_bits < HUGE, raw + 0xFFFF, raw) & UPPER_HALF
    return tl.where(scale >= SMALLEST_NORMAL, scale, 0)


@jit
def inverse_of(scale):
    """Return 1 / scale for a scale given as bits, or 0 if the scale is 0."""
    divisor = tl.where(scale > 0, scale, SMALLEST_NORMAL).to(tl.float32, bitcast=True)
    inverse = tl.div_rn(tl.full(divisor.shape, 1.0, tl.float32), divisor)
    return tl.where(scale > 0, inverse, 0.0)


@jit
def write_bf16(scale, ptr, valid):
    """Write the upper two bytes of a scale in little-endian order."""
    tl.store(ptr, ((scale >> 16) & 0xFF).to(tl.uint8), mask=valid)
    tl.store(ptr + 1, (scale >> 24).to(tl.uint8), mask=valid)


@jit
def read_bf16(ptr, valid):
    """Read a bf16 scale as fp32. Lanes that are not `valid` get 0."""
    low = tl.load(ptr, mask=valid, other=0).to(tl.int32)
    high = tl.load(ptr + 1, mask=valid, other=0).to(tl.int32)
    return ((low << 16) | (high << 24)).to(tl.float32, bitcast=True)


@constexpr_function
def group_size(bits: Any) -> Any:
    """Return how many `bits`-bit integers fill a whole number of bytes, for example 2 for 4 bits and 8 for 3 bits."""
    common = bits & -bits
    return 1 if common >= 8 else 8 // common


@jit
def write_bits(numbers, ptr, n_bytes, BITS: tl.constexpr):
    """Pack each line of integers into `n_bytes` bytes.

    Args:
        numbers: [lines, lanes] int32 below 2**BITS, with zeros in unused lanes. `lanes` must be a multiple of
            `group_size(BITS)`.
        ptr: [lines, 1] pointers to the first byte of each line.
        n_bytes: [lines, 1] byte counts. An unused line has a count of at most zero.
    """
    GROUP: tl.constexpr = group_size(BITS)
    GROUP_BYTES: tl.constexpr = GROUP * BITS // 8
    GROUPS: tl.constexpr = numbers.shape[1] // GROUP
    parts = tl.reshape(numbers, (numbers.shape[0], GROUPS, GROUP))
    first_bit = (tl.arange(0, GROUP) * BITS)[None, None, :]
    first_byte = (tl.arange(0, GROUPS) * GROUP_BYTES)[None, :]
    for byte in tl.static_range(GROUP_BYTES):  # pyright: ignore[reportGeneralTypeIssues]
        left = tl.minimum(tl.maximum(first_bit - 8 * byte, 0), 8)
        right = tl.minimum(tl.maximum(8 * byte - first_bit, 0), 16)
        whole = tl.sum(((parts << left) >> right) & 0xFF, axis=2)
        at = first_byte + byte
        tl.store(ptr + at, whole.to(tl.uint8), mask=at < n_bytes)


@jit
def read_bits(ptr, number, valid, BITS: tl.constexpr):
    """Read the packed integers at the indices `number` as int32. Lanes that are not `valid` get 0."""
    first = number * BITS
    byte, shift = first >> 3, first & 7
    word = tl.load(ptr + byte, mask=valid, other=0).to(tl.int32)
    if group_size(BITS) * BITS > 8:
        second = valid & (shift + BITS > 8)
        word |= tl.load(ptr + byte + 1, mask=second, other=0).to(tl.int32) << 8
    if BITS > 9:
        third = valid & (shift + BITS > 16)
        word |= tl.load(ptr + byte + 2, mask=third, other=0).to(tl.int32) << 16
    return (word >> shift) & (2**BITS - 1)
