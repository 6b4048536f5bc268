"""`int2`: levels -1, 0, 1 times the block's scale. Values above 3/4 of the block's mean magnitude are nonzero."""

from __future__ import annotations

from typing import ClassVar

from pydantic import Field

from trainingkit.codec.quantisers.base import QUANTISERS
from trainingkit.codec.quantisers.blocked import Blocked


@QUANTISERS.register("int2")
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
