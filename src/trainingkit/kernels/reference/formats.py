"""Reference number formats, which encode the selected values as bytes.

`fp32` and `bf16` store each value on its own. The other formats split a row into blocks, each with its own scale. The
last may be shorter. The blocks are stored consecutively, each as its scale followed by its codes. Bytes are
little-endian, and codes are packed least significant bit first. Each class states its arithmetic and its error.
"""

from __future__ import annotations

from typing import Protocol

import torch
from torch import Tensor

from trainingkit.core.registry import Registry
from trainingkit.kernels.interface import RowPlan
from trainingkit.kernels.reference.bits import from_bits, from_bytes, to_bits, to_bytes

LARGEST_BF16 = torch.finfo(torch.bfloat16).max

HUGE = 2.0**127
SMALLEST_NORMAL_BITS = 0x00800000

FIXED_POINT_BITS = 12
"""`ternary` converts magnitudes to fixed point so that a block's largest is at least 2 to this power."""
MIN_EXPONENT = -64
SCALE_SHIFT = 21
"""Number of fp32 mantissa bits that a `ternary` scale discards."""
SCALE_OFFSET = 316
"""Scale byte 1 is the float whose upper bits are `1 + SCALE_OFFSET`."""


class Format(Protocol):
    """Converts values to bytes and back. NaN and Inf are encoded as zero."""

    @staticmethod
    def encode(values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """Encode [rows, keep] fp32 values, and return [rows, value_bytes] uint8 together with the decoded values.

        For finite inputs, `values - decoded` must be exact in fp32, unless the quantizer is marked as inexact.
        """
        ...

    @staticmethod
    def decode(code: Tensor, plan: RowPlan) -> Tensor:
        """Decode [rows, value_bytes] uint8 into [rows, keep] fp32."""
        ...


FORMATS: Registry[type[Format]] = Registry("reference number format", "trainingkit.kernels.reference.formats")


@FORMATS.register("fp32")
class Fp32:
    """Stores each value unchanged in four bytes."""

    @staticmethod
    def encode(values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """See `Format.encode`. The error is zero."""
        sent = torch.where(values.isfinite(), values, 0.0)
        return to_bytes(sent.view(torch.int32), 4), sent

    @staticmethod
    def decode(code: Tensor, plan: RowPlan) -> Tensor:
        """See `Format.decode`."""
        return from_bytes(code, 4).to(torch.int32).view(torch.float32)


@FORMATS.register("bf16")
class Bf16:
    """Stores each value as bf16, rounded to nearest even and clamped to the finite range.

    Rounding changes a value by at most half a unit in its eighth significant bit. The rounded value is therefore zero
    or within a factor of two of the original, so their difference is exact (Sterbenz' lemma).
    """

    @staticmethod
    def encode(values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """See `Format.encode`."""
        rounded = values.to(torch.bfloat16).float().clamp(-LARGEST_BF16, LARGEST_BF16)
        sent = torch.where(values.isfinite(), rounded, 0.0)
        return to_bytes(sent.view(torch.int32) >> 16, 2), sent

    @staticmethod
    def decode(code: Tensor, plan: RowPlan) -> Tensor:
        """See `Format.decode`."""
        return (from_bytes(code, 2) << 16).to(torch.int32).view(torch.float32)


def inverse_of(scale: Tensor) -> Tensor:
    """Return 1 / scale, or 0 if the scale is 0."""
    return torch.where(scale > 0, 1 / scale, 0.0)


def bf16_scale(block_max: Tensor, largest: float) -> Tensor:
    """Return the bf16 scale that maps a block's maximum magnitude `block_max` to the format's maximum `largest`.

    The scale is rounded up, unless decoded values could then overflow fp32. A subnormal scale becomes 0.
    """
    # CUDA divides by a Python scalar by multiplying with its reciprocal, which rounds differently.
    raw = (block_max / block_max.new_full((), largest)).view(torch.int32)
    scale_bits = torch.where(block_max < HUGE, raw + 0xFFFF, raw) & ~0xFFFF
    return torch.where(scale_bits >= SMALLEST_NORMAL_BITS, scale_bits, 0).to(torch.int32).view(torch.float32)


def bf16_to_bytes(scale: Tensor) -> Tensor:
    """Encode [rows, blocks, 1] fp32 scales as [rows, blocks, 2] uint8."""
    return to_bytes((scale.view(torch.int32) >> 16).flatten(1), 2).unflatten(1, (-1, 2))


def bf16_from_bytes(code: Tensor) -> Tensor:
    """Decode [rows, blocks, 2] uint8 into [rows, blocks, 1] fp32 scales."""
    return (from_bytes(code.flatten(1), 2) << 16).to(torch.int32).view(torch.float32).unsqueeze(-1)


class _Blocked:
    """Base class of the formats in which each block of values shares a scale."""

    @classmethod
    def encode_blocks(cls, values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """Encode [rows, blocks, n] finite fp32, and return [rows, blocks, bytes] uint8 and the decoded values."""
        raise NotImplementedError

    @classmethod
    def decode_blocks(cls, code: Tensor, count: int, plan: RowPlan) -> Tensor:
        """Decode [rows, blocks, bytes] uint8 into [rows, blocks, count] fp32."""
        raise NotImplementedError

    @classmethod
    def encode(cls, values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """See `Format.encode`. A block that contains NaN or Inf is encoded as zeros."""
        whole = values.shape[1] // plan.block
        full, tail = values[:, : whole * plan.block], values[:, whole * plan.block :]
        parts = [full.unflatten(1, (whole, plan.block))] if whole else []
        parts += [tail.unsqueeze(1)] if tail.shape[1] else []
        finite = [torch.where(part.isfinite().all(-1, keepdim=True), part, 0.0) for part in parts]
        coded = [cls.encode_blocks(part, plan) for part in finite]
        code, decoded = (torch.cat([part.flatten(1) for part in parts], dim=1) for parts in zip(*coded, strict=True))
        return code, decoded

    @classmethod
    def decode(cls, code: Tensor, plan: RowPlan) -> Tensor:
        """See `Format.decode`."""
        whole, tail = divmod(plan.keep, plan.block)
        cut = whole * plan.block_bytes
        parts = [cls.decode_blocks(code[:, :cut].unflatten(1, (whole, plan.block_bytes)), plan.block, plan)]
        if tail:
            parts.append(cls.decode_blocks(code[:, cut:].unsqueeze(1), tail, plan))
        return torch.cat([part.flatten(1) for part in parts], dim=1)


@FORMATS.register("linear")
class Linear(_Blocked):
    """Blocks of signed levels times one bf16 scale, with an error that fp32 holds exactly.

    For a block with largest magnitude m, and L = 2**(bits - 1) - 1 levels to each side (2 <= bits <= 8):

        scale = bf16(m / L), rounded up      (down where m >= 2**127, so that L * scale stays finite)
        scale = 0, level = 0                 where the scale would not be a normal number, or m is not finite
        level = round_half_even(y * fl(1 / scale)), within -L .. L
        code  = level + L + 1, in `bits` bits

    Because the scale is rounded up, values are clipped only in blocks with m >= 2**127. The cost per value is `bits`
    bits plus 2 / block bytes.

    Why y - level * scale is exact, and with it (y - level * scale) + level * scale == y:

    - level * scale has at most 7 + 8 significant bits and is not below the scale, which is normal: the product is
      exact.
    - level 0: the error is y.
    - level q >= 1 (by symmetry): fl(y * fl(1 / scale)) > 1/2. If y were below scale / 2, y * fl(1 / scale) would be
      below 1/2 + 2**-25, which rounds to at most 1/2, which rounds to level 0. So y >= scale / 2; and in general y is
      within a half level (and a relative 2**-23) of q * scale, hence q * scale / 2 <= y <= 2 * q * scale: Sterbenz'
      lemma says that the difference of two such numbers is exact, gradual underflow included. A clamped level only
      brings q * scale nearer to y / 2, never below it: L * scale >= m / (1 + 2**-7).

    The sum of the product and the exact difference is y, which is representable, so it is not rounded either. The sign
    of a zero is not kept.
    """

    @classmethod
    def encode_blocks(cls, values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """See `_Blocked.encode_blocks`."""
        levels = 2 ** (plan.bits - 1) - 1
        scale = bf16_scale(values.abs().amax(-1, keepdim=True), levels)
        level = (torch.round(values * inverse_of(scale)) + 0.0).clamp(-levels, levels)
        code = to_bits(level.long() + levels + 1, plan.bits)
        return torch.cat([bf16_to_bytes(scale), code], dim=-1), level * scale

    @classmethod
    def decode_blocks(cls, code: Tensor, count: int, plan: RowPlan) -> Tensor:
        """See `_Blocked.decode_blocks`."""
        level = from_bits(code[..., 2:], count, plan.bits) - 2 ** (plan.bits - 1)
        return level.float() * bf16_from_bytes(code[..., :2])


class _Fp8(_Blocked):
    """Blocks of eight-bit floating point numbers times one bf16 scale, with an exact error.

    The formats are those of the OCP 8-bit Floating Point Specification (2023), without its infinities and NaNs. For a
    block with largest magnitude m, and F the largest finite number of the format (448 or 57344):

        scale = bf16(m / F), rounded up      (down where m >= 2**127, so that F * scale stays finite)
        scale = 0, all codes 0               where the scale would not be a normal number, or m is not finite
        f     = y * fl(1 / scale), saturated to -F .. F, rounded to the format, ties to even
        code  = f's bits; 0 for a zero of either sign

    The cost per value is 8 bits plus 2 / block bytes.

    Why y - f * scale is exact, and with it (y - f * scale) + f * scale == y:

    - f * scale has at most 4 + 8 significant bits, and its last place is worth at least 2**-16 (the smallest e5m2
      value) times 2**-133 (the last place of the smallest normal bf16): the product is exact, gradual underflow
      included.
    - If f is 0, the error is y.
    - Otherwise f is a multiple of the smallest subnormal, or has 3 or 4 significant bits. In the first case, the proof
      for `Linear` holds with that number times the scale as the scale. In the second, rounding moved y / scale by at
      most a relative 2**-3 (and 2**-23), and saturation by 2**-7: y and f * scale are within a factor of two of each
      other, and Sterbenz' lemma applies.
    """

    dtype: torch.dtype

    @classmethod
    def encode_blocks(cls, values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """See `_Blocked.encode_blocks`."""
        largest = torch.finfo(cls.dtype).max
        scale = bf16_scale(values.abs().amax(-1, keepdim=True), largest)
        rounded = (values * inverse_of(scale)).clamp(-largest, largest).to(cls.dtype)
        number = rounded.float() + 0.0
        code = torch.where(number == 0, 0, rounded.view(torch.uint8)).to(torch.uint8)
        return torch.cat([bf16_to_bytes(scale), code], dim=-1), number * scale

    @classmethod
    def decode_blocks(cls, code: Tensor, count: int, plan: RowPlan) -> Tensor:
        """See `_Blocked.decode_blocks`."""
        number = code[..., 2:].contiguous().view(cls.dtype).float()
        return number * bf16_from_bytes(code[..., :2])


@FORMATS.register("fp8_e4m3")
class E4m3(_Fp8):
    """4 bits of exponent, 3 of fraction: 2**-9 to 448."""

    dtype = torch.float8_e4m3fn


@FORMATS.register("fp8_e5m2")
class E5m2(_Fp8):
    """5 bits of exponent, 2 of fraction: 2**-16 to 57344."""

    dtype = torch.float8_e5m2


@FORMATS.register("ternary")
class Ternary(_Blocked):
    """Blocks of levels -1, 0, 1 times one scale, by the threshold of Ternary Weight Networks.

    Following Li, Zhang and Liu (2016, arXiv:1605.04711), magnitudes above 3/4 of the mean magnitude are replaced by
    their own mean, and the rest by zero. The decoded block is then orthogonal to its error, up to the rounding of the
    scale. Rounding to the nearest level with the same scale would drop everything below half the scale. That sends too
    little in every round, and harms training several times as much. The part of a value that exceeds the scale stays in
    the residual and is sent in later rounds.

    The sums use integers, so their order does not matter. For a block of n values with largest magnitude m, where
    2**e <= m < 2**(e + 1):

        u_i   = floor(|y_i| * 2**(12 - e))                  0 .. 8191
        t     = floor(3 * sum(u) / (4 * n))
        level = the sign of y_i where u_i > t, else 0
        mean  = fl(fl(S) / fl(c)),  S, c: sum and number of the u_i above t
        scale = mean * 2**(e - 12), rounded to 1, 1.25, 1.5 or 1.75 times a power of two, halves up;
                at most 1.75 * 2**15
        scale = 0, level = 0        where that is not above 2**-48, e < -64, or m is not finite
        code  = level + 2, in 2 bits

    The scale takes one byte, with the exponent (starting at -48) in the upper six bits and the mantissa in the lower
    two. Byte 0 means zero. Finer scales did not train better. The cost per value is 2 bits plus 1 / block bytes.

    The error y - level * scale is exact if level is 0 or |y| is at least half the scale. The proof is as for `Linear`:
    the mean is at least 1, so the scale's lowest bit is worth at least 2**(e - 14), a multiple of y's last place. If a
    sent magnitude is below half the scale, or above 2**37 and thus beyond all scales, the error needs more bits than
    fp32 has. It is then rounded, with a relative error of at most 2**-24.
    """

    @classmethod
    def encode_blocks(cls, values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """See `_Blocked.encode_blocks`."""
        scale_byte, is_sent = _scale_and_mask(values.abs())
        level = torch.where(is_sent & (scale_byte > 0), values.sign(), 0.0)
        code = torch.cat([scale_byte.to(torch.uint8), to_bits(level.long() + 2, 2)], dim=-1)
        return code, level * _scale_from_byte(scale_byte)

    @classmethod
    def decode_blocks(cls, code: Tensor, count: int, plan: RowPlan) -> Tensor:
        """See `_Blocked.decode_blocks`."""
        return (from_bits(code[..., 1:], count, 2) - 2).float() * _scale_from_byte(code[..., :1])


def _scale_and_mask(magnitudes: Tensor) -> tuple[Tensor, Tensor]:
    """Return the scale bytes of [rows, blocks, n] magnitudes, and the mask of those above their block's threshold."""
    exponent = (magnitudes.amax(-1, keepdim=True).view(torch.int32).long() >> 23) - 127
    biased = 127 + FIXED_POINT_BITS - exponent.clamp(min=MIN_EXPONENT)
    to_steps = (biased << 23).to(torch.int32).view(torch.float32)
    steps = (magnitudes * to_steps).long()
    large = steps > 3 * steps.sum(-1, keepdim=True) // (4 * magnitudes.shape[-1])
    total, count = (steps * large).sum(-1, keepdim=True), large.sum(-1, keepdim=True)
    mean = (total.float() / count.clamp(min=1).float()).view(torch.int32).long()
    scale_bits = mean + ((exponent - FIXED_POINT_BITS) << 23)
    byte = ((scale_bits + (1 << SCALE_SHIFT - 1)) >> SCALE_SHIFT) - SCALE_OFFSET
    known = (total > 0) & (byte >= 1) & (exponent >= MIN_EXPONENT)
    return torch.where(known, byte.clamp(max=255), 0), large


def _scale_from_byte(scale_byte: Tensor) -> Tensor:
    """Convert scale bytes to fp32."""
    scale_bits = (scale_byte.long() + SCALE_OFFSET) << SCALE_SHIFT
    return torch.where(scale_byte > 0, scale_bits, 0).to(torch.int32).view(torch.float32)
