"""Second-moment kernels in Triton: see `trainingkit.kernels.moments` for what they compute.

The grid is [tiles of the longest span, spans], and `bounds` holds each span's start and end. A program beyond the end
of its span is masked entirely.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import triton.language as tl
from torch import Tensor

from trainingkit.device import to_device
from trainingkit.kernels.reference.bits import TILE
from trainingkit.kernels.triton.options import jit, jit_for_any, launch

LANES = tl.constexpr(TILE)
HALVINGS = tl.constexpr(TILE.bit_length() - 1)


@jit
def _locate_tile(bounds):
    """Return the offsets of this program's tile, and which of them are within its span."""
    span = bounds + 2 * tl.program_id(1)
    at = tl.load(span) + tl.program_id(0).to(tl.int64) * LANES + tl.arange(0, LANES)
    return at, at < tl.load(span + 1)


@jit_for_any("means", "squares")
def follow_tile(means, squares, sums, bounds, shares):
    """Update one tile of the second moment, and store the sum of its square roots."""
    at, valid = _locate_tile(bounds)
    share = tl.load(shares + tl.program_id(1))
    mean = tl.load(means + at, mask=valid, other=0.0)
    square = tl.load(squares + at, mask=valid, other=0.0)
    tl.debug_barrier()  # The compiler may load a value in several threads, of which one overwrites it.
    following = (mean * mean - square) * share + square
    tl.store(means + at, following, mask=valid)
    roots = tl.sqrt_rn(following)
    # The order of `tl.sum` is unspecified, so each call adds only two values.
    for _ in tl.static_range(HALVINGS):  # pyright: ignore[reportGeneralTypeIssues]
        roots = tl.sum(tl.reshape(roots, (2, roots.shape[0] // 2)), axis=0)  # pyright: ignore[reportArgumentType, reportGeneralTypeIssues]
    tl.store(sums + tl.program_id(1) * tl.num_programs(0) + tl.program_id(0) + tl.arange(0, 1), roots)


@jit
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


@jit_for_any("tiles")
def fold_span(sums, bounds, tiles):
    """Run `fold_sums` on one span's row of the [spans, tiles] sums."""
    span = bounds + 2 * tl.program_id(0)
    count = (tl.load(span + 1) - tl.load(span) + LANES - 1) // LANES
    fold_sums(sums + tl.program_id(0) * tiles, count.to(tl.int32))


@jit_for_any("squares", "units", "residual", "residual2")
def settle_tile(squares, units, residual, residual2, bounds, floors, HAS_OTHER: tl.constexpr):
    """Update one tile of the normalization scale and rescale the residuals. See `MomentKernel.settle`."""
    at, valid = _locate_tile(bounds)
    floor = tl.load(floors + tl.program_id(1))
    unit = tl.maximum(tl.sqrt_rn(tl.load(squares + at, mask=valid, other=1.0)), floor)
    change = tl.div_rn(tl.load(units + at, mask=valid, other=1.0), unit)
    tl.debug_barrier()  # As in `follow_tile`.
    tl.store(units + at, unit, mask=valid)
    tl.store(residual + at, tl.load(residual + at, mask=valid, other=0.0) * change, mask=valid)
    if HAS_OTHER:
        tl.store(residual2 + at, tl.load(residual2 + at, mask=valid, other=0.0) * change, mask=valid)


def follow(mean: Tensor, square: Tensor, spans: Sequence[slice], shares: Sequence[float]) -> Tensor:
    """Update the second moment and sum its square roots. See `MomentKernel.follow_spans`."""
    tiles = _count_tiles(spans)
    if not tiles:
        return mean.new_zeros(len(spans))
    sums = mean.new_empty(len(spans), tiles)
    bounds, span_shares = _upload(spans, shares, mean.device)
    launch(follow_tile, (tiles, len(spans)), TILE, mean, square, sums, bounds, span_shares, per_thread=8)
    if tiles > 1:
        launch(fold_span, (len(spans),), TILE, sums, bounds, tiles, per_thread=4)
    return sums[:, 0]


def settle(
    square: Tensor, unit: Tensor, residuals: tuple[Tensor, ...], spans: Sequence[slice], floors: Sequence[float]
) -> None:
    """Update the normalization scale and rescale the residuals. See `MomentKernel.settle_spans`."""
    if tiles := _count_tiles(spans):
        arguments = (square, unit, residuals[0], residuals[-1], *_upload(spans, floors, square.device))
        launch(settle_tile, (tiles, len(spans)), TILE, *arguments, per_thread=4, HAS_OTHER=len(residuals) > 1)


def _count_tiles(spans: Sequence[slice]) -> int:
    return -(-max((span.stop - span.start for span in spans), default=0) // TILE)


def _upload(spans: Sequence[slice], values: Sequence[float], device: torch.device) -> tuple[Tensor, Tensor]:
    """Copy the bounds and one fp32 value of each span to the device, without blocking."""
    bounds = torch.tensor([(span.start, span.stop) for span in spans], dtype=torch.int64, device="cpu")
    return to_device(bounds, device), to_device(torch.tensor(values, dtype=torch.float32, device="cpu"), device)
