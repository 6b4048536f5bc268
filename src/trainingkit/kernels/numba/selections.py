"""Selections in Numba. Each has an encoder and a decoder template, compiled once per format and packing.

`all` processes a row in tiles that stay in the cache.

`topk` keeps each row's largest magnitudes, breaking ties by lowest index. It finds the exact k-th largest by counting
the magnitudes that reach a threshold, which takes one vectorized pass. Successive guesses narrow a bracket
`count(low) >= keep > count(high)`, first over the whole row until few candidates remain, and then over those candidates
until it is exact. The previous row supplies the first guess, which saves passes but never changes the result.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from trainingkit.core.registry import Registry
from trainingkit.kernels.interface import RowPlan
from trainingkit.kernels.numba.floats import ABSOLUTE, INFINITE, add, count_reaching, prefetch_range
from trainingkit.kernels.numba.formats import decode_fp32, encode_fp32
from trainingkit.kernels.numba.intrinsics import add_64, reaching_mask, set_bits, trailing_zeros
from trainingkit.kernels.numba.options import START, compiled
from trainingkit.kernels.numba.packings import pack_bits, unpack_bits

NO_RESIDUAL = np.empty(0, np.float32)
"""An empty array that represents a missing residual."""

TILE = 4096
FORMAT_ENCODE, FORMAT_DECODE = encode_fp32, decode_fp32

ABOVE_ALL = np.int64(0x7F800001)
"""A magnitude above Inf, which no value reaches once NaNs have been replaced with Inf."""
LANES = 64
UNROLLED_INDICES = 6
NO_SLACK, FINE_STEP = np.int64(0), np.int64(1 << 16)
ONE = np.uint64(1)

PACK, UNPACK = pack_bits, unpack_bits
FIRST_GUESS, FIRST_STEP, MARGIN = np.int64(0x3F800000), np.int64(1 << 19), np.int64(1 << 18)


@dataclass(frozen=True)
class Drivers:
    """A selection's kernel templates, which call `FORMAT_ENCODE`, `FORMAT_DECODE`, `PACK` and `UNPACK`.

    Args:
        encode: `(x, residual, message, new_residual, memory, work, *numbers) -> finite`.
        decode: `(message, out, weight, accumulate, memory, work, *numbers) -> valid`.
        capacity: Returns the maximum number of values that the format processes at a time.
        scratch: Allocates the selection's scratch memory, a tuple of arrays.
        numbers: Converts the plan to plain integers.
    """

    encode: Callable[..., Any]
    decode: Callable[..., Any]
    capacity: Callable[[RowPlan], int]
    scratch: Callable[[RowPlan], tuple[Any, ...]]
    numbers: Callable[[RowPlan], tuple[Any, ...]]


SELECTIONS: Registry[Drivers] = Registry("compiled selection", "trainingkit.kernels.numba.selections")


def encode_all(x, residual, message, new_residual, memory, work, block, tile, tile_bytes):
    """Encode one row of any length."""
    (tile_values,) = work
    finite, offset = True, START
    for start in range(0, x.size, tile):
        stop = min(x.size, start + tile)
        y = new_residual[start:stop] if new_residual.size else tile_values[: stop - start]
        finite &= FORMAT_ENCODE(x[start:stop], residual[start:stop], y, block, message, offset, memory)
        offset += tile_bytes
    return finite


def decode_all(message, out, weight, accumulate, memory, work, block, tile, tile_bytes):
    """Decode one row: out = weight * values, or out += weight * values."""
    (tile_values,) = work
    offset, direct = START, weight == np.float32(1) and not accumulate
    for start in range(0, out.size, tile):
        place = out[start : start + tile]
        values = place if direct else tile_values[: place.size]
        FORMAT_DECODE(message, offset, values, block, memory)
        if accumulate:
            for i in range(place.size):
                place[i] = place[i] + values[i] * weight
        elif not direct:
            for i in range(place.size):
                place[i] = values[i] * weight
        offset += tile_bytes
    return True


def _tile_size(plan: RowPlan) -> int:
    return plan.block * max(1, TILE // plan.block)


def _scratch_all(plan: RowPlan) -> tuple[Any, ...]:
    return (np.empty(_tile_size(plan), np.float32),)


def _dense_kernel_args(plan: RowPlan) -> tuple[int, ...]:
    return plan.block, _tile_size(plan), _tile_size(plan) // plan.block * plan.block_bytes


SELECTIONS.register("all")(Drivers(encode_all, decode_all, _tile_size, _scratch_all, _dense_kernel_args))


@compiled
def narrow_bracket(bits, keep, slack, low, count_low, high, guess, count, step):
    """Search for a top-k threshold that selects `keep` to `keep + slack` values, or the nearest that ties allow.

    Args:
        guess, count: The first threshold to try, and the number of magnitudes that reach it.
        step: The initial stride when searching for the other end of the bracket.

    Returns:
        low, count(low), high.
    """
    count_high, tries = -1, 0
    while True:
        if count >= keep:
            low, count_low = guess, count
        else:
            high, count_high = guess, count
        if high - low <= 1 or count_low <= keep + slack:
            return low, count_low, high
        tries += 1
        if count_high < 0:
            guess, step = low + step, 2 * step
        elif low == 0:
            guess, step = high - step, 2 * step
        elif tries % 4:
            guess = low + (high - low) * (count_low - keep) // (count_low - count_high)
        else:
            guess = low + (high - low) // 2
        guess = min(max(guess, low + 1), high - 1)
        count = count_reaching(bits, np.int32(guess))


@compiled
def add_and_mark(x, residual, y, threshold, masks):
    """Compute y = x + residual, and mark magnitudes that reach `threshold` in the same memory-bound pass.

    Returns:
        The largest magnitude, and the number of bits that are set.
    """
    bits = y.view(np.int32)
    whole = y.size // LANES * LANES if residual.size else 0
    top, count = np.int32(0), 0
    for base in range(0, whole, LANES):
        top = max(top, add_64(x, residual, y, base))
        mask = reaching_mask(bits, base, threshold)
        masks[base // LANES] = mask
        count += np.int64(set_bits(mask))
    if whole < y.size:
        top = max(top, add(x, residual, y, whole, y.size))
        mark(bits[whole:], threshold, masks[whole // LANES :])
        count += count_reaching(bits[whole:], threshold)
    return top, count


@compiled
def mark(bits, threshold, masks):
    """Set a mask bit for each magnitude that reaches `threshold`."""
    for base in range(0, bits.size, LANES):
        masks[base // LANES] = _threshold_mask(bits, base, threshold)


@compiled
def gather_indices(masks, size, indices):
    """Write the positions of the set mask bits in ascending order.

    Six are written at a time unconditionally, which avoids an unpredictable branch for typical masks.
    """
    written = np.uint64(0)
    for base in range(0, size, LANES):
        mask = masks[base // LANES]
        end = written + set_bits(mask)
        while True:
            for j in range(UNROLLED_INDICES):
                indices[written + np.uint64(j)] = np.uint32(np.uint64(base) + trailing_zeros(mask))
                mask &= mask - ONE
            written += np.uint64(UNROLLED_INDICES)
            if written >= end:
                break
        written = end


@compiled
def _threshold_mask(bits, base, threshold):
    if base + LANES <= bits.size:
        return reaching_mask(bits, base, threshold)
    mask = np.uint64(0)
    for i in range(base, bits.size):
        mask |= np.uint64((bits[i] & ABSOLUTE) >= threshold) << np.uint64(i - base)
    return mask


@compiled
def select_candidates(bits, keep, low, count_low, high, margin, indices, kept_bits):
    """Reduce the `count_low` candidates in `indices` to the `keep` largest. Ties go to the lowest index.

    Args:
        margin: The expected distance of the k-th largest magnitude above `low`.
        kept_bits: Overwritten with the float bits of the selected values.

    Returns:
        The k-th largest magnitude, or a lower threshold that exactly `keep` magnitudes reach.
    """
    candidates = count_low
    padded = (candidates + LANES - 1) // LANES * LANES
    for j in range(candidates):
        kept_bits[j] = bits[np.uint64(indices[j])]
    for j in range(candidates, padded):
        kept_bits[j] = 0
    if candidates > keep and high - low > 1:
        guess = min(low + margin, high - 1)
        count = count_reaching(kept_bits[:padded], np.int32(guess))
        low, count_low, _ = narrow_bracket(
            kept_bits[:padded], keep, NO_SLACK, low, count_low, high, guess, count, FINE_STEP
        )
    if count_low == keep:
        _keep_at_least(low, candidates, indices, kept_bits)
    else:
        _keep_first_ties(low, count_low - keep, candidates, indices, kept_bits)
    return low


@compiled
def _keep_at_least(low, candidates, indices, kept_bits):
    slot = np.uint64(0)
    for j in range(candidates):
        value = kept_bits[j]
        indices[slot], kept_bits[slot] = indices[j], value
        slot += np.uint64((value & ABSOLUTE) >= low)


@compiled
def _keep_first_ties(low, excess, candidates, indices, kept_bits):
    """Keep the candidates whose magnitude is at least `low`, but drop the last `excess` of those equal to `low`."""
    equals = 0
    for j in range(candidates):
        equals += np.int64((kept_bits[j] & ABSOLUTE) == low)
    room, slot = equals - excess, np.uint64(0)
    for j in range(candidates):
        value = kept_bits[j]
        equal = np.int64((value & ABSOLUTE) == low)
        indices[slot], kept_bits[slot] = indices[j], value
        slot += np.uint64(np.int64((value & ABSOLUTE) > low) | (equal & np.int64(room > 0)))
        room -= equal


@compiled
def replace_nans(bits, ranked):
    """Copy `bits` to `ranked`, replacing NaN with Inf."""
    for i in range(bits.size):
        ranked[i] = bits[i] if (bits[i] & ABSOLUTE) <= INFINITE else INFINITE


def encode_topk(
    x, residual, message, new_residual, memory, work, width, keep, index_bits, index_bytes, row_bytes, block
):
    """Encode the `keep` largest of each row of `width` values.

    An eighth of the next row is prefetched between phases. Prefetching more at once was measured to be slower.
    """
    values, indices, masks, kept_bits, ranked, row = work
    selected, ahead = kept_bits[:keep].view(np.float32), width // 8
    finite, offset, guess = True, START, FIRST_GUESS
    for start in range(0, x.size, width):
        y = new_residual[start : start + width] if new_residual.size else row
        next_row, part, old = start + width, x[start : start + width], residual[start : start + width]
        top, count = add_and_mark(part, old, y, np.int32(guess), masks)
        bits = y.view(np.int32)
        if top > INFINITE:
            replace_nans(bits, ranked[: y.size])
            bits = ranked[: y.size]
        low, count, high = narrow_bracket(bits, keep, keep // 2 + 8, START, width, ABOVE_ALL, guess, count, FIRST_STEP)
        if low != guess:
            mark(bits, np.int32(low), masks)
        prefetch_range(x, residual, new_residual, next_row, next_row + ahead)
        gather_indices(masks, y.size, indices)
        prefetch_range(x, residual, new_residual, next_row + ahead, next_row + 2 * ahead)
        low = select_candidates(bits, keep, low, count, high, MARGIN, indices, kept_bits)
        guess = max(1, low - MARGIN)
        prefetch_range(x, residual, new_residual, next_row + 2 * ahead, next_row + 3 * ahead)
        PACK(indices, keep, index_bits, index_bytes, message, offset)
        prefetch_range(x, residual, new_residual, next_row + 3 * ahead, next_row + 4 * ahead)
        finite &= FORMAT_ENCODE(selected, residual[:0], values, block, message, offset + index_bytes, memory)
        prefetch_range(x, residual, new_residual, next_row + 4 * ahead, next_row + 5 * ahead)
        for j in range(keep):
            y[np.uint64(indices[j])] = values[j]
        finite &= top < INFINITE
        offset += row_bytes
    return finite


def decode_topk(message, out, weight, accumulate, memory, work, width, keep, index_bits, index_bytes, row_bytes, block):
    """Decode rows, and return False if the indices are corrupt. Accumulating touches only the selected values."""
    values, indices, _, spare, _, _ = work
    valid, offset = True, START
    for start in range(0, out.size, width):
        place = out[start : start + width]
        if not accumulate:
            place[:] = 0
        if UNPACK(message, offset, keep, index_bits, index_bytes, place.size, indices, spare):
            FORMAT_DECODE(message, offset + index_bytes, values, block, memory)
            for j in range(keep):
                i = np.uint64(indices[j])
                place[i] = place[i] + values[j] * weight if accumulate else values[j] * weight
        else:
            valid = False
        offset += row_bytes
    return valid


def _capacity_topk(plan: RowPlan) -> int:
    return plan.keep


def _scratch_topk(plan: RowPlan) -> tuple[Any, ...]:
    indices, kept_bits = np.empty(plan.width + 2 * LANES, np.uint32), np.empty(plan.width + LANES, np.int32)
    ranked, row = np.empty(plan.width, np.int32), np.empty(plan.width, np.float32)
    masks = np.empty(plan.width // LANES + 1, np.uint64)
    return np.empty(plan.keep, np.float32), indices, masks, kept_bits, ranked, row


def _topk_kernel_args(plan: RowPlan) -> tuple[int, ...]:
    return plan.width, plan.keep, plan.index_bits, plan.index_bytes, plan.row_bytes, plan.block


SELECTIONS.register("topk")(Drivers(encode_topk, decode_topk, _capacity_topk, _scratch_topk, _topk_kernel_args))
