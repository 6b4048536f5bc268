"""The Numba code of `kernels.low_rank`. Its decoder multiplies the factors as integers, and sums all ranks in one pass.

An element of P Q^T is an integer dot product times two scales, and is exact in fp32 (`codec.low_rank`). The decoder
therefore gives the same bits as an fp32 matmul. AVX2 multiplies and adds bytes four times as fast as floats, and the
dot products fit into int16, since 8 * 8 * 256 < 2**15.

The output is computed in tiles of `HEIGHT` x `WIDTH` elements. The factors are unpacked into pairs of adjacent codes:

    left     [1 + rank / 2, HEIGHT] int32     two signed levels, twice; row 0 cancels the offset of the codes in `right`
    right    [tiles, rank / 2, WIDTH] uint16  two unsigned codes
"""

from __future__ import annotations

from typing import Any

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils

from trainingkit.kernels.numba.floats import INFINITE, bf16_scale, inverse_of, largest, nearest_integer
from trainingkit.kernels.numba.intrinsics import bits_of, float_of, intrinsic, load_2, prefetch, store_2
from trainingkit.kernels.numba.options import START, compiled, driver

HEIGHT, WIDTH = 4, 32
"""The dot products of a tile fill half of AVX2's registers."""
SCALE_BYTES, GROUP = 2, 8
"""A row of a factor is a bf16 scale followed by groups of eight codes, each of which fills whole bytes."""

LANES = 16
I16, I32 = ir.IntType(16), ir.IntType(32)
BYTES, SHORTS = ir.VectorType(ir.IntType(8), 2 * LANES), ir.VectorType(I16, LANES)
FLOATS = ir.VectorType(ir.FloatType(), LANES)


def _emit_address(builder: Any, data: Any, index: Any, offset: int, kind: Any) -> Any:
    return builder.bitcast(builder.gep(data, [builder.add(index, index.type(offset))]), kind.as_pointer())


def _emit_splat(builder: Any, value: Any, count: int) -> Any:
    one = builder.insert_element(ir.Constant(ir.VectorType(value.type, count), ir.Undefined), value, I32(0))
    return builder.shuffle_vector(one, one, ir.Constant(ir.VectorType(I32, count), [0] * count))


def _emit_pair_products(context: Any, builder: Any, unsigned: Any, signed: Any) -> Any:
    """Multiply the two bytes in each 16-bit lane of both vectors, and add the two products."""
    if "+avx2" in context.codegen().magic_tuple()[2].split(","):
        kind = ir.FunctionType(SHORTS, [BYTES, BYTES])
        function = cgutils.get_or_insert_function(builder.module, kind, "llvm.x86.avx2.pmadd.ub.sw")
        return builder.call(function, [builder.bitcast(unsigned, BYTES), builder.bitcast(signed, BYTES)])
    eight = ir.Constant(SHORTS, [8] * LANES)  # Numba can be configured to compile for a generic CPU.
    low = builder.mul(
        builder.lshr(builder.shl(unsigned, eight), eight), builder.ashr(builder.shl(signed, eight), eight)
    )
    return builder.add(low, builder.mul(builder.lshr(unsigned, eight), builder.ashr(signed, eight)))


