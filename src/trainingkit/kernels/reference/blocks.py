"""Split rows into blocks that share a bf16 scale. The last block may be shorter."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from trainingkit.kernels.reference.littleendian import from_bytes, to_bytes
from trainingkit.kernels.rowplan import RowPlan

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
