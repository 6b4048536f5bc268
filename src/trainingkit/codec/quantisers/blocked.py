"""The base class of quantisers in which each block of values shares a scale."""

from __future__ import annotations

from typing import ClassVar

from pydantic import Field

from trainingkit.codec.quantisers.base import Quantiser


class Blocked(Quantiser):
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
