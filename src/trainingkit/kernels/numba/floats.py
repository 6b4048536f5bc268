"""Magnitudes, rounding and bf16 block scales, in forms that compile to vector instructions.

Magnitudes are compared as integers: the bits of |y| sort like |y|, with Inf and NaN last.
`trainingkit.kernels.reference.formats` defines the scales.
"""

from __future__ import annotations

import numpy as np

from trainingkit.kernels.numba.intrinsics import add_64, bits_of, copy_64, float_of, prefetch
from trainingkit.kernels.numba.options import compiled, inlined

ABSOLUTE = np.int32(0x7FFFFFFF)
INFINITE = np.int32(0x7F800000)
LINE = 16
RUN = 64
"""Loops of this fixed length become a few vector instructions."""

ROUND = np.float32(12582912.0)

HUGE = np.int32(0x7F000000)
SMALLEST_NORMAL = np.uint32(0x00800000)
BF16_BYTES = 2


@inlined
def largest(bits):
    """Return the bits of the largest magnitude, or 0 for an empty array."""
    top = np.int32(0)
    for i in range(bits.size):
        magnitude = np.int32(bits[i] & ABSOLUTE)
        top = magnitude if magnitude > top else top
    return top


@compiled
def count_reaching(bits, threshold):
    """Count the magnitudes that are at least `threshold`."""
    count = np.uint32(0)
    for i in range(bits.size):
        count = np.uint32(count + np.uint32((bits[i] & ABSOLUTE) >= threshold))
    return np.int64(count)


@inlined
def add(x, residual, y, start, stop):
    """Compute y = x + residual, or y = x if `residual` is empty. Return the bits of the largest magnitude."""
    summed = residual.size > 0
    if stop - start == RUN:
        return add_64(x, residual, y, start) if summed else copy_64(x, y, start)
    top = np.int32(0)
    whole = start + (stop - start) // RUN * RUN
    for first in range(start, whole, RUN):
        top = max(top, add_64(x, residual, y, first) if summed else copy_64(x, y, first))
    if whole < stop:
        for i in range(whole, stop):
            y[i] = x[i] + residual[i] if summed else x[i]
        top = max(top, largest(y[whole:stop].view(np.int32)))
    return top


@compiled
def prefetch_range(x, residual, y, start, stop):
    """Prefetch a range of all three arrays, so that loading overlaps with computation."""
    for i in range(start, stop, LINE):
        prefetch(x, i)
        prefetch(residual, i)
        prefetch(y, i)


@inlined
def nearest_integer(value):
    """Round to nearest even by adding and subtracting 1.5 * 2**23. Requires |value| < 2**22."""
    return (value + ROUND) - ROUND


@inlined
def bf16_scale(max_bits, largest):
    """Return the bf16 scale that maps a block's maximum (as fp32 bits) to the format's maximum `largest`."""
    raw = np.uint32(bits_of(float_of(max_bits) / largest))
    up = raw + (np.uint32(0xFFFF) if max_bits < HUGE else np.uint32(0))
    if up < SMALLEST_NORMAL or max_bits >= INFINITE:
        return np.float32(0)
    return float_of(np.int32(up & np.uint32(0xFFFF0000)))


@inlined
def inverse_of(scale):
    """Return 1 / scale, or 0 if the scale is 0."""
    return np.float32(1) / scale if scale > 0 else np.float32(0)


@inlined
def write_bf16(scale, message, offset):
    """Write a scale that is exactly representable in bf16 as two bytes."""
    bits = np.uint32(bits_of(scale))
    message[offset] = np.uint8(bits >> np.uint32(16))
    message[offset + 1] = np.uint8(bits >> np.uint32(24))


@inlined
def read_bf16(message, offset):
    """Read a bf16 scale as fp32."""
    low, high = np.uint32(message[offset]), np.uint32(message[offset + 1])
    return float_of(np.int32((low << np.uint32(16)) | (high << np.uint32(24))))
