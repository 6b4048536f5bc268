"""Compute the bits needed to encode which `keep` of `chunk` values were selected."""

from __future__ import annotations

import functools
import math

WORD_BITS = 64
"""Enumerative coding is considered only if the number of combinations fits in this many bits."""


@functools.cache
def index_bits(keep: int, chunk: int) -> int:
    """Return the smallest size among plain indices, a bitmap, Elias-Fano and enumerative coding."""
    sizes = [plain_bits(keep, chunk), chunk, elias_fano_bits(keep, chunk)]
    choices = math.comb(chunk, keep)
    if choices <= 2**WORD_BITS:
        sizes.append((choices - 1).bit_length())
    return min(sizes)


def plain_bits(keep: int, chunk: int) -> int:
    """Return the size of fixed-width indices, for example 12 bits each in a chunk of 4096."""
    return keep * (chunk - 1).bit_length()


def elias_fano_bits(keep: int, chunk: int) -> int:
    """Return the size of an optimal Elias-Fano code (Elias 1974; Fano 1971).

    It needs about log2(chunk / keep) + 2 bits per index, regardless of the indices.
    """
    width = (chunk - 1).bit_length()
    return min(keep * low + keep + ((chunk - 1) >> low) for low in range(width + 1))
