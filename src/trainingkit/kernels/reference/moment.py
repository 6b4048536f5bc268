"""Square roots and sums that give the same bits on every device."""

from __future__ import annotations

from torch import Tensor
from torch.nn import functional as F

TILE = 1024


def exact_sqrt(square: Tensor) -> Tensor:
    """Return the correctly rounded square roots of an fp32 tensor.

    With MKL, a fifth of the results of `torch.sqrt` in fp32 can be off by one bit. Going through fp64 is safe, because
    the root of an fp32 number is never close enough to a rounding boundary for the last fp64 bit to matter.
    """
    return square.double().sqrt_().float()


def sum_of_roots(square: Tensor) -> float:
    """Sum the square roots of a flat fp32 tensor, in the order that `MomentKernel.follow` specifies."""
    return float(sum_of_roots_async(square))


def sum_of_roots_async(square: Tensor) -> Tensor:
    """Return `sum_of_roots` as a zero-dimensional tensor, without synchronizing with the host."""
    roots = exact_sqrt(square)
    tiles = F.pad(roots, (0, -roots.numel() % TILE)).view(-1, TILE)
    while tiles.shape[1] > 1:
        half = tiles.shape[1] // 2
        tiles = tiles[:, :half] + tiles[:, half:]
    return _sum_by_halving(tiles.flatten())


def _sum_by_halving(values: Tensor) -> Tensor:
    while values.numel() > 1:
        half, odd = divmod(values.numel(), 2)
        folded = values[:half] + values[half : 2 * half]
        if odd:
            folded[:1].add_(values[-1:])
        values = folded
    return values.sum()
