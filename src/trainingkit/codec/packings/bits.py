"""`bits`: store every index with the same number of bits."""

from __future__ import annotations

from trainingkit.codec.packings.base import PACKINGS, Packing


@PACKINGS.register("bits")
class Bits(Packing):
    """Stores each index in the fewest bits for the chunk size: 12 for 4096, 8 for 256."""

    def index_bits(self, count: int, index_range: int) -> int:
        """Return `ceil(log2(index_range))`."""
        return (index_range - 1).bit_length()

    def index_bytes(self, count: int, index_range: int) -> int:
        """Return the size of a row's indices, rounded up to whole bytes."""
        return (count * self.index_bits(count, index_range) + 7) // 8
