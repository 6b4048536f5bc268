"""`fp32` and `bf16`: each value on its own, little-endian."""

from __future__ import annotations

import torch
from torch import Tensor

from trainingkit.kernels.reference.formats.base import FORMATS
from trainingkit.kernels.reference.littleendian import from_bytes, to_bytes
from trainingkit.kernels.rowplan import RowPlan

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
