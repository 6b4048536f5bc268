"""Linear b-bit quantization to the integers -L .. L times a block scale, where L = 2**(b-1) - 1. int2 is ternary.

Rounding is to nearest, or stochastic and then unbiased (QSGD, Alistarh et al., NeurIPS 2017).
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from trainingkit.bench.frontier.coders.form import SCALE_BITS, Key, as_bf16, by_rows, inverse, row_bits

SCALE_UP = 1 + 2**-8
"""Enlarges a scale by half a bf16 step, so that rounding never makes it smaller than the exact scale."""


@dataclass(frozen=True)
class Integers:
    """Quantizes linearly, mapping each block's largest magnitude to the outermost level.

    Attributes:
        width: Bits per value, from 2 to 8.
        block: The number of values per bf16 scale.
        stochastic: Whether to use unbiased stochastic rounding.
    """

    width: int
    block: int = 64
    stochastic: bool = False

    def bits(self, n: int) -> float:
        """Return `width` bits per value plus 16 per block."""
        return row_bits(n, self.block, lambda length: SCALE_BITS + float(self.width) * length)

    def decoded(self, y: Tensor, key: Key) -> Tensor:
        """Return the quantized values."""
        generator = key.own("rounding") if self.stochastic else None
        return by_rows(y, self.block, lambda rows: self._round(rows, generator))

    def _round(self, rows: Tensor, generator: torch.Generator | None) -> Tensor:
        levels = 2 ** (self.width - 1) - 1
        scale = as_bf16(rows.abs().amax(-1, keepdim=True) / levels * SCALE_UP)
        level = rows * inverse(scale)
        if generator is None:
            level = level.round_()
        else:
            level = level.add_(torch.rand(level.shape, generator=generator)).floor_()
        return level.clamp_(-levels, levels).mul_(scale)
