"""Index packings in Numba, which read and write bit fields and bitmaps a word at a time.

`trainingkit.kernels.reference.packings` defines their layouts.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from trainingkit.core.registry import Registry
from trainingkit.kernels.numba.intrinsics import load_8, set_bits, store_8, trailing_zeros
from trainingkit.kernels.numba.options import compiled, inlined

BYTE, WORD, ONE = np.uint64(8), np.uint64(32), np.uint64(1)
BITMAP_WORD_BITS = 64


@dataclass(frozen=True)
class Packing:
    """The compiled functions that pack and unpack one row's indices.

    Args:
        pack: `(indices, count, bits, n_bytes, message, offset)`. Writes `n_bytes` bytes. `bits` is the plan's
            `index_bits`.
        unpack: `(message, offset, count, bits, n_bytes, limit, indices, spare) -> valid`. Returns whether there are
            exactly `count` ascending indices below `limit`. `spare` is scratch memory for `count` int32 values.
    """

    pack: Callable[..., Any]
    unpack: Callable[..., Any]


PACKINGS: Registry[Packing] = Registry("compiled packing", "trainingkit.kernels.numba.packings")


@compiled
def write_numbers(numbers, count, width, message, offset):
    """Write the low `width` bits of `count` numbers; the last byte is filled with zero bits."""
    mask = (ONE << np.uint64(width)) - ONE
    pending, pending_bits = np.uint64(0), np.uint64(0)
    for j in range(count):
        pending |= (np.uint64(numbers[j]) & mask) << pending_bits
        pending_bits += np.uint64(width)
        if pending_bits >= WORD:
            for part in range(4):
                message[offset + part] = np.uint8(pending >> np.uint64(8 * part))
            offset += 4
            pending >>= WORD
            pending_bits -= WORD
    while pending_bits > np.uint64(0):
        message[offset] = np.uint8(pending)
        offset += 1
        pending >>= BYTE
        pending_bits -= min(pending_bits, BYTE)


@compiled
def read_numbers(message, offset, count, width, numbers):
    """Read `count` integers of at most 32 bits, using whole-word loads unless they would overrun the message."""
    mask, end = (ONE << np.uint64(width)) - ONE, offset + ((count * width) >> 3)
    if end + 8 <= message.size:
        for j in range(count):
            start = j * width
            word = load_8(message, offset + (start >> 3)) >> np.uint64(start & 7)
            numbers[j] = np.uint32(word & mask)
    else:
        for j in range(count):
            start = j * width
            word = word_at(message, offset + (start >> 3), message.size) >> np.uint64(start & 7)
            numbers[j] = np.uint32(word & mask)


@compiled
def is_ascending(indices, count, limit):
    """Return whether the indices are strictly increasing and below `limit`."""
    valid = True
    for j in range(1, count):
        valid &= indices[j] > indices[j - 1]
    return valid & (indices[count - 1] < limit)


@inlined
def word_at(message, at, end):
    """Load eight bytes at `at`, treating those from `end` onwards as zero."""
    if at + 8 <= end:
        return load_8(message, at)
    word = np.uint64(0)
    for i in range(at, end):
        word |= np.uint64(message[i]) << np.uint64(8 * (i - at))
    return word


@compiled
def write_bitmap(indices, count, shift, step, message, at, end):
    """Write a bitmap to bytes `at` to `end`, with bit `(indices[j] >> shift) + step * j` set for every j."""
    word, limit = np.uint64(0), BITMAP_WORD_BITS
    for j in range(count):
        place = np.int64(indices[j] >> shift) + step * j
        while place >= limit:
            store_8(message, at, word)
            at += 8
            word, limit = np.uint64(0), limit + BITMAP_WORD_BITS
        word |= ONE << np.uint64(place & 63)
    for i in range(at, end):
        message[i] = np.uint8(word)
        word >>= BYTE


@compiled
def read_bitmap(message, at, end, count, positions):
    """Read the positions of the set bits in bytes `at` to `end`. Returns whether there are exactly `count`."""
    written, base = 0, 0
    while at < end:
        word = word_at(message, at, end)
        total = written + np.int64(set_bits(word))
        if total > count:
            return False
        for j in range(written, total):
            positions[j] = np.uint32(np.uint64(base) + trailing_zeros(word))
            word &= word - ONE
        written, at, base = total, at + 8, base + BITMAP_WORD_BITS
    return written == count


@compiled
def pack_bits(indices, count, bits, n_bytes, message, offset):
    """See `Packing.pack`."""
    write_numbers(indices, count, bits, message, offset)


@compiled
def unpack_bits(message, offset, count, bits, n_bytes, limit, indices, spare):
    """See `Packing.unpack`."""
    read_numbers(message, offset, count, bits, indices)
    return is_ascending(indices, count, limit)


PACKINGS.register("bits")(Packing(pack_bits, unpack_bits))


@compiled
def pack_bitmap(indices, count, bits, n_bytes, message, offset):
    """See `Packing.pack`."""
    write_bitmap(indices, count, 0, 0, message, offset, offset + n_bytes)


@compiled
def unpack_bitmap(message, offset, count, bits, n_bytes, limit, indices, spare):
    """Unpack a bitmap. Its indices are always sorted, so only their count and range are checked."""
    return read_bitmap(message, offset, offset + n_bytes, count, indices) and indices[count - 1] < limit


PACKINGS.register("bitmap")(Packing(pack_bitmap, unpack_bitmap))


@compiled
def pack_elias_fano(indices, count, bits, n_bytes, message, offset):
    """See `Packing.pack`."""
    high = offset + (count * bits + 7) // 8
    write_numbers(indices, count, bits, message, offset)
    write_bitmap(indices, count, bits, 1, message, high, offset + n_bytes)


@compiled
def unpack_elias_fano(message, offset, count, bits, n_bytes, limit, indices, positions):
    """See `Packing.unpack`."""
    if not read_bitmap(message, offset + (count * bits + 7) // 8, offset + n_bytes, count, positions):
        return False
    read_numbers(message, offset, count, bits, indices)
    for j in range(count):
        indices[j] |= np.uint32(np.uint32(positions[j] - j) << np.uint32(bits))
    return is_ascending(indices, count, limit)


PACKINGS.register("elias_fano")(Packing(pack_elias_fano, unpack_elias_fano))
