"""`elias_fano`: the low bits of each index as a number, then the high bits in unary.

With l low bits, the row's zero-based index j sets bit `(index >> l) + j` of the second part. That part thus has a 1 for
each index and a 0 for each increment of the high bits. See `trainingkit.codec.packings.elias_fano` for references and
the size.
"""

from __future__ import annotations

import torch
from torch import Tensor

from trainingkit.kernels.reference.littleendian import from_bits, to_bits
from trainingkit.kernels.reference.ones import from_ones, to_ones
from trainingkit.kernels.reference.packings.base import PACKINGS
from trainingkit.kernels.rowplan import RowPlan


@PACKINGS.register("elias_fano")
class EliasFano:
    """Stores the low `plan.index_bits` bits of each index directly, and the high bits in unary."""

    @staticmethod
    def pack(indices: Tensor, plan: RowPlan) -> Tensor:
        """See `Packing.pack`."""
        low = to_bits(indices & (1 << plan.index_bits) - 1, plan.index_bits)
        high = (indices >> plan.index_bits) + torch.arange(indices.shape[1], device=indices.device)
        return torch.cat([low, to_ones(high, plan.index_bytes - low.shape[1])], dim=1)

    @staticmethod
    def unpack(code: Tensor, count: int, plan: RowPlan) -> Tensor:
        """See `Packing.unpack`."""
        low_bytes = (count * plan.index_bits + 7) // 8
        low = from_bits(code[:, :low_bytes], count, plan.index_bits)
        high = from_ones(code[:, low_bytes:], count)
        return torch.where(high < 0, high, ((high - torch.arange(count, device=code.device)) << plan.index_bits) | low)