def _emit_dot_products(context: Any, builder: Any, left: Any, right: Any, pairs: Any) -> dict[tuple[int, int], Any]:
    """Return a tile's dot products, as one int16 vector for each row and first column."""

    def left_pair(index: Any, row: int) -> Any:
        pair = builder.load(_emit_address(builder, left, index, row, I32))
        return builder.bitcast(_emit_splat(builder, pair, LANES // 2), SHORTS)

    places = [(row, column) for row in range(HEIGHT) for column in range(0, WIDTH, LANES)]
    sums = {place: cgutils.alloca_once_value(builder, left_pair(pairs.type(0), place[0])) for place in places}
    with cgutils.for_range(builder, pairs) as loop:
        in_left, in_right = (builder.mul(loop.index, pairs.type(size)) for size in (HEIGHT, WIDTH))
        for (row, column), total in sums.items():
            codes = builder.load(_emit_address(builder, right, in_right, column, SHORTS), align=2)
            products = _emit_pair_products(context, builder, codes, left_pair(in_left, HEIGHT + row))
            builder.store(builder.add(builder.load(total), products), total)
    return {place: builder.load(total) for place, total in sums.items()}


@intrinsic
def add_tile(typing_context: Any, arrays: Any, pairs: Any, stride: Any, keep: Any, weight: Any, scale: Any) -> Any:
    """Compute `out = (out + weight * P Q^T) * scale` for one tile. Unless `keep` is set, `out` starts at zero.

    `arrays` holds left, its scales, right, its scales and `out`, each starting at the tile.
    """

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        values = zip(signature.args[0], cgutils.unpack_tuple(builder, arguments[0]), strict=True)
        left, left_scales, right, right_scales, out = (
            context.make_array(kind)(context, builder, value).data for kind, value in values
        )
        pairs, stride, keep = arguments[1:4]
        weight, scale = (_emit_splat(builder, value, LANES) for value in arguments[4:])
        zero, nothing = pairs.type(0), ir.Constant(FLOATS, [-0.0] * LANES)  # Adding -0 preserves the sign of a zero.
        for (row, column), dots in _emit_dot_products(context, builder, left, right, pairs).items():
            row_scale = builder.load(_emit_address(builder, left_scales, zero, row, FLOATS.element))
            column_scales = builder.load(_emit_address(builder, right_scales, zero, column, FLOATS), align=4)
            product = builder.fmul(builder.sitofp(dots, FLOATS), column_scales)
            product = builder.fmul(builder.fmul(product, _emit_splat(builder, row_scale, LANES)), weight)
            place = _emit_address(builder, out, builder.mul(stride, stride.type(row)), column, FLOATS)
            old = builder.select(keep, builder.load(place, align=4), nothing)
            builder.store(builder.fmul(builder.fadd(old, product), scale), place, align=4)
        return context.get_dummy_value()

    return types.void(arrays, types.intp, types.intp, types.boolean, types.float32, types.float32), emit


@compiled
def unpack_row(message, start, bits, codes):
    """Write one row of a factor to `codes` as pairs of bytes, and return its scale."""
    scale, mask = float_of(np.int32(load_2(message, start) << 16)), (1 << bits) - 1
    if scale == 0:  # A negative level would give -0, where a matmul gives +0.
        for pair in range(codes.size):
            codes[pair] = 0x0101 << bits - 1
        return scale
    for group in range(codes.size // (GROUP // 2)):
        at = start + SCALE_BYTES + group * bits
        word = np.int64(load_2(message, at)) | np.int64(load_2(message, at + bits - 2)) << 8 * (bits - 2)
        for pair in range(GROUP // 2):
            codes[np.uint64(group * (GROUP // 2) + pair)] = word & mask | (word >> bits & mask) << 8
            word >>= 2 * bits
    return scale


@compiled
def unpack_left(message, start, count, bits, codes, left, scales):
    """Unpack `count` quantized rows of the left factor P, at most `HEIGHT`."""
    offset = 1 << bits - 1
    for row in range(count):
        scales[row] = unpack_row(message, start + row * (SCALE_BYTES + codes.size * bits // 4), bits, codes)
        total = -2 * offset * codes.size
        for pair in range(codes.size):
            both = np.int64(codes[pair])
            total += (both & 0xFF) + (both >> 8)
            # The bytes' highest bits keep the subtraction from borrowing across them.
            left[np.uint64((1 + pair) * HEIGHT + row)] = (((both | 0x8080) - offset * 0x0101) ^ 0x8080) * 0x10001
        left[row] = (-offset * total & 0xFFFF) * 0x10001


@compiled
def unpack_right(message, start, count, bits, codes, right, scales):
    """Unpack all `count` quantized rows of the right factor Q."""
    for column in range(count):
        scales[column] = unpack_row(message, start + column * (SCALE_BYTES + codes.size * bits // 4), bits, codes)
        first = column // WIDTH * WIDTH * codes.size + column % WIDTH
        for pair in range(codes.size):
            right[np.uint64(first + pair * WIDTH)] = codes[pair]


@compiled
def copy_tile(source, source_stride, target, target_stride, height, width):
    """Copy the part of a tile that lies within the matrix."""
    for row in range(height):
        for column in range(width):
            target[row * target_stride + column] = source[row * source_stride + column]


def sum_products(messages, weights, scale, accumulate, out, rows, columns, bits, memory):
    """See `kernels.low_rank.sum_products`. `out` is flat, and `memory` comes from `scratch`."""
    codes, left, left_scales, rights, right_scales, edge = memory
    pairs, last = codes.size, weights.size - 1
    row_bytes = SCALE_BYTES + pairs * bits // 4
    for sender in range(weights.size):
        unpack_right(messages[sender], rows * row_bytes, columns, bits, codes, rights[sender], right_scales[sender])
    for row in range(START, rows, HEIGHT):
        height = min(HEIGHT, rows - row)
        for sender in range(weights.size):
            unpack_left(messages[sender], row * row_bytes, height, bits, codes, left, left_scales)
            keep, factor = accumulate or sender > 0, scale if sender == last else np.float32(1)
            right, scales, weight = rights[sender], right_scales[sender], weights[sender]
            for column in range(START, columns, WIDTH):
                width, place = min(WIDTH, columns - column), out[row * columns + column :]
                if sender == last:
                    for line in range(0, HEIGHT * WIDTH, LANES):
                        prefetch(out, (row + HEIGHT) * columns + column * HEIGHT + line)
                is_whole = height == HEIGHT and width == WIDTH
                if not is_whole:
                    copy_tile(place, columns, edge, START + WIDTH, height, width)
                arrays = (left, left_scales, right[column * pairs :], scales[column:], place if is_whole else edge)
                add_tile(arrays, pairs, columns if is_whole else WIDTH, keep, weight, factor)
                if not is_whole:
                    copy_tile(edge, START + WIDTH, place, columns, height, width)


def scratch(senders: int, columns: int, rank: int) -> tuple[Any, ...]:
    """Allocate the unpacked factors of `sum_products`, and a tile for the matrix's edges."""
    pairs, padded = rank // 2, columns + -columns % WIDTH
    return (
        np.empty(pairs, np.uint16),
        np.zeros((1 + pairs) * HEIGHT, np.int32),
        np.zeros(HEIGHT, np.float32),
        np.zeros((senders, padded * pairs), np.uint16),
        np.zeros((senders, padded), np.float32),
        np.zeros(HEIGHT * WIDTH, np.float32),
    )


def add_and_sketch(x, residual, y, sketch):
    """See `kernels.low_rank.add_and_sketch`. All arrays are flat."""
    for start in range(0, y.size, sketch.size):
        one, other, total = x[start:], residual[start:], y[start : start + sketch.size]
        for i in range(total.size):
            value = one[i] + other[i]
            total[i] = value
            sketch[i] += value


def quantize_rows(factors, bits, dropped_bits, min_scale, max_scale, message, codes):
    """See `kernels.low_rank.quantize_rows`. `codes` has room for one row."""
    offset, row_bytes = np.int32(1 << bits - 1), SCALE_BYTES + codes.size * bits // 8
    levels, finite = np.float32(offset - 1), True
    for row in range(len(factors)):
        values, at = factors[row], row * row_bytes
        top = largest(values.view(np.int32))
        scale = bf16_scale(top, levels)
        rounded = ((bits_of(scale) >> 16) + (1 << dropped_bits - 1)) >> dropped_bits << dropped_bits
        finite &= top < INFINITE and rounded <= max_scale
        store_2(message, at, np.int32(rounded if min_scale <= rounded <= max_scale else 0))
        inverse = inverse_of(scale)
        for i in range(codes.size):
            level = min(max(nearest_integer(values[i] * inverse), -levels), levels)
            codes[i] = np.int32(level if top < INFINITE else np.float32(0)) + offset
        for group in range(codes.size // GROUP):
            word, first = 0, at + SCALE_BYTES + group * bits
            for i in range(GROUP):
                word |= codes[np.uint64(group * GROUP + i)] << i * bits
            store_2(message, first, np.int32(word))
            store_2(message, first + bits - 2, np.int32(word >> 8 * (bits - 2)))
    return finite


SUM_PRODUCTS, ADD_AND_SKETCH, QUANTIZE_ROWS = (
    driver(template, "low_rank") for template in (sum_products, add_and_sketch, quantize_rows)
)
