"""Quantizers: the number formats of the selected values. Their sizes can be computed without torch.

A quantizer holds settings and names a format of `trainingkit.kernels`, which does the encoding. To add one, register a
subclass here. A new number format also needs its definition in `kernels.reference.formats`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import ClassVar, Literal

from pydantic import Field

from trainingkit.core.registry import Registry
from trainingkit.core.section import Section

__all__ = ["QUANTIZERS", "Quantizer"]


QUANTIZERS: Registry[type[Quantizer]] = Registry("quantiser", "trainingkit.codec.quantizers")


class Quantizer(Section, ABC):
    """Settings and size calculations of a quantiser.

    Attributes:
        number_format: The name of the kernels' number format, or of a family of formats from which a setting chooses.
        bits: Bits per value, excluding scales.
        exact: Whether the quantization error is always exact in fp32. If not, the residual is rounded.
    """

    number_format: ClassVar[str]
    bits: ClassVar[int]
    exact: ClassVar[bool] = True

    def kernel_format(self) -> str:
        """Return the name of the kernels' number format for these settings."""
        return self.number_format

    @abstractmethod
    def scale_block(self) -> int:
        """Return the number of values that share a scale, or 1 if there are no scales."""

    @abstractmethod
    def value_bytes(self, n: int) -> int:
        """Return the bytes needed for `n` values of one row, including scales."""


@QUANTIZERS.register("fp32")
class Fp32(Quantizer):
    """Uses 32 bits per value and no scales."""

    number_format: ClassVar[str] = "fp32"
    bits: ClassVar[int] = 32

    def scale_block(self) -> int:
        """Always 1, because there are no shared scales."""
        return 1

    def value_bytes(self, n: int) -> int:
        """Return 4 bytes per value."""
        return 4 * n


@QUANTIZERS.register("bf16")
class Bf16(Quantizer):
    """Uses 16 bits per value and no scales."""

    number_format: ClassVar[str] = "bf16"
    bits: ClassVar[int] = 16

    def scale_block(self) -> int:
        """Always 1, because there are no shared scales."""
        return 1

    def value_bytes(self, n: int) -> int:
        """Return 2 bytes per value."""
        return 2 * n


class Blocked(Quantizer):
    """Stores each block as its scale followed by its codes, padded to whole bytes.

    Args:
        block: The number of values that share a scale. It is a multiple of 8, so that full blocks need no padding.

    Attributes:
        scale_bytes: Bytes per scale. The default of 2 holds a bf16 value.
    """

    scale_bytes: ClassVar[int] = 2

    block: int = Field(default=64, ge=8, le=65536, multiple_of=8)

    def scale_block(self) -> int:
        """The number of values that share a scale."""
        return self.block

    def value_bytes(self, n: int) -> int:
        """Return the size of all full blocks plus a final partial block."""
        whole, tail = divmod(n, self.block)
        return whole * self._block_bytes(self.block) + (self._block_bytes(tail) if tail else 0)

    def _block_bytes(self, length: int) -> int:
        return self.scale_bytes + (length * self.bits + 7) // 8


@QUANTIZERS.register("fp8")
class Fp8(Blocked):
    """Uses 8 bits per value and a 16-bit scale per block.

    Args:
        format: "e4m3" has 3 mantissa bits. "e5m2" has 2, and a wider range within a block.
    """

    number_format: ClassVar[str] = "fp8"
    bits: ClassVar[int] = 8

    format: Literal["e4m3", "e5m2"] = Field(default="e4m3")

    def kernel_format(self) -> str:
        """The kernels' name for the selected fp8 variant."""
        return f"{self.number_format}_{self.format}"


class Linear(Blocked):
    """Uses levels -L .. L with L = 2**(bits - 1) - 1. The block's largest magnitude maps to level L."""

    number_format: ClassVar[str] = "linear"


@QUANTIZERS.register("int8")
class Int8(Linear):
    """Uses 8 bits per value and a 16-bit scale per block."""

    bits: ClassVar[int] = 8


@QUANTIZERS.register("int4")
class Int4(Linear):
    """Uses 4 bits per value and a 16-bit scale per block."""

    bits: ClassVar[int] = 4


@QUANTIZERS.register("int3")
class Int3(Linear):
    """Uses 3 bits per value and a 16-bit scale per block."""

    bits: ClassVar[int] = 3


@QUANTIZERS.register("int2")
class Int2(Blocked):
    """Uses 2 bits per value and an 8-bit scale per block, with 6 exponent bits and 2 mantissa bits.

    Args:
        block: The number of values that share a scale. Larger blocks send fewer bytes, and trained equally well.
    """

    number_format: ClassVar[str] = "ternary"
    bits: ClassVar[int] = 2
    scale_bytes: ClassVar[int] = 1
    exact: ClassVar[bool] = False

    block: int = Field(default=256, ge=8, le=65536, multiple_of=8)
