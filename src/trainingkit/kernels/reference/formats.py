"""Reference number formats, which encode the selected values as bytes.

`fp32` and `bf16` store each value on its own, little-endian. The other formats split a row into blocks that share a
scale, of which the last may be shorter. The blocks are stored consecutively, each as its scale followed by its codes.
Each class states its arithmetic, and proves that fp32 holds its quantization error.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

import torch
from torch import Tensor

from trainingkit.core.registry import Registry
from trainingkit.kernels.interface import RowPlan
from trainingkit.kernels.reference.bits import from_bits, from_bytes, to_bits, to_bytes

__all__ = ["FORMATS", "Format"]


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

LARGEST_BF16 = torch.finfo(torch.bfloat16).max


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


HUGE = 2.0**127
SMALLEST_NORMAL_BITS = 0x00800000


def encode_blocks(
    values: Tensor, plan: RowPlan, one: Callable[[Tensor], tuple[Tensor, Tensor]]
) -> tuple[Tensor, Tensor]:
    """Encode [rows, keep] fp32 block by block, and return the bytes and the decoded values.

    Args:
        one: Encodes blocks of equal length. It maps [rows, blocks, n] fp32 to [rows, blocks, bytes] uint8 and the
            decoded [rows, blocks, n] fp32 values.
    """
    coded = [one(part) for part in _split_blocks(values, plan.block)]
    code, decoded = (torch.cat([part.flatten(1) for part in parts], dim=1) for parts in zip(*coded, strict=True))
    return code, decoded


def decode_blocks(code: Tensor, plan: RowPlan, one: Callable[[Tensor, int], Tensor]) -> Tensor:
    """Decode [rows, value_bytes] uint8 block by block into [rows, keep] fp32.

    Args:
        one: Decodes blocks of equal length. It maps [rows, blocks, bytes] uint8 and n to [rows, blocks, n] fp32.
    """
    whole, tail = divmod(plan.keep, plan.block)
    cut = whole * plan.block_bytes
    parts = [one(code[:, :cut].unflatten(1, (whole, plan.block_bytes)), plan.block)]
    if tail:
        parts.append(one(code[:, cut:].unsqueeze(1), tail))
    return torch.cat([part.flatten(1) for part in parts], dim=1)


def finite_blocks(values: Tensor) -> Tensor:
    """Zero every block that contains NaN or Inf."""
    return torch.where(values.isfinite().all(-1, keepdim=True), values, 0.0)


def inverse_of(scale: Tensor) -> Tensor:
    """Return 1 / scale, or 0 if the scale is 0."""
    return torch.where(scale > 0, 1 / scale, 0.0)


def bf16_scale(top: Tensor, largest: float) -> Tensor:
    """Return the bf16 scale that maps a block's maximum magnitude `top` to the format's maximum `largest`.

    The scale is rounded up, unless decoded values could then overflow fp32. A subnormal scale becomes 0.
    """
    # CUDA divides by a Python scalar by multiplying with its reciprocal, which rounds differently.
    raw = (top / top.new_full((), largest)).view(torch.int32)
    scale_bits = torch.where(top < HUGE, raw + 0xFFFF, raw) & ~0xFFFF
    return torch.where(scale_bits >= SMALLEST_NORMAL_BITS, scale_bits, 0).to(torch.int32).view(torch.float32)


def bf16_to_bytes(scale: Tensor) -> Tensor:
    """Encode [rows, blocks, 1] fp32 scales as [rows, blocks, 2] uint8."""
    return to_bytes((scale.view(torch.int32) >> 16).flatten(1), 2).unflatten(1, (-1, 2))


def bf16_from_bytes(code: Tensor) -> Tensor:
    """Decode [rows, blocks, 2] uint8 into [rows, blocks, 1] fp32 scales."""
    return (from_bytes(code.flatten(1), 2) << 16).to(torch.int32).view(torch.float32).unsqueeze(-1)


def _split_blocks(values: Tensor, block: int) -> list[Tensor]:
    whole = values.shape[1] // block
    parts = [values[:, : whole * block].unflatten(1, (whole, block))] if whole else []
    tail = values[:, whole * block :]
    return [*parts, tail.unsqueeze(1)] if tail.shape[1] else parts


@FORMATS.register("linear")
class Linear:
    """Signed levels of `plan.bits` bits in blocks of `plan.block`."""

    @staticmethod
    def encode(values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """See `Format.encode`."""
        return encode_blocks(values, plan, partial(_encode_linear, bits=plan.bits))

    @staticmethod
    def decode(code: Tensor, plan: RowPlan) -> Tensor:
        """See `Format.decode`."""
        return decode_blocks(code, plan, partial(_decode_linear, bits=plan.bits))


def _encode_linear(values: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    levels = 2 ** (bits - 1) - 1
    values = finite_blocks(values)
    scale = bf16_scale(values.abs().amax(-1, keepdim=True), levels)
    level = (torch.round(values * inverse_of(scale)) + 0.0).clamp(-levels, levels)
    code = to_bits(level.long() + levels + 1, bits)
    return torch.cat([bf16_to_bytes(scale), code], dim=-1), level * scale


def _decode_linear(code: Tensor, count: int, bits: int) -> Tensor:
    level = from_bits(code[..., 2:], count, bits) - 2 ** (bits - 1)
    return level.float() * bf16_from_bytes(code[..., :2])


class _Fp8:
    dtype: torch.dtype

    @classmethod
    def encode(cls, values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """See `Format.encode`."""
        return encode_blocks(values, plan, partial(_encode_fp8, dtype=cls.dtype))

    @classmethod
    def decode(cls, code: Tensor, plan: RowPlan) -> Tensor:
        """See `Format.decode`."""
        return decode_blocks(code, plan, partial(_decode_fp8, dtype=cls.dtype))


@FORMATS.register("fp8_e4m3")
class E4m3(_Fp8):
    """4 bits of exponent, 3 of fraction: 2**-9 to 448."""

    dtype = torch.float8_e4m3fn


@FORMATS.register("fp8_e5m2")
class E5m2(_Fp8):
    """5 bits of exponent, 2 of fraction: 2**-16 to 57344."""

    dtype = torch.float8_e5m2


def _encode_fp8(values: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    largest = torch.finfo(dtype).max
    values = finite_blocks(values)
    scale = bf16_scale(values.abs().amax(-1, keepdim=True), largest)
    rounded = (values * inverse_of(scale)).clamp(-largest, largest).to(dtype)
    number = rounded.float() + 0.0
    code = torch.where(number == 0, 0, rounded.view(torch.uint8)).to(torch.uint8)
    return torch.cat([bf16_to_bytes(scale), code], dim=-1), number * scale


def _decode_fp8(code: Tensor, count: int, dtype: torch.dtype) -> Tensor:
    number = code[..., 2:].contiguous().view(dtype).float()
    return number * bf16_from_bytes(code[..., :2])


FIXED_POINT_BITS = 12
"""Magnitudes are converted to fixed point so that a block's largest is at least `2**STEPS`."""
LEAST_EXPONENT = -64
SCALE_SHIFT = 21
"""Number of fp32 mantissa bits that a scale discards."""
SCALE_OFFSET = 316
"""Scale byte 1 is the float whose upper bits are `1 + OFFSET`."""


