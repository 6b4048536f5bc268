"""The interface and registry of codec kernels. This module does not import torch.

A kernel takes a codec's settings as plain numbers, in a `RowPlan`. Its asynchronous methods report errors through a
flag that stays on the device, so that the host need not wait for them.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol

from trainingkit.core.registry import Registry

if TYPE_CHECKING:
    import torch
    from torch import Tensor


@dataclass(frozen=True)
class RowPlan:
    """The message layout for rows of `width` values: packed indices, if any, followed by the encoded values.

    Args:
        selection: The selection's name, for example "topk".
        width: Values per row.
        keep: Values sent per row.
        format: The number format's name, for example "linear".
        bits: Bits per encoded value.
        block: The number of values that share a scale, or 1 for formats without scales.
        block_bytes: The encoded size of one full block.
        value_bytes: The encoded size of `keep` values.
        packing: The index packing's name, or "" if no indices are sent.
        index_bits: Fixed-width bits per index, or 0 if no indices are sent.
        index_bytes: The packed size of `keep` indices.
    """

    selection: str
    width: int
    keep: int
    format: str
    bits: int
    block: int
    block_bytes: int
    value_bytes: int
    packing: str = ""
    index_bits: int = 0
    index_bytes: int = 0

    @property
    def row_bytes(self) -> int:
        """Bytes of one row of the message."""
        return self.index_bytes + self.value_bytes

    def with_blocks(self, blocks: int) -> RowPlan:
        """Return a copy of this plan for a row of `blocks` whole blocks. Only dense codecs support this."""
        assert not self.packing
        return replace(self, width=blocks * self.block, keep=blocks * self.block, value_bytes=blocks * self.block_bytes)

    def describe(self) -> str:
        """Return a short description of the codec for warnings and errors."""
        values = f"int{self.bits}" if self.format == "linear" else self.format
        values += f"(block={self.block})" if self.block > 1 else ""
        return f"{self.selection}({self.keep} of {self.width})|{values}|{self.packing}" if self.packing else values


class Kernel(Protocol):
    """Encode and decode whole rows. All kernels give the same bytes and the same floats, bit for bit.

    A subclass inherits the blocking `encode` and `decode`, which call its asynchronous methods.

    Attributes:
        speed: Approximate relative speed. "auto" takes the fastest kernel, except that on a GPU the reference is last.
    """

    speed: int

    @staticmethod
    def missing() -> str | None:
        """Return the reason why this kernel cannot run on this machine, or None."""
        ...

    @staticmethod
    def devices() -> tuple[str, ...]:
        """Return the supported device types, for example ("cpu",)."""
        ...

    @staticmethod
    def supports(plan: RowPlan) -> bool:
        """Return whether the kernel implements the plan. Called only if `missing` returns None."""
        ...

    @classmethod
    def encode(
        cls, plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None
    ) -> bool:
        """Encode y = x + residual. All tensors must be contiguous and on one of `devices`.

        Args:
            x: [rows * width] fp32, not modified.
            residual: Same shape as `x` and not modified, or None for zeros.
            message: [rows * row_bytes] uint8, overwritten.
            new_residual: Optional output for y minus the decoded message. It is undefined where y is not finite.

        Returns:
            Whether all of y is finite. NaN and Inf are encoded as zero.
        """
        flag = new_flag(x.device)
        cls.encode_async(plan, x, residual, message, new_residual, flag)
        return not flag.item()

    @classmethod
    def decode(cls, plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool) -> bool:
        """Compute `out = weight * values` or `out += weight * values` in fp32, without fused multiply-add.

        Args:
            message: [rows * row_bytes] uint8.
            out: [rows * width] fp32.

        Returns:
            False if the message is corrupt, in which case `out` is undefined.
        """
        flag = new_flag(out.device)
        cls.decode_async(plan, message, out, weight, accumulate, flag)
        return not flag.item()

    @staticmethod
    def encode_async(
        plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None, flag: Tensor
    ) -> None:
        """Encode on the current stream without synchronizing, and set the [1] int32 `flag` on NaN or Inf."""
        ...

    @staticmethod
    def decode_async(
        plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool, flag: Tensor
    ) -> None:
        """Decode on the current stream without synchronizing, and set the [1] int32 `flag` on a corrupt message."""
        ...


KERNELS: Registry[type[Kernel]] = Registry("kernel", "trainingkit.kernels.codec_kernels")


def new_flag(device: torch.device | str) -> Tensor:
    """Create a zeroed [1] int32 error flag. Kernels set it to 1 and never clear it, so many calls can share one."""
    import torch

    return torch.zeros(1, dtype=torch.int32, device=device)
