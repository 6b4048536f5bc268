"""The Hadamard rotation and row quantization in Triton; see `trainingkit.kernels.rotation`."""

from __future__ import annotations

import triton.language as tl
from torch import Tensor

from trainingkit.kernels.reference import rotation as reference
from trainingkit.kernels.triton.options import jit, launch

TILE = 1024
LANES, BLOCKS, PAIRS = tl.constexpr(TILE), tl.constexpr(TILE // reference.BLOCK), tl.constexpr(reference.BLOCK // 2)
STAGES, NORMALIZATION = tl.constexpr(reference.STAGES), tl.constexpr(reference.NORMALIZATION)
MIN_MAGNITUDE = tl.constexpr(reference.MIN_MAGNITUDE)


@jit
def rotated_tile(row, factors, at, columns):
    """Load, scale and rotate one tile of a row."""
    values = tl.load(row + at, mask=at < columns, other=0.0).to(tl.float32)
    values = values * tl.load(factors + at, mask=at < columns, other=0.0)
    for _ in tl.static_range(STAGES):  # pyright: ignore[reportGeneralTypeIssues]
        even, odd = tl.split(tl.reshape(values, (BLOCKS, PAIRS, 2)))
        values = tl.reshape(tl.permute(tl.join(even + odd, even - odd), (0, 2, 1)), (LANES,))
    return values * NORMALIZATION


@jit
def quantize_row(x, factors, codes, scales, stride, columns, step, rounder):
    """Quantize one row. It is rotated twice, for its scale and for its codes, so that any width fits in registers."""
    row = tl.program_id(0).to(tl.int64)
    largest = tl.full((LANES,), MIN_MAGNITUDE, tl.float32).to(tl.int32, bitcast=True)
    start = columns * 0
    while start < columns:
        values = rotated_tile(x + row * stride, factors, start + tl.arange(0, LANES), columns)
        largest = tl.maximum(largest, values.to(tl.int32, bitcast=True) & 0x7FFFFFFF)  # NaN is the largest integer.
        start += LANES
    scale = tl.max(largest, axis=0).to(tl.float32, bitcast=True) * step  # pyright: ignore[reportAttributeAccessIssue]
    tl.store(scales + row, scale)
    inverse = tl.div_rn(1.0, scale)
    start = columns * 0
    while start < columns:
        at = start + tl.arange(0, LANES)
        rounded = (rotated_tile(x + row * stride, factors, at, columns) * inverse + rounder).to(tl.int32, bitcast=True)
        tl.store(codes + row * columns + at, rounded.to(codes.dtype.element_ty), mask=at < columns)
        start += LANES


def quantize(x: Tensor, factors: Tensor, levels: int, codes: Tensor, scales: Tensor) -> None:
    """Fill the codes and scales of `rotate(x * factors)` in one launch."""
    rounder = reference.ROUNDER + (0 if codes.is_signed() else reference.UNSIGNED_ZERO)
    arguments = x, factors.contiguous(), codes, scales, x.stride(0), x.shape[1], 1 / levels, rounder
    launch(quantize_row, (len(x),), TILE, *arguments, per_thread=8)
