"""`lowrank`: each large matrix as two thin factors (`codec.low_rank`)."""

from __future__ import annotations

from typing import ClassVar

from pydantic import Field

from trainingkit.codec.selections.all import All
from trainingkit.codec.selections.base import SELECTIONS

FACTOR_QUANTISERS = ("int4", "int3")
"""The formats in which the product of two factors is exact."""


@SELECTIONS.register("lowrank")
class LowRank(All):
    """Sends a matrix as two factors if that at least halves its bytes. Other tensors are sent like `all` sends them.

    Args:
        rank: Columns of each factor.
    """

    kernel_name: ClassVar[str | None] = "all"

    rank: int = Field(default=48, ge=8, le=256, multiple_of=8)