@FORMATS.register("ternary")
class Ternary:
    """Levels -1, 0, 1 in blocks of `plan.block`."""

    @staticmethod
    def encode(values: Tensor, plan: RowPlan) -> tuple[Tensor, Tensor]:
        """See `Format.encode`."""
        return encode_blocks(values, plan, _encode_ternary)

    @staticmethod
    def decode(code: Tensor, plan: RowPlan) -> Tensor:
        """See `Format.decode`."""
        return decode_blocks(code, plan, _decode_ternary)


def _encode_ternary(values: Tensor) -> tuple[Tensor, Tensor]:
    values = finite_blocks(values)
    scale_byte, is_sent = _scale_and_mask(values.abs())
    level = torch.where(is_sent & (scale_byte > 0), values.sign(), 0.0)
    return torch.cat([scale_byte.to(torch.uint8), to_bits(level.long() + 2, 2)], dim=-1), level * _scale_from_byte(
        scale_byte
    )


def _scale_and_mask(magnitudes: Tensor) -> tuple[Tensor, Tensor]:
    """Return the scale bytes of [rows, blocks, n] magnitudes, and the mask of those above their block's threshold."""
    exponent = (magnitudes.amax(-1, keepdim=True).view(torch.int32).long() >> 23) - 127
    to_steps = _power_of_two(127 + FIXED_POINT_BITS - exponent.clamp(min=LEAST_EXPONENT))
    steps = (magnitudes * to_steps).long()
    large = steps > 3 * steps.sum(-1, keepdim=True) // (4 * magnitudes.shape[-1])
    total, count = (steps * large).sum(-1, keepdim=True), large.sum(-1, keepdim=True)
    mean = (total.float() / count.clamp(min=1).float()).view(torch.int32).long()
    scale_bits = mean + ((exponent - FIXED_POINT_BITS) << 23)
    byte = ((scale_bits + (1 << SCALE_SHIFT - 1)) >> SCALE_SHIFT) - SCALE_OFFSET
    known = (total > 0) & (byte >= 1) & (exponent >= LEAST_EXPONENT)
    return torch.where(known, byte.clamp(max=255), 0), large


def _scale_from_byte(scale_byte: Tensor) -> Tensor:
    """Convert scale bytes to fp32."""
    scale_bits = (scale_byte.long() + SCALE_OFFSET) << SCALE_SHIFT
    return torch.where(scale_byte > 0, scale_bits, 0).to(torch.int32).view(torch.float32)


def _power_of_two(biased: Tensor) -> Tensor:
    return (biased << 23).to(torch.int32).view(torch.float32)


def _decode_ternary(code: Tensor, count: int) -> Tensor:
    return (from_bits(code[..., 1:], count, 2) - 2).float() * _scale_from_byte(code[..., :1])
