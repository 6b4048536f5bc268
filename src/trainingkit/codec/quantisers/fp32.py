"""`fp32`: send every value unchanged."""

from __future__ import annotations

from typing import ClassVar

from trainingkit.codec.quantisers.base import QUANTISERS, Quantiser


@QUANTISERS.register("fp32")
class Fp32(Quantiser):
    """Uses 32 bits per value and no scales."""

    number_format: ClassVar[str] = "fp32"
    bits: ClassVar[int] = 32

    def scale_block(self) -> int:
        """Always 1, because there are no shared scales."""
        return 1

    def value_bytes(self, n: int) -> int:
        """Return 4 bytes per value."""
        return 4 * n
