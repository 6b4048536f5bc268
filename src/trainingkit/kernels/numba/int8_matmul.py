"""The int8 matmul for AVX2 and AVX-512 in Numba; see `trainingkit.kernels.int8_matmul`.

A panel is `LANES` outputs of the weight, and a block is `INT8_BLOCK` inputs of a panel: [STEPS, LANES, 4] codes.
Panels are expanded into entries, a few at a time, so that these stay in the L2 cache. An entry is a block followed by
the initial values of its 16-bit sums, and `offsets` holds the index of its first input.
"""

from __future__ import annotations

import functools
from typing import Any

from llvmlite import ir
from numba import types
from numba.core import cgutils

from trainingkit.kernels.numba.intrinsics import emit_prefetch, intrinsic
from trainingkit.kernels.numba.options import targets
from trainingkit.kernels.numba.threads import ThreadedKernel
from trainingkit.kernels.numba.vectors import (
    FLOAT_BYTES,
    FLOATS,
    I32,
    Accumulator,
    Vector,
    broadcast,
    call,
    for_each,
    pointer,
    tile_rows,
)
from trainingkit.kernels.reference.rotation import UNSIGNED_ZERO
from trainingkit.kernels.tile_sizes import INT8_BLOCK, INT8_ENTRY_BYTES, LANES

