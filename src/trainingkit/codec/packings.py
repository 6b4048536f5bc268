"""Index packings, which encode the ascending indices of selected values. Sizes can be computed without torch."""

from __future__ import annotations

from abc import ABC, abstractmethod

from trainingkit.core.registry import Registry
from trainingkit.core.section import Section


class Packing(Section, ABC):
    """Settings and encoded size of an index format, implemented under the same name in `trainingkit.kernels`.

    A row sends `count` indices, each of which refers to one of `index_range` positions.
    """

    @abstractmethod
    def index_bits(self, count: int, index_range: int) -> int:
        """Return the fixed-width bits per index, for `count` indices below `index_range`."""

    @abstractmethod
    def index_bytes(self, count: int, index_range: int) -> int:
        """Return the bytes needed for the `count` indices of one row."""


PACKINGS: Registry[type[Packing]] = Registry("index packing", "trainingkit.codec.packings")


def smallest_packing(count: int, index_range: int) -> str:
    """Return the packing that needs the fewest bytes for `count` indices below `index_range`, with default settings.

    Ties are broken by name.
    """
    return min(PACKINGS.names(), key=lambda name: PACKINGS.get(name)().index_bytes(count, index_range))


@PACKINGS.register("bits")
class Bits(Packing):
    """Stores each index in the fewest bits for the chunk size: 12 for 4096, 8 for 256."""

    def index_bits(self, count: int, index_range: int) -> int:
        """Return `ceil(log2(index_range))`."""
        return (index_range - 1).bit_length()

    def index_bytes(self, count: int, index_range: int) -> int:
        """Return the size of a row's indices, rounded up to whole bytes."""
        return (count * self.index_bits(count, index_range) + 7) // 8


@PACKINGS.register("bitmap")
class Bitmap(Packing):
    """Marks the sent values with one bit per value. This is the smallest packing at densities of 25 % and above."""

    def index_bits(self, count: int, index_range: int) -> int:
        """Return 0, since a bitmap stores no explicit indices."""
        return 0

    def index_bytes(self, count: int, index_range: int) -> int:
        """Return the size of a row's bitmap, rounded up to whole bytes."""
        return (index_range + 7) // 8


@PACKINGS.register("elias_fano")
class EliasFano(Packing):
    """Stores the low bits of each index in binary, and the gaps between the high bits in unary.

    See Elias, "Efficient storage and retrieval by content and address of static files" (1974) and Fano (1971). It takes
    about 2 + log2(index_range / count) bits per index, regardless of which indices are stored. The number of low bits
    is the smallest that minimizes the size.
    """

    def index_bits(self, count: int, index_range: int) -> int:
        """Return the number of low bits."""
        return min(range(index_range.bit_length()), key=lambda low: _elias_fano_bytes(count, index_range, low))

    def index_bytes(self, count: int, index_range: int) -> int:
        """Return the size of the low and the high bits, each rounded up to whole bytes."""
        return _elias_fano_bytes(count, index_range, self.index_bits(count, index_range))


def _elias_fano_bytes(count: int, index_range: int, low: int) -> int:
    """Return the encoded size. The high part has a 1 bit per index and a 0 bit per increment."""
    high = count + (index_range - 1 >> low)
    return (count * low + 7) // 8 + (high + 7) // 8
