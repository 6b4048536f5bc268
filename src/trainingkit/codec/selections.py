"""Selections, such as top-k, which divide a tensor into rows and determine how many values per row are sent.

These counts can be computed without torch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

from pydantic import Field

from trainingkit.core.registry import Registry
from trainingkit.core.section import Section

FACTOR_QUANTIZERS = ("int4", "int3")
"""The formats in which the product of two factors is exact."""


@dataclass(frozen=True)
class Rows:
    """`count` rows of `width` values each, `keep` of which are sent."""

    count: int
    width: int
    keep: int


class Selection(Section, ABC):
    """A rule for which values are sent, such as top-k. `trainingkit.kernels` implements it under the same name.

    Attributes:
        indexed: Whether the message includes the indices of the selected values.
        kernel_name: The name of another selection whose kernel this one reuses, if any.
    """

    indexed: ClassVar[bool]
    kernel_name: ClassVar[str | None] = None

    @abstractmethod
    def rows(self, n: int) -> list[Rows]:
        """Divide `n` values into full-width rows, followed by at most one shorter row."""

    @abstractmethod
    def granule(self, block: int) -> int:
        """Return the split alignment: parts of a multiple of this length encode to the same bytes as the whole.

        Args:
            block: The number of values that share a scale.
        """

    @abstractmethod
    def index_range(self) -> int:
        """Return how many positions a sent index can refer to, or 1 if no indices are sent."""


SELECTIONS: Registry[type[Selection]] = Registry("selection", "trainingkit.codec.selections")


@SELECTIONS.register("all")
class All(Selection):
    """Selects every value, so no indices are sent."""

    indexed: ClassVar[bool] = False

    def rows(self, n: int) -> list[Rows]:
        """Treat the whole tensor as one row."""
        return [Rows(1, n, n)] if n else []

    def granule(self, block: int) -> int:
        """Allow splits at quantization block boundaries."""
        return block

    def index_range(self) -> int:
        """Return 1, because no indices are sent."""
        return 1


@SELECTIONS.register("topk")
class TopK(Selection):
    """Selects the `max(1, round(density * length))` largest magnitudes of each chunk. Ties go to the lowest index.

    Args:
        density: The fraction of values to send.
        chunk: Values per chunk. The last chunk may be shorter.
    """

    indexed: ClassVar[bool] = True

    density: float = Field(default=0.05, gt=0, le=1)
    chunk: int = Field(default=4096, ge=1, le=65536)

    def rows(self, n: int) -> list[Rows]:
        """Divide the values into full chunks and a remainder."""
        whole, tail = divmod(n, self.chunk)
        cut = [Rows(whole, self.chunk, self.keep(self.chunk)), Rows(1, tail, self.keep(tail))]
        return [rows for rows in cut if rows.count and rows.width]

    def keep(self, length: int) -> int:
        """Return how many values are sent from a chunk of this length."""
        return max(1, round(self.density * length))

    def granule(self, block: int) -> int:
        """Allow splits at chunk boundaries."""
        return self.chunk

    def index_range(self) -> int:
        """Return the chunk size, even for a shorter last chunk."""
        return self.chunk


@SELECTIONS.register("lowrank")
class LowRank(All):
    """Sends a matrix as two thin factors (`codec.low_rank`) if that at least halves its bytes.

    Other tensors are sent whole, as by `all`.

    Args:
        rank: Columns of each factor.
    """

    kernel_name: ClassVar[str | None] = "all"

    rank: int = Field(default=48, ge=8, le=256, multiple_of=8)