MAX_MAGNITUDE_SUM = 255
"""Weights whose magnitudes add up to at most this have a 16-bit sum of products with any signed bytes."""
HAS_AVX512 = targets("avx512bw")
HEIGHT = 8 if HAS_AVX512 else 6
"""The tokens of a tile, whose 16-bit sums fill 12 of AVX2's 16 registers. AVX-512 also holds the 32-bit totals."""
STEPS = INT8_BLOCK // 4
REGISTER_BYTES = 64 if HAS_AVX512 else 32
PARTS = 4 * LANES // REGISTER_BYTES
"""The registers that hold one step of a panel."""
MULTIPLY_BYTES = "llvm.x86.avx512.pmaddubs.w.512" if HAS_AVX512 else "llvm.x86.avx2.pmadd.ub.sw"
MULTIPLY_SHORTS = "llvm.x86.avx512.pmaddw.d.512" if HAS_AVX512 else "llvm.x86.avx2.pmadd.wd"
OFFSET_BYTES = 8
Integers = tuple[int, ...]
BYTES, SHORTS, INTEGERS = (ir.VectorType(ir.IntType(bits), 8 * REGISTER_BYTES // bits) for bits in (8, 16, 32))


def _at(builder: Any, address: Any, offset: int, kind: Any) -> Any:
    """Return a pointer of type `kind` to the byte `offset` after an address."""
    start = builder.inttoptr(address, BYTES.element.as_pointer())
    return builder.bitcast(builder.gep(start, [I32(offset)]), kind.as_pointer())


def _advance(builder: Any, address: Any, index: Any, size: Any) -> Any:
    return builder.add(address, builder.mul(index, index.type(size) if isinstance(size, int) else size))


def _register(builder: Any, entry: Any, step: int, part: int, kind: Any) -> Any:
    """Return a pointer to the codes of one part of a panel in a step. The initial sums follow the last step."""
    return _at(builder, entry, (step * PARTS + part) * REGISTER_BYTES, kind)


def _pair_products(builder: Any, unsigned: Any, signed: Any) -> Any:
    return call(builder, MULTIPLY_BYTES, SHORTS, unsigned, signed)


def _lane_sums(builder: Any, factor: int, codes: list[Any]) -> Any:
    """Return `factor` times the sum of the codes that belong to each 16-bit lane."""
    factors = BYTES([factor] * BYTES.count)
    return functools.reduce(builder.add, (_pair_products(builder, factors, each) for each in codes))


@intrinsic
def _expand_panel(typing_context: Any, panel: Any, inputs: Any, entries: Any, offsets: Any, count: Any) -> Any:
    """Append a panel's entries to the `count` existing ones, and return their new number."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        panel, inputs, entries, offsets, first = arguments
        count = cgutils.alloca_once_value(builder, first)

        def append(block: list[list[Any]], offset: Any, steps: range) -> None:
            index = builder.load(count)
            entry = _advance(builder, entries, index, INT8_ENTRY_BYTES)
            for part, codes in enumerate(block):
                for step, each in enumerate(codes):
                    builder.store(each if step in steps else BYTES(None), _register(builder, entry, step, part, BYTES))
                excess = _lane_sums(builder, UNSIGNED_ZERO, codes[steps.start : steps.stop])
                builder.store(builder.sub(SHORTS(None), excess), _register(builder, entry, STEPS, part, SHORTS))
            builder.store(offset, _at(builder, _advance(builder, offsets, index, OFFSET_BYTES), 0, offset.type))
            builder.store(builder.add(index, index.type(1)), count)

        with for_each(builder, inputs, INT8_BLOCK) as offset:
            source = _advance(builder, panel, offset, LANES)
            block = [
                [builder.load(_register(builder, source, step, part, BYTES), align=1) for step in range(STEPS)]
                for part in range(PARTS)
            ]
            excessive = []
            for codes in block:
                magnitudes = [
                    call(builder, f"llvm.abs.v{BYTES.count}i8", BYTES, each, cgutils.false_bit) for each in codes
                ]
                limit = SHORTS([MAX_MAGNITUDE_SUM] * SHORTS.count)
                excessive.append(builder.icmp_signed(">", _lane_sums(builder, 1, magnitudes), limit))
            lanes = builder.bitcast(functools.reduce(builder.or_, excessive), ir.IntType(SHORTS.count))
            with builder.if_else(cgutils.is_not_null(builder, lanes)) as (may_overflow, fits):
                with may_overflow:
                    append(block, offset, range(STEPS // 2))
                    append(block, offset, range(STEPS // 2, STEPS))
                with fits:
                    append(block, offset, range(STEPS))
        return builder.load(count)

    return types.intp(*[types.intp] * 5), emit


def _emit_entry(builder: Any, entry: Any, tokens: list[Any], totals: Any) -> None:
    """Add the products of an entry and each token's inputs to `totals` [HEIGHT, LANES]."""
    initial = [builder.load(_register(builder, entry, STEPS, part, SHORTS)) for part in range(PARTS)]
    sums = [list(initial) for _ in tokens]
    for step in range(STEPS):
        weights = [builder.load(_register(builder, entry, step, part, BYTES)) for part in range(PARTS)]
        for token, own in zip(tokens, sums, strict=True):
            word = builder.load(_at(builder, token, 4 * step, I32), align=1)
            codes = builder.bitcast(broadcast(builder, word, INTEGERS.count), BYTES)
            for part in range(PARTS):
                own[part] = _pinned(builder, builder.add(own[part], _pair_products(builder, codes, weights[part])))
    for index, each in enumerate(each for own in sums for each in own):
        place = builder.gep(totals, [I32(index)])
        widened = call(builder, MULTIPLY_SHORTS, INTEGERS, each, SHORTS([1] * SHORTS.count))
        builder.store(builder.add(builder.load(place), widened), place)


def _pinned(builder: Any, value: Any) -> Any:
    """Return `value` through an empty assembly statement. LLVM would otherwise reorder the sums, and spill them."""
    return builder.asm(ir.FunctionType(value.type, [value.type]), "", "=v,0", [value], side_effect=True)


@intrinsic
def _multiply_tile(typing_context: Any, x: Any, panel: Any, out: Any, update: Any, first_token: Any) -> Any:
    """Store the scaled products of up to `HEIGHT` tokens and one panel.

    Args:
        x: The addresses of the input's codes and scales, and the numbers of tokens and inputs.
        panel: The addresses of its entries, offsets and scales, and the number of entries.
        out: The address of the panel's first column, the stride of a row in elements, and whether to add to it.
        update: The addresses of the left factor and of the right factor's first column, its stride, and the rank.
    """

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        (codes, token_scales, tokens, inputs), (entries, offsets, scales, count), (out, stride, accumulate) = (
            cgutils.unpack_tuple(builder, each) for each in arguments[:3]
        )
        left, right, right_stride, rank = cgutils.unpack_tuple(builder, arguments[3])
        rows = tile_rows(builder, arguments[4], HEIGHT, tokens)
        starts = [_advance(builder, codes, row, inputs) for row in rows]
        for row in rows:  # The output is rarely in the cache.
            emit_prefetch(builder, pointer(builder, out, builder.mul(row, stride), BYTES.element))
        totals = cgutils.alloca_once(builder, INTEGERS, size=HEIGHT * PARTS)
        if not HAS_AVX512:
            # Exposing the address keeps the totals in memory, which leaves the registers to the 16-bit sums.
            builder.asm(ir.FunctionType(ir.VoidType(), [totals.type]), "", "r", [totals], side_effect=True)
        for index in range(HEIGHT * PARTS):
            builder.store(INTEGERS(None), builder.gep(totals, [I32(index)]))
        with for_each(builder, count, 1) as index:
            offset = builder.load(_at(builder, _advance(builder, offsets, index, OFFSET_BYTES), 0, index.type))
            entry = _advance(builder, entries, index, INT8_ENTRY_BYTES)
            _emit_entry(builder, entry, [builder.add(start, offset) for start in starts], totals)
        weight_scales = Vector.load(builder, scales, I32(0))
        row_totals = builder.bitcast(totals, ir.VectorType(I32, LANES).as_pointer())
        results = []
        for index, row in enumerate(rows):
            total = builder.load(builder.gep(row_totals, [I32(index)]), align=REGISTER_BYTES)
            product = Vector(builder, builder.sitofp(total, FLOATS)) * weight_scales
            results.append((row, Accumulator(product * builder.load(pointer(builder, token_scales, row)))))
        with for_each(builder, rank, 1) as inner:
            values = Vector.load(builder, right, builder.mul(inner, right_stride))
            for row, result in results:
                factor = builder.load(pointer(builder, left, builder.add(builder.mul(row, rank), inner)))
                result.set(values.multiply_add(factor, result.get()))
        with builder.if_then(cgutils.is_not_null(builder, accumulate)):
            for row, result in results:
                result.set(result.get() + Vector.load(builder, out, builder.mul(row, stride)))
        for row, result in results:
            result.get().store(out, builder.mul(row, stride))
        return context.get_dummy_value()

    return types.void(x, panel, out, update, types.intp), emit


def _multiply(first: int, panels: int, thread: int, operands: tuple[Integers, ...], scratch: Any) -> None:
    x, weight, output, update = operands
    tokens, inputs = x[2:]
    codes, scales, outputs = weight
    out, stride, accumulate = output
    left, right, rank = update
    all_entries, all_offsets, max_entries, all_ends = scratch
    entries = all_entries + thread * max_entries * INT8_ENTRY_BYTES
    offsets = all_offsets + thread * max_entries * OFFSET_BYTES
    ends = all_ends[thread]
    for panel in range(panels):
        source = codes + (first + panel) * LANES * inputs
        ends[panel + 1] = _expand_panel(source, inputs, entries, offsets, ends[panel])
    for token in range(0, tokens, HEIGHT):
        for panel in range(panels):
            start = ends[panel]
            column = (first + panel) * LANES * FLOAT_BYTES
            expanded = (
                entries + start * INT8_ENTRY_BYTES,
                offsets + start * OFFSET_BYTES,
                scales + column,
                ends[panel + 1] - start,
            )
            _multiply_tile(
                x, expanded, (out + column, stride, accumulate), (left, right + column, outputs, rank), token
            )


multiply = ThreadedKernel(_multiply, "int8_matmul")
