"""Compiled passes over a second moment: see `trainingkit.kernels.moments` for what they compute."""

from __future__ import annotations

import math

import numpy as np

from trainingkit.kernels.numba.options import compiled, inlined

TILE = 1024
RUN = 64


@inlined
def follow_run(mean, square, ema_weight, roots):
    """Overwrite `mean` with the next second moment, and store its square roots."""
    for i in range(mean.size):
        following = (mean[i] * mean[i] - square[i]) * ema_weight + square[i]
        mean[i] = following
        roots[i] = math.sqrt(following)


@inlined
def fold_tile(roots):
    """Sum a tile in place by repeatedly adding its upper half to its lower half."""
    half = TILE // 2
    while half > 0:
        for i in range(half):
            roots[i] = roots[i] + roots[half + i]
        half //= 2
    return roots[0]


@compiled
def fold(sums, count):
    """Sum `count` values in place by halving. An odd last value is added to the first."""
    while count > 1:
        half = count // 2
        for i in range(half):
            sums[i] = sums[i] + sums[half + i]
        if count % 2:
            sums[0] = sums[0] + sums[count - 1]
        count = half
    return sums[0]


def follow(mean, square, ema_weight, roots, sums):
    """Update the second moment (`MomentKernel.follow`). `roots` (a tile) and `sums` (one per tile) are scratch."""
    whole = mean.size // TILE * TILE
    for start in range(0, whole, TILE):
        follow_run(mean[start : start + TILE], square[start : start + TILE], ema_weight, roots)
        sums[start // TILE] = fold_tile(roots)
    if whole < mean.size:
        roots[:] = 0
        follow_run(mean[whole:], square[whole:], ema_weight, roots)
        sums[whole // TILE] = fold_tile(roots)
    return fold(sums, sums.size)


@inlined
def settle_run(square, floor, unit, residual, residual2):
    """Update one slice of the normalization scale `unit`, and rescale the residuals to match."""
    for i in range(square.size):
        root = np.float32(math.sqrt(square[i]))
        following = root if root > floor else floor
        change = unit[i] / following
        unit[i] = following
        residual[i] = residual[i] * change
        if residual2.size:
            residual2[i] = residual2[i] * change


def settle(square, floor, unit, residual, residual2):
    """Update the normalization scale and rescale the residuals (`MomentKernel.settle`). `residual2` may be empty."""
    whole = square.size // RUN * RUN
    for start in range(0, whole, RUN):
        stop = start + RUN
        settle_run(square[start:stop], floor, unit[start:stop], residual[start:stop], residual2[start:stop])
    settle_run(square[whole:], floor, unit[whole:], residual[whole:], residual2[whole:])
