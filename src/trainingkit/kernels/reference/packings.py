"""Reference index packings, which encode sorted indices as bytes, least significant bit first."""

from __future__ import annotations

from typing import Protocol

import torch
from torch import Tensor

from trainingkit.core.registry import Registry
from trainingkit.kernels.interface import RowPlan
from trainingkit.kernels.reference.bits import from_bitmap, from_bits, to_bitmap, to_bits


class Packing(Protocol):
    """Converts sorted indices to bytes and back."""

    @staticmethod
    def pack(indices: Tensor, plan: RowPlan) -> Tensor:
        """Pack [rows, count] int64 indices into [rows, index_bytes] uint8."""
        ...

    @staticmethod
    def unpack(code: Tensor, count: int, plan: RowPlan) -> Tensor:
        """Unpack [rows, count] int64 indices. A corrupt row gives unsorted or out-of-range indices."""
        ...


PACKINGS: Registry[type[Packing]] = Registry("reference packing", "trainingkit.kernels.reference.packings")


@PACKINGS.register("bits")
class Bits:
    """Stores every index in the same number of bits."""

    @staticmethod
    def pack(indices: Tensor, plan: RowPlan) -> Tensor:
        """See `Packing.pack`."""
        return to_bits(indices, plan.index_bits)

    @staticmethod
    def unpack(code: Tensor, count: int, plan: RowPlan) -> Tensor:
        """See `Packing.unpack`."""
        return from_bits(code, count, plan.index_bits)


@PACKINGS.register("bitmap")
class Bitmap:
    """Sets bit i where value i of the chunk is sent."""

    @staticmethod
    def pack(indices: Tensor, plan: RowPlan) -> Tensor:
        """See `Packing.pack`."""
        return to_bitmap(indices, plan.index_bytes)

    @staticmethod
    def unpack(code: Tensor, count: int, plan: RowPlan) -> Tensor:
        """See `Packing.unpack`."""
        return from_bitmap(code, count)


@PACKINGS.register("elias_fano")
class EliasFano:
    """Stores the low `plan.index_bits` bits of each index as a number, and then the high bits in unary.

    With l low bits, the row's zero-based index j sets bit `(index >> l) + j` of the second part. That part thus has a 1
    for each index and a 0 for each increment of the high bits. `trainingkit.codec.packings` has references and sizes.
    """

    @staticmethod
    def pack(indices: Tensor, plan: RowPlan) -> Tensor:
        """See `Packing.pack`."""
        low = to_bits(indices & (1 << plan.index_bits) - 1, plan.index_bits)
        high = (indices >> plan.index_bits) + torch.arange(indices.shape[1], device=indices.device)
        return torch.cat([low, to_bitmap(high, plan.index_bytes - low.shape[1])], dim=1)

    @staticmethod
    def unpack(code: Tensor, count: int, plan: RowPlan) -> Tensor:
        """See `Packing.unpack`."""
        low_bytes = (count * plan.index_bits + 7) // 8
        low = from_bits(code[:, :low_bytes], count, plan.index_bits)
        high = from_bitmap(code[:, low_bytes:], count)
        return torch.where(high < 0, high, ((high - torch.arange(count, device=code.device)) << plan.index_bits) | low)
