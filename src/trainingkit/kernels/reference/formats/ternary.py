"""`ternary`: blocks of levels -1, 0, 1 times one scale, by the threshold of Ternary Weight Networks.

Following Li, Zhang and Liu (2016, arXiv:1605.04711), magnitudes above 3/4 of the mean magnitude are replaced by their
own mean, and the rest by zero. The decoded block is then orthogonal to its error, up to the rounding of the scale.
Rounding to the nearest level with the same scale would drop everything below half the scale. That sends too little in
every round, and harms training several times as much.
The sums use integers, so their order does not matter. For a block of n values with largest magnitude m, where 2**e <= m
< 2**(e + 1):

    u_i   = floor(|y_i| * 2**(12 - e))                  0 .. 8191
    t     = floor(3 * sum(u) / (4 * n))
    level = the sign of y_i where u_i > t, else 0
    mean  = fl(fl(S) / fl(c)),  S, c: sum and number of the u_i above t
    scale = mean * 2**(e - 12), rounded to 1, 1.25, 1.5 or 1.75 times a power of two, halves up; at most 1.75 * 2**15
    scale = 0, level = 0        where that is not above 2**-48, e < -64, or m is not finite
    code  = level + 2, in 2 bits

The scale takes one byte, with the exponent (starting at -48) in the upper six bits and the mantissa in the lower two.
Byte 0 means zero. Finer scales did not train better. A row's blocks are stored consecutively, each as its scale
followed by its codes (least significant bit first). The cost per value is 2 bits plus 1 / block bytes.

The error y - level * scale is exact if level is 0 or |y| is at least half the scale. The proof is as for `linear`: the
mean is at least 1, so the scale's lowest bit is worth at least 2**(e - 14), a multiple of y's last place. If a sent
magnitude is below half the scale, or above 2**37 and thus beyond all scales, the error needs more bits than fp32 has.
It is then rounded, with a relative error of at most 2**-24.
The part of a value that exceeds the scale stays in the residual and is sent in later rounds.
"""

from __future__ import annotations

import torch
from torch import Tensor

from trainingkit.kernels.reference.blocks import decode_blocks, encode_blocks, finite_blocks
from trainingkit.kernels.reference.formats.base import FORMATS
from trainingkit.kernels.reference.littleendian import from_bits, to_bits
from trainingkit.kernels.rowplan import RowPlan

STEPS = 12
"""Magnitudes are converted to fixed point so that a block's largest is at least `2**STEPS`."""
LEAST_EXPONENT = -64
FRACTION = 21
"""Number of fp32 mantissa bits that a scale discards."""
OFFSET = 316
"""Scale byte 1 is the float whose upper bits are `1 + OFFSET`."""


@FORMATS.register("ternary")
class Ternary:
    """Levels -1, 0, 1 in blocks of `plan.block`."""

    @staticmethod
    def encode(values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """See `Format.encode`."""
        return encode_blocks(values, plan, _encode)

    @staticmethod
    def decode(code: Tensor, plan: RowPlan) -> Tensor:
        """See `Format.decode`."""
        return decode_blocks(code, plan, _decode)


def _encode(values: Tensor) -> tuple[Tensor, Tensor]:
    values = finite_blocks(values)
    scale_byte, is_sent = _scale_and_mask(values.abs())
    level = torch.where(is_sent & (scale_byte > 0), values.sign(), 0.0)
    return torch.cat([scale_byte.to(torch.uint8), to_bits(level.long() + 2, 2)], dim=-1), level * _scale(scale_byte)


def _scale_and_mask(magnitudes: Tensor) -> tuple[Tensor, Tensor]:
    """Return the scale bytes of [rows, blocks, n] magnitudes, and the mask of those above their block's threshold."""
    exponent = (magnitudes.amax(-1, keepdim=True).view(torch.int32).long() >> 23) - 127
    to_steps = _power_of_two(127 + STEPS - exponent.clamp(min=LEAST_EXPONENT))
    steps = (magnitudes * to_steps).long()
    large = steps > 3 * steps.sum(-1, keepdim=True) // (4 * magnitudes.shape[-1])
    total, count = (steps * large).sum(-1, keepdim=True), large.sum(-1, keepdim=True)
    mean = (total.float() / count.clamp(min=1).float()).view(torch.int32).long()
    scale_bits = mean + ((exponent - STEPS) << 23)
    byte = ((scale_bits + (1 << FRACTION - 1)) >> FRACTION) - OFFSET
    known = (total > 0) & (byte >= 1) & (exponent >= LEAST_EXPONENT)
    return torch.where(known, byte.clamp(max=255), 0), large


def _scale(scale_byte: Tensor) -> Tensor:
    """Convert scale bytes to fp32."""
    scale_bits = (scale_byte.long() + OFFSET) << FRACTION
    return torch.where(scale_byte > 0, scale_bits, 0).to(torch.int32).view(torch.float32)


def _power_of_two(biased: Tensor) -> Tensor:
    return (biased << 23).to(torch.int32).view(torch.float32)


def _decode(code: Tensor, count: int) -> Tensor:
    return (from_bits(code[..., 1:], count, 2) - 2).float() * _scale(code[..., :1])
