"""Selections in Triton: their kernels, and the host functions that arrange tiles and launch them.

Under `all`, each program handles a few blocks of one row.

Under `topk`, each program handles one row, and keeps exactly its `keep` largest magnitudes, breaking ties by lowest
index. The k-th largest magnitude is built from its highest bit down, in 31 passes: a bit stays set if at least `keep`
magnitudes reach the value so far. Prefix sums then give each kept value its output slot. A block of kept values can
come from any lanes of the row, so values and indices pass through scratch memory (8 bytes per value), with a barrier
between the writes and the reads.

Each codec has one compiled encoder and one decoder, whatever the length and the alignment of its tensors. The
self-check therefore verifies the binaries that real messages use, and none is compiled during training. Only a `topk`
row that is shorter than its chunk needs others, and the exchanges send whole chunks.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
import triton.language as tl
from torch import Tensor

from trainingkit.core.registry import Registry
from trainingkit.kernels.interface import RowPlan
from trainingkit.kernels.triton.bits import INFINITE, magnitude_of
from trainingkit.kernels.triton.formats import FORMATS
from trainingkit.kernels.triton.options import MAX_TILE, jit, jit_for_any, lanes, launch
from trainingkit.kernels.triton.packings import PACKINGS

UNBLOCKED_WIDTH = 1024
"""Values per tile row for formats that have no blocks."""
MIN_LANES = 8

TILE = 2048
PER_THREAD = 8
"""With 16 values per thread, their masks overflow the scalar registers of AMD GPUs."""


@dataclass(frozen=True)
class Selection:
    """The host functions that launch a selection's kernels.

    Args:
        fits: `(plan) -> bool`, whether the plan fits within one program's tile.
        encode: `(plan, x, residual, message, new_residual, flag)`. The [1] int32 flag is set on NaN or Inf input.
        decode: `(plan, message, out, weight, accumulate, flag)`. The flag is set if the message is corrupt.
    """

    fits: Callable[[RowPlan], bool]
    encode: Callable[[RowPlan, Tensor, Tensor | None, Tensor, Tensor | None, Tensor], None]
    decode: Callable[[RowPlan, Tensor, Tensor, float, bool, Tensor], None]


SELECTIONS: Registry[Selection] = Registry("Triton selection", "trainingkit.kernels.triton.selections")


class Tiling(NamedTuple):
    """A tile of `BLOCKS` rows and `LANES` lanes. Each row encodes `block` values in `block_bytes` bytes."""

    block: int
    block_bytes: int
    BLOCKS: int
    LANES: int

    @property
    def size(self) -> int:
        """The total number of lanes."""
        return self.BLOCKS * self.LANES

    def constants(self) -> dict[str, int]:
        """Return the tile's compile-time constants."""
        return {"BLOCKS": self.BLOCKS, "LANES": self.LANES}


