"""Compare magnitudes as integers. The bits of |y| sort like |y|, with Inf and NaN last."""

from __future__ import annotations

import numpy as np

from trainingkit.kernels.compiled.intrinsics import add_64, copy_64, prefetch
from trainingkit.kernels.compiled.options import inlined, piece

ABSOLUTE = np.int32(0x7FFFFFFF)
INFINITE = np.int32(0x7F800000)
LINE = 16
RUN = 64
"""Loops of this fixed length become a few vector instructions."""


@inlined
def largest(bits):
    """Return the bits of the largest magnitude, or 0 for an empty array."""
    top = np.int32(0)
    for i in range(bits.size):
        magnitude = np.int32(bits[i] & ABSOLUTE)
        top = magnitude if magnitude > top else top
    return top


@piece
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


@piece
def ask_ahead(x, residual, y, start, stop):
    """Prefetch a range of all three arrays, so that loading overlaps with computation."""
    for i in range(start, stop, LINE):
        prefetch(x, i)
        prefetch(residual, i)
        prefetch(y, i)
