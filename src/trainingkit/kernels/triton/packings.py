"""Index packings in Triton. `trainingkit.kernels.reference.packings` defines their layouts.

Bitmaps are written through scratch memory with one int32 per bit.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import triton.language as tl

from trainingkit.core.registry import Registry
from trainingkit.kernels.interface import RowPlan
from trainingkit.kernels.triton.bits import read_bits, write_bits
from trainingkit.kernels.triton.options import jit


@dataclass(frozen=True)
class Packing:
    """The device functions that pack and unpack one row's indices, and the size of their scratch bitmap.

    Args:
        flags: A Python function `(plan) -> count` that returns the bitmap's length in bits, a multiple of 8 or 0.
        pack: `(index, slot, keep, ptr, flags, n_bytes, BITS, FLAGS)`. `index` is [lanes] int32, zero beyond `keep`.
            `ptr` points to the row's first byte, and `flags` to scratch memory for FLAGS int32 values. `n_bytes` is
            the size of the packed indices.
        unpack: `(slot, keep, ptr, indices, n_bytes, BITS, FLAGS) -> count`. Writes the indices to the int32 buffer
            `indices`, which other threads can read after a barrier. The row is corrupt unless `count` equals `keep`.
    """

    flags: Callable[[RowPlan], int]
    pack: Any
    unpack: Any


PACKINGS: Registry[Packing] = Registry("Triton packing", "trainingkit.kernels.triton.packings")


@jit
def write_bitmap(position, valid, ptr, flags, n_bytes, FLAGS: tl.constexpr):
    """Write `n_bytes` bytes in which the bits at the valid positions are set, lowest first.

    Args:
        position: [lanes] distinct int32 positions below 8 * n_bytes.
        flags: Scratch memory for FLAGS int32 values. FLAGS is a power of two of at least 8 * n_bytes.
    """
    lane = tl.arange(0, FLAGS)
    tl.store(flags + lane, 0)
    tl.debug_barrier()
    tl.store(flags + position, 1, mask=valid)
    tl.debug_barrier()
    marked = tl.load(flags + lane)[None, :]
    write_bits(marked, ptr + tl.full((1, 1), 0, tl.int32), n_bytes + tl.full((1, 1), 0, tl.int32), 1)


@jit
def read_bitmap(ptr, n_bytes, FLAGS: tl.constexpr):
    """Return the bits of `n_bytes` bytes as [FLAGS] int32, padded with zeros."""
    lane = tl.arange(0, FLAGS)
    return read_bits(ptr, lane, lane < 8 * n_bytes, 1)


def no_bitmap(plan: RowPlan) -> int:
    """Return a bitmap length of 0, because fixed-width indices need no bitmap."""
    return 0


@jit
def pack_bits(index, slot, keep, ptr, flags, n_bytes, BITS: tl.constexpr, FLAGS: tl.constexpr):
    """See `Packing.pack`."""
    if BITS > 0:
        zero = tl.full((1, 1), 0, tl.int32)
        write_bits(index[None, :], ptr + zero, n_bytes + zero, BITS)


@jit
def unpack_bits(slot, keep, ptr, indices, n_bytes, BITS: tl.constexpr, FLAGS: tl.constexpr):
    """See `Packing.unpack`."""
    valid = slot < keep
    if BITS > 0:
        tl.store(indices + slot, read_bits(ptr, slot, valid, BITS), mask=valid)
    else:
        tl.store(indices + slot, 0, mask=valid)
    return keep


PACKINGS.register("bits")(Packing(no_bitmap, pack_bits, unpack_bits))


def bitmap_length(plan: RowPlan) -> int:
    """Return the bitmap's length: one bit per value of the chunk."""
    return 8 * plan.index_bytes


@jit
def pack_bitmap(index, slot, keep, ptr, flags, n_bytes, BITS: tl.constexpr, FLAGS: tl.constexpr):
    """See `Packing.pack`."""
    write_bitmap(index, slot < keep, ptr, flags, n_bytes, FLAGS)


@jit
def unpack_bitmap(slot, keep, ptr, indices, n_bytes, BITS: tl.constexpr, FLAGS: tl.constexpr):
    """See `Packing.unpack`."""
    marked = read_bitmap(ptr, n_bytes, FLAGS)
    rank = tl.cumsum(marked, axis=0) - 1
    tl.store(indices + rank, tl.arange(0, FLAGS), mask=(marked > 0) & (rank < keep))
    return tl.sum(marked, axis=0)


PACKINGS.register("bitmap")(Packing(bitmap_length, pack_bitmap, unpack_bitmap))


def high_bits_length(plan: RowPlan) -> int:
    """Return the length of the bitmap that holds the high parts of the indices."""
    return 8 * (plan.index_bytes - (plan.keep * plan.index_bits + 7) // 8)


@jit
def pack_elias_fano(index, slot, keep, ptr, flags, n_bytes, BITS: tl.constexpr, FLAGS: tl.constexpr):
    """See `Packing.pack`."""
    low_bytes = (keep * BITS + 7) // 8
    if BITS > 0:
        zero = tl.full((1, 1), 0, tl.int32)
        write_bits((index & (2**BITS - 1))[None, :], ptr + zero, low_bytes + zero, BITS)
    write_bitmap((index >> BITS) + slot, slot < keep, ptr + low_bytes, flags, n_bytes - low_bytes, FLAGS)


@jit
def unpack_elias_fano(slot, keep, ptr, indices, n_bytes, BITS: tl.constexpr, FLAGS: tl.constexpr):
    """See `Packing.unpack`."""
    low_bytes = (keep * BITS + 7) // 8
    marked = read_bitmap(ptr + low_bytes, n_bytes - low_bytes, FLAGS)
    rank = tl.cumsum(marked, axis=0) - 1
    valid = (marked > 0) & (rank < keep)
    index = (tl.arange(0, FLAGS) - rank) << BITS
    if BITS > 0:
        index |= read_bits(ptr, rank, valid, BITS)
    tl.store(indices + rank, index, mask=valid)
    return tl.sum(marked, axis=0)


PACKINGS.register("elias_fano")(Packing(high_bits_length, pack_elias_fano, unpack_elias_fano))
