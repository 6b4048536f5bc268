"""Second-moment kernels in Triton: see `trainingkit.kernels.moments` for what they compute."""

from __future__ import annotations

import triton
import triton.language as tl
from torch import Tensor

from trainingkit.kernels.reference.bits import TILE
from trainingkit.kernels.triton.options import jit, launch

LANES = tl.constexpr(TILE)
HALVINGS = tl.constexpr(TILE.bit_length() - 1)


@jit
def follow_tile(means, squares, sums, count, share):
    """Update one tile of the second moment, and store the sum of its square roots."""
    at = tl.program_id(0).to(tl.int64) * LANES + tl.arange(0, LANES)
    mean = tl.load(means + at, mask=at < count, other=0.0)
    square = tl.load(squares + at, mask=at < count, other=0.0)
    tl.debug_barrier()  # The compiler may load a value in several threads, of which one overwrites it.
    following = (mean * mean - square) * share + square
    tl.store(means + at, following, mask=at < count)
    roots = tl.sqrt_rn(following)
    # The order of `tl.sum` is unspecified, so each call adds only two values.
    for _ in tl.static_range(HALVINGS):  # pyright: ignore[reportGeneralTypeIssues]
        roots = tl.sum(tl.reshape(roots, (2, roots.shape[0] // 2)), axis=0)  # pyright: ignore[reportArgumentType, reportGeneralTypeIssues]
    tl.store(sums + tl.program_id(0) + tl.arange(0, 1), roots)


@triton.jit(do_not_specialize=["count"])
def fold_sums(sums, count):
    """Sum `count` values into the first by repeated halving, in a single program."""
    while count > 1:
        half = count // 2
        start = half * 0
        while start < half:
            at = start + tl.arange(0, LANES)
            pairs = tl.load(sums + at, mask=at < half, other=0.0) + tl.load(sums + half + at, mask=at < half, other=0.0)
            odd_last = tl.load(sums + 2 * half + at, mask=2 * half + at < count, other=0.0)
            tl.store(sums + at, pairs + odd_last, mask=at < half)
            start += LANES
        tl.debug_barrier()
        count = half


@jit
def settle_tile(squares, units, residual, residual2, count, floor, HAS_OTHER: tl.constexpr):
    """Update one tile of the normalization scale and rescale the residuals. See `MomentKernel.settle`."""
    at = tl.program_id(0).to(tl.int64) * LANES + tl.arange(0, LANES)
    valid = at < count
    unit = tl.maximum(tl.sqrt_rn(tl.load(squares + at, mask=valid, other=1.0)), floor)
    change = tl.div_rn(tl.load(units + at, mask=valid, other=1.0), unit)
    tl.debug_barrier()  # As in `follow_tile`.
    tl.store(units + at, unit, mask=valid)
    tl.store(residual + at, tl.load(residual + at, mask=valid, other=0.0) * change, mask=valid)
    if HAS_OTHER:
        tl.store(residual2 + at, tl.load(residual2 + at, mask=valid, other=0.0) * change, mask=valid)


def follow(mean: Tensor, square: Tensor, share: float) -> Tensor:
    """Update the second moment and sum its square roots. See `MomentKernel.follow_async`."""
    tiles = -(-len(mean) // TILE)
    if not tiles:
        return mean.new_zeros(())
    sums = mean.new_empty(tiles)
    launch(follow_tile, (tiles,), TILE, mean, square, sums, len(mean), float(share), per_thread=8)
    if tiles > 1:
        launch(fold_sums, (1,), TILE, sums, tiles, per_thread=4)
    return sums[0]


def settle(square: Tensor, floor: float, unit: Tensor, residuals: tuple[Tensor, ...]) -> None:
    """Update the normalization scale and rescale the residuals. See `MomentKernel.settle`."""
    if tiles := -(-len(square) // TILE):
        arguments = (square, unit, residuals[0], residuals[-1], len(square), float(floor))
        launch(settle_tile, (tiles,), TILE, *arguments, per_thread=4, HAS_OTHER=len(residuals) > 1)
