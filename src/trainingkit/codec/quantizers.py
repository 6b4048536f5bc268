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


class Quantizer(Section, ABC):
    """Settings and size calculations of a quantizer.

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


QUANTIZERS: Registry[type[Quantizer]] = Registry("quantizer", "trainingkit.codec.quantizers")


class Unscaled(Quantizer):
    """Stores each value on its own, in whole bytes."""

    def scale_block(self) -> int:
        """Return 1, because there are no shared scales."""
        return 1

    def value_bytes(self, n: int) -> int:
        """Return the size of `n` values."""
        return self.bits // 8 * n


@QUANTIZERS.register("fp32")
class Fp32(Unscaled):
    """Sends every value unchanged, in 32 bits."""

    number_format: ClassVar[str] = "fp32"
    bits: ClassVar[int] = 32


@QUANTIZERS.register("bf16")
class Bf16(Unscaled):
    """Rounds each value to bfloat16 with ties to even, saturating at the largest finite value."""

    number_format: ClassVar[str] = "bf16"
    bits: ClassVar[int] = 16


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
        """Return the number of values that share a scale."""
        return self.block

    def value_bytes(self, n: int) -> int:
        """Return the size of all full blocks plus a final partial block."""
        whole, tail = divmod(n, self.block)
        return whole * self._block_bytes(self.block) + (self._block_bytes(tail) if tail else 0)

    def _block_bytes(self, length: int) -> int:
        return self.scale_bytes + (length * self.bits + 7) // 8


@QUANTIZERS.register("fp8")
class Fp8(Blocked):
    """Sends eight-bit floats in one of the two OCP formats, and a 16-bit scale per block.

    Args:
        format: "e4m3" has 3 mantissa bits. "e5m2" has 2, and a wider range within a block.
    """

    number_format: ClassVar[str] = "fp8"
    bits: ClassVar[int] = 8

    format: Literal["e4m3", "e5m2"] = Field(default="e4m3")

    def kernel_format(self) -> str:
        """Return the kernels' name for the selected fp8 variant."""
        return f"{self.number_format}_{self.format}"


class Linear(Blocked):
    """Sends levels -L .. L with L = 2**(bits - 1) - 1, and a bf16 scale per block. Subclass it to add a bit width.

    The block's largest magnitude maps to level L.
    """

    number_format: ClassVar[str] = "linear"


@QUANTIZERS.register("int8")
class Int8(Linear):
    """Sends the levels -127 .. 127 in 8 bits."""

    bits: ClassVar[int] = 8


@QUANTIZERS.register("int4")
class Int4(Linear):
    """Sends the levels -7 .. 7 in 4 bits."""

    bits: ClassVar[int] = 4


@QUANTIZERS.register("int3")
class Int3(Linear):
    """Sends the levels -3 .. 3 in 3 bits."""

    bits: ClassVar[int] = 3


@QUANTIZERS.register("int2")
class Int2(Blocked):
    """Sends the levels -1, 0 and 1 in 2 bits. Values above 3/4 of the block's mean magnitude are nonzero.

    The scale of a block takes 8 bits, 6 for the exponent and 2 for the mantissa.

    Args:
        block: The number of values that share a scale. Larger blocks send fewer bytes, and trained equally well.
    """

    number_format: ClassVar[str] = "ternary"
    bits: ClassVar[int] = 2
    scale_bytes: ClassVar[int] = 1
    exact: ClassVar[bool] = False

    block: int = Field(default=256, ge=8, le=65536, multiple_of=8)
