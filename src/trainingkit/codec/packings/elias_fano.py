"""`elias_fano`: store the low bits of each index in binary, and the gaps between the high bits in unary.

See Elias, "Efficient storage and retrieval by content and address of static files" (1974) and Fano (1971). It takes
about 2 + log2(index_range / count) bits per index, regardless of which indices are stored.
"""

from __future__ import annotations

from trainingkit.codec.packings.base import PACKINGS, Packing


@PACKINGS.register("elias_fano")
class EliasFano(Packing):
    """Elias-Fano coding with the smallest number of low bits that minimizes the size."""

    def index_bits(self, count: int, index_range: int) -> int:
        """Return the number of low bits."""
        return min(range(index_range.bit_length()), key=lambda low: _bytes(count, index_range, low))

    def index_bytes(self, count: int, index_range: int) -> int:
        """Return the size of the low and the high bits, each rounded up to whole bytes."""
        return _bytes(count, index_range, self.index_bits(count, index_range))


def _bytes(count: int, index_range: int, low: int) -> int:
    """Return the encoded size. The high part has a 1 bit per index and a 0 bit per increment."""
    high = count + (index_range - 1 >> low)
    return (count * low + 7) // 8 + (high + 7) // 8