def tiling(plan: RowPlan, count: int, wanted: int) -> Tiling:
    """Choose a tile of about `wanted` lanes for a row of `count` values."""
    block, block_bytes = plan.block, plan.block_bytes
    if block == 1:
        block, block_bytes = UNBLOCKED_WIDTH, UNBLOCKED_WIDTH * plan.bits // 8
    width = lanes(min(block, count), MIN_LANES)
    needed = lanes(-(-count // block))
    return Tiling(block, block_bytes, min(needed, max(wanted // width, 1)), width)


def fits_blocks(plan: RowPlan) -> bool:
    """Return whether one block fits in a program's tile."""
    return tiling(plan, plan.keep, 1).size <= MAX_TILE


@jit
def tile_of_row(width, block, BLOCKS: tl.constexpr, LANES: tl.constexpr):
    """Return this program's row, its block indices and lengths, and its row offsets with their validity mask."""
    first = tl.program_id(0).to(tl.int64) * BLOCKS
    number = first + tl.arange(0, BLOCKS)[:, None]
    lane = tl.arange(0, LANES)[None, :]
    length = tl.minimum(width - number * block, block).to(tl.int32)
    return tl.program_id(1).to(tl.int64), number, length, number * block + lane, lane < length


@jit_for_any("x", "residual", "message", "new_residual", "flag", "has_old", "has_new", "width", "row_bytes")
def encode_tile(
    x,
    residual,
    message,
    new_residual,
    flag,
    has_old,
    has_new,
    width,
    row_bytes,
    block,
    block_bytes,
    FORMAT: tl.constexpr,
    BITS: tl.constexpr,
    BLOCKS: tl.constexpr,
    LANES: tl.constexpr,
):
    """See `Kernel.encode`, for one tile."""
    row, number, length, offset, valid = tile_of_row(width, block, BLOCKS, LANES)
    at = row * width + offset
    y = tl.load(x + at, mask=valid, other=0.0)
    if has_old != 0:
        y += tl.load(residual + at, mask=valid, other=0.0)
    tl.store(flag, 1, mask=tl.max(tl.max(magnitude_of(y), axis=1), axis=0) >= INFINITE)
    sent = FORMAT(y, message + row * row_bytes + number * block_bytes, length, BITS)
    if has_new != 0:
        tl.store(new_residual + at, y - sent, mask=valid)


@jit_for_any("message", "out", "weight", "accumulate", "width", "row_bytes")
def decode_tile(
    message,
    out,
    weight,
    accumulate,
    width,
    row_bytes,
    block,
    block_bytes,
    FORMAT: tl.constexpr,
    BITS: tl.constexpr,
    BLOCKS: tl.constexpr,
    LANES: tl.constexpr,
):
    """See `Kernel.decode`, for one tile."""
    row, number, length, offset, valid = tile_of_row(width, block, BLOCKS, LANES)
    at = row * width + offset
    value = FORMAT(message + row * row_bytes + number * block_bytes, length, LANES, BITS) * tl.load(weight)
    if accumulate != 0:
        value = tl.load(out + at, mask=valid, other=0.0) + value
    tl.store(out + at, value, mask=valid)


def _dense_tiling(plan: RowPlan) -> Tiling:
    """Return a full tile even for a short row, so that all lengths share one binary."""
    return tiling(plan, max(plan.width, TILE), TILE)


def _encoder_operands(
    x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None, flag: Tensor
) -> tuple[Tensor | int, ...]:
    """Return an encoder's first arguments. `x` takes the place of a missing residual, which is never accessed."""
    old = x if residual is None else residual
    new = x if new_residual is None else new_residual
    return x, old, message, new, flag, int(residual is not None), int(new_residual is not None)


def _launch_grid(plan: RowPlan, tiles: Tiling, n: int) -> tuple[int, int]:
    blocks = -(-plan.width // tiles.block)
    return -(-blocks // tiles.BLOCKS), n // plan.width


def encode_all(
    plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None, flag: Tensor
) -> None:
    """See `Selection.encode`."""
    tiles = _dense_tiling(plan)
    operands = _encoder_operands(x, residual, message, new_residual, flag)
    numbers = (plan.width, plan.row_bytes, tiles.block, tiles.block_bytes)
    constants = {"FORMAT": FORMATS.get(plan.format).encode, "BITS": plan.bits} | tiles.constants()
    grid = _launch_grid(plan, tiles, x.numel())
    launch(encode_tile, grid, tiles.size, *operands, *numbers, per_thread=PER_THREAD, **constants)


def decode_all(plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool, flag: Tensor) -> None:
    """Launch the decoder. The flag is never set, because a dense message has no indices to corrupt."""
    tiles = _dense_tiling(plan)
    numbers = (plan.width, plan.row_bytes, tiles.block, tiles.block_bytes)
    constants = {"FORMAT": FORMATS.get(plan.format).decode, "BITS": plan.bits} | tiles.constants()
    grid, factor = _launch_grid(plan, tiles, out.numel()), out.new_full((1,), weight)
    arguments = (message, out, factor, int(accumulate), *numbers)
    launch(decode_tile, grid, tiles.size, *arguments, per_thread=PER_THREAD, **constants)


SELECTIONS.register("all")(Selection(fits_blocks, encode_all, decode_all))


@jit
def kth_largest(magnitude, keep):
    """Return the `keep`-th largest of [lanes] int32 magnitudes. Unused lanes must hold -1."""
    threshold = keep * 0
    for step in range(31):
        candidate = threshold | (1 << (30 - step))
        count = tl.sum((magnitude >= candidate).to(tl.int32), axis=0)
        threshold = tl.where(count >= keep, candidate, threshold)
    return threshold


@jit
def select_largest(magnitude, keep):
    """Return the mask of kept lanes and their output slots, which ascend from 0 to keep - 1."""
    threshold = kth_largest(magnitude, keep)
    above = (magnitude > threshold).to(tl.int32)
    equal = (magnitude == threshold).to(tl.int32)
    room = keep - tl.sum(above, axis=0)
    above_before = tl.cumsum(above, axis=0) - above
    equal_before = tl.cumsum(equal, axis=0) - equal
    chosen = (above > 0) | ((equal > 0) & (equal_before < room))
    return chosen, above_before + tl.minimum(equal_before, room)


@jit
def blocks_of_slots(keep, block, BLOCKS: tl.constexpr, LANES: tl.constexpr):
    """Split `keep` values into blocks. Return block indices, block lengths, value positions and a validity mask."""
    number = tl.arange(0, BLOCKS)[:, None]
    lane = tl.arange(0, LANES)[None, :]
    length = tl.minimum(keep - number * block, block)
    return number, length, number * block + lane, lane < length


@jit_for_any("x", "residual", "message", "new_residual", "flag", "has_old", "has_new")
def encode_row(
    x,
    residual,
    message,
    new_residual,
    flag,
    has_old,
    has_new,
    values,
    indices,
    marks,
    width,
    keep,
    row_bytes,
    index_bytes,
    block,
    block_bytes,
    FORMAT: tl.constexpr,
    PACK: tl.constexpr,
    BITS: tl.constexpr,
    INDEX_BITS: tl.constexpr,
    BLOCKS: tl.constexpr,
    LANES: tl.constexpr,
    WIDTH: tl.constexpr,
    SLOTS: tl.constexpr,
    FLAGS: tl.constexpr,
):
    """See `Kernel.encode`, for one row."""
    row = tl.program_id(0).to(tl.int64)
    lane = tl.arange(0, WIDTH)
    inside = lane < width
    y = tl.load(x + row * width + lane, mask=inside, other=0.0)
    # Masks take the place of branches, with which the compiler spills registers on some GPUs.
    # Triton's interpreter would turn `mask & scalar` into integers.
    old = tl.load(residual + row * width + lane, mask=tl.where(has_old != 0, inside, False), other=0.0)
    y = tl.where(has_old != 0, y + old, y)  # Adding zero would change the sign of -0.
    # Storing before the selection saves registers. The chosen lanes are overwritten after the barrier.
    tl.store(new_residual + row * width + lane, y, mask=tl.where(has_new != 0, inside, False))
    magnitude = tl.minimum(magnitude_of(y), INFINITE)
    tl.store(flag, 1, mask=tl.max(magnitude, axis=0) >= INFINITE)
    chosen, slot = select_largest(tl.where(inside, magnitude, -1), keep)
    tl.store(values + row * keep + slot, y, mask=chosen)
    tl.store(indices + row * keep + slot, lane, mask=chosen)
    tl.debug_barrier()
    place = message + row * row_bytes
    number, length, position, valid = blocks_of_slots(keep, block, BLOCKS, LANES)
    selected = tl.load(values + row * keep + position, mask=valid, other=0.0)
    sent = FORMAT(selected, place + index_bytes + number * block_bytes, length, BITS)
    home = tl.load(indices + row * keep + position, mask=valid, other=0)
    tl.store(new_residual + row * width + home, selected - sent, mask=tl.where(has_new != 0, valid, False))
    slots = tl.arange(0, SLOTS)
    index = tl.load(indices + row * keep + slots, mask=slots < keep, other=0)
    PACK(index, slots, keep, place, marks + row * FLAGS, index_bytes, INDEX_BITS, FLAGS)


@jit_for_any("message", "out", "flag", "accumulate")
def decode_row(
    message,
    out,
    flag,
    indices,
    weight,
    accumulate,
    width,
    keep,
    row_bytes,
    index_bytes,
    block,
    block_bytes,
    FORMAT: tl.constexpr,
    UNPACK: tl.constexpr,
    BITS: tl.constexpr,
    INDEX_BITS: tl.constexpr,
    BLOCKS: tl.constexpr,
    LANES: tl.constexpr,
    WIDTH: tl.constexpr,
    SLOTS: tl.constexpr,
    FLAGS: tl.constexpr,
):
    """See `Kernel.decode`, for one row."""
    row = tl.program_id(0).to(tl.int64)
    place, room = message + row * row_bytes, indices + row * keep
    unpacked = UNPACK(tl.arange(0, SLOTS), keep, place, room, index_bytes, INDEX_BITS, FLAGS)
    if accumulate == 0:
        lane = tl.arange(0, WIDTH)
        tl.store(out + row * width + lane, 0.0, mask=lane < width)
    tl.debug_barrier()
    number, length, position, valid = blocks_of_slots(keep, block, BLOCKS, LANES)
    readable = valid & (position * 0 + unpacked == keep)
    index = tl.load(room + position, mask=readable, other=0)
    before = tl.load(room + position - 1, mask=readable & (position > 0), other=-1)
    sound = readable & (index > before) & (index < width)
    n_sound = tl.sum(tl.sum(sound.to(tl.int32), axis=1), axis=0)
    tl.store(flag, 1, mask=n_sound < keep)
    value = FORMAT(place + index_bytes + number * block_bytes, length, LANES, BITS) * tl.load(weight)
    target = out + row * width + index
    if accumulate != 0:
        value = tl.load(target, mask=sound, other=0.0) + value
    tl.store(target, value, mask=sound)


def _row_tiling(plan: RowPlan) -> Tiling:
    return tiling(plan, plan.keep, MAX_TILE)


def fits_topk(plan: RowPlan) -> bool:
    """Return whether one program can hold the row, its kept values and its index bitmap."""
    tiles, flags = _row_tiling(plan), PACKINGS.get(plan.packing).flags(plan)
    whole_row = tiles.BLOCKS * tiles.block >= plan.keep
    return fits_blocks(plan) and whole_row and max(lanes(plan.width), lanes(flags)) <= MAX_TILE


def _topk_constants(plan: RowPlan, tiles: Tiling) -> dict[str, Any]:
    flags = PACKINGS.get(plan.packing).flags(plan)
    sizes = {"WIDTH": lanes(plan.width), "SLOTS": lanes(plan.keep, 8), "FLAGS": lanes(flags, 8)}
    return {"BITS": plan.bits, "INDEX_BITS": plan.index_bits} | sizes | tiles.constants()


def _topk_kernel_args(plan: RowPlan, tiles: Tiling) -> tuple[int, ...]:
    return plan.width, plan.keep, plan.row_bytes, plan.index_bytes, tiles.block, tiles.block_bytes


def encode_topk(
    plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None, flag: Tensor
) -> None:
    """See `Selection.encode`."""
    tiles, rows = _row_tiling(plan), x.numel() // plan.width
    constants = _topk_constants(plan, tiles)
    values = x.new_empty(rows * plan.keep)
    indices = x.new_empty(rows * plan.keep, dtype=torch.int32)
    marks = x.new_empty(rows * constants["FLAGS"], dtype=torch.int32)
    operands = _encoder_operands(x, residual, message, new_residual, flag)
    forms = {"FORMAT": FORMATS.get(plan.format).encode, "PACK": PACKINGS.get(plan.packing).pack}
    arguments = (*operands, values, indices, marks, *_topk_kernel_args(plan, tiles))
    launch(encode_row, (rows,), constants["WIDTH"], *arguments, per_thread=PER_THREAD, **forms, **constants)


def decode_topk(plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool, flag: Tensor) -> None:
    """See `Selection.decode`."""
    tiles, rows = _row_tiling(plan), out.numel() // plan.width
    constants = _topk_constants(plan, tiles)
    indices = out.new_empty(rows * plan.keep, dtype=torch.int32)
    forms = {"FORMAT": FORMATS.get(plan.format).decode, "UNPACK": PACKINGS.get(plan.packing).unpack}
    factor = out.new_full((1,), weight)
    arguments = (message, out, flag, indices, factor, int(accumulate), *_topk_kernel_args(plan, tiles))
    launch(decode_row, (rows,), constants["WIDTH"], *arguments, **forms, **constants)


SELECTIONS.register("topk")(Selection(fits_topk, encode_topk, decode_topk))
