"""`topk`: send the values with the largest magnitudes in each chunk."""

from __future__ import annotations

from typing import ClassVar

from pydantic import Field

from trainingkit.codec.selections.base import SELECTIONS, Rows, Selection


@SELECTIONS.register("topk")
class TopK(Selection):
    """Selects exactly `max(1, round(density * length))` values per chunk. Ties go to the lowest index.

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
        """The chunk size, even for a shorter last chunk."""
        return self.chunk
