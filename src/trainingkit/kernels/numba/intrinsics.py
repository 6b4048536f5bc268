"""CPU operations that Numba does not expose, written as portable LLVM IR."""

from __future__ import annotations

from typing import Any

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic as _intrinsic

intrinsic: Any = _intrinsic
LANES = ir.VectorType(ir.IntType(64), 8)
BYTES = ir.VectorType(ir.IntType(8), 64)


@intrinsic
def trailing_zeros(typing_context: Any, value: Any) -> Any:
    """Return the index of the lowest set bit of a uint64, or 64 for zero."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.cttz(arguments[0], ir.IntType(1)(0))

    return types.uint64(types.uint64), emit


@intrinsic
def set_bits(typing_context: Any, value: Any) -> Any:
    """Count the set bits of a uint64."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.ctpop(arguments[0])

    return types.uint64(types.uint64), emit


@intrinsic
def reaching_mask(typing_context: Any, bits: Any, start: Any, threshold: Any) -> Any:
    """Return a uint64 whose bit j is set if the magnitude of `bits[start + j]` is at least `threshold`."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        lanes = ir.VectorType(ir.IntType(32), 64)
        values = builder.load(_emit_pointer(context, builder, signature, arguments, 0, 1, lanes), align=4)
        magnitudes = builder.and_(values, ir.Constant(lanes, [0x7FFFFFFF] * 64))
        one = builder.insert_element(ir.Constant(lanes, ir.Undefined), arguments[2], ir.IntType(32)(0))
        many = builder.shuffle_vector(one, one, ir.Constant(ir.VectorType(ir.IntType(32), 64), [0] * 64))
        return builder.bitcast(builder.icmp_signed(">=", magnitudes, many), ir.IntType(64))

    return types.uint64(bits, types.intp, types.int32), emit


@intrinsic
def add_64(typing_context: Any, x: Any, residual: Any, y: Any, start: Any) -> Any:
    """y = x + residual for 64 values from `start` on (fp32). Returns the largest magnitude, as an integer."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        floats = ir.VectorType(ir.FloatType(), 64)
        one, other, place = (_emit_pointer(context, builder, signature, arguments, k, 3, floats) for k in range(3))
        total = builder.fadd(builder.load(one, align=4), builder.load(other, align=4))
        builder.store(total, place, align=4)
        return _emit_max_magnitude(builder, total)

    return types.int32(x, residual, y, types.intp), emit


@intrinsic
def copy_64(typing_context: Any, x: Any, y: Any, start: Any) -> Any:
    """y = x for 64 values from `start` on (fp32). Returns the largest magnitude, as an integer."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        floats = ir.VectorType(ir.FloatType(), 64)
        source, place = (_emit_pointer(context, builder, signature, arguments, k, 2, floats) for k in range(2))
        values = builder.load(source, align=4)
        builder.store(values, place, align=4)
        return _emit_max_magnitude(builder, values)

    return types.int32(x, y, types.intp), emit


@intrinsic
def rotate_64(typing_context: Any, x: Any, at: Any, factors: Any, y: Any, start: Any) -> Any:
    """y[start:] = the unnormalized Hadamard transform of x[at:] * factors[start:], for 64 values (fp32).

    Returns the largest magnitude, as an integer.
    """

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        floats, indices = ir.VectorType(ir.FloatType(), 64), ir.VectorType(ir.IntType(32), 64)
        one, other, place = (
            _emit_pointer(context, builder, signature, arguments, *k, floats) for k in ((0, 1), (2, 4), (3, 4))
        )
        values = builder.fmul(builder.load(one, align=4), builder.load(other, align=4))
        for distance in (1, 2, 4, 8, 16, 32):
            partners = builder.shuffle_vector(values, values, ir.Constant(indices, [i ^ distance for i in range(64)]))
            signs = ir.Constant(floats, [-1.0 if i & distance else 1.0 for i in range(64)])
            # The product is exact, so a fused multiply-add rounds alike.
            values = builder.fadd(builder.fmul(values, signs, flags=["contract"]), partners, flags=["contract"])
        builder.store(values, place, align=4)
        return _emit_max_magnitude(builder, values)

    return types.int32(x, types.intp, factors, y, types.intp), emit


@intrinsic
def round_64(typing_context: Any, x: Any, start: Any, factor: Any, addend: Any, codes: Any, at: Any) -> Any:
    """codes[at:] = the low bytes of x[start:] * factor + addend, for 64 values (fp32)."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        floats, integers = ir.VectorType(ir.FloatType(), 64), ir.VectorType(ir.IntType(32), 64)
        firsts = (builder.insert_element(floats(ir.Undefined), each, ir.IntType(32)(0)) for each in arguments[2:4])
        factors, addends = (builder.shuffle_vector(each, each, integers([0] * 64)) for each in firsts)
        values = builder.load(_emit_pointer(context, builder, signature, arguments, 0, 1, floats), align=4)
        low = builder.trunc(builder.bitcast(builder.fadd(builder.fmul(values, factors), addends), integers), BYTES)
        builder.store(low, _emit_pointer(context, builder, signature, arguments, 4, 5, BYTES), align=1)
        return context.get_dummy_value()

    return types.void(x, types.intp, types.float32, types.float32, codes, types.intp), emit


@intrinsic
def prefetch(typing_context: Any, array: Any, index: Any) -> Any:
    """Prefetch `array[index]` into the L2 cache. An index past the end is harmless."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        emit_prefetch(builder, _emit_pointer(context, builder, signature, arguments, 0, 1, ir.IntType(8)))
        return context.get_dummy_value()

    return types.void(array, types.intp), emit


def join_64(width: int) -> Any:
    """Build the intrinsic `(codes, start, target, at)`, which packs 64 codes of `width` bits into 8 * width bytes.

    The eight codes in each 64-bit lane are merged in three steps, into groups of two, four and eight.
    """
    used_bytes = [8 * lane + part for lane in range(8) for part in range(width)]

    @intrinsic
    def join(typing_context: Any, codes: Any, start: Any, target: Any, at: Any) -> Any:
        def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            lanes = builder.load(_emit_pointer(context, builder, signature, arguments, 0, 1, LANES), align=1)
            for room in () if width == 8 else (8, 16, 32):
                used = width * room // 8
                nearer = builder.lshr(
                    builder.and_(lanes, _repeated_mask(room, used, 2 * room)), _broadcast(room - used)
                )
                lanes = builder.or_(builder.and_(lanes, _repeated_mask(0, used, 2 * room)), nearer)
            joined = _shuffle_bytes(builder, builder.bitcast(lanes, BYTES), used_bytes)
            place = _emit_pointer(context, builder, signature, arguments, 2, 3, joined.type)
            builder.store(joined, place, align=1)
            return context.get_dummy_value()

        return types.void(codes, types.intp, target, types.intp), emit

    return join


def spread_64(width: int) -> Any:
    """Build the intrinsic `(source, at, codes, start)`, which unpacks 8 * width bytes into 64 codes."""
    places = [8 * width] * 64
    for lane in range(8):
        places[8 * lane : 8 * lane + width] = range(lane * width, (lane + 1) * width)

    @intrinsic
    def spread(typing_context: Any, source: Any, at: Any, codes: Any, start: Any) -> Any:
        def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            kind = ir.VectorType(ir.IntType(8), 8 * width)
            packed = builder.load(_emit_pointer(context, builder, signature, arguments, 0, 1, kind), align=1)
            lanes = builder.bitcast(_shuffle_bytes(builder, packed, places), LANES)
            for room in () if width == 8 else (32, 16, 8):
                used = width * room // 8
                farther = builder.and_(
                    builder.shl(lanes, _broadcast(room - used)), _repeated_mask(room, used, 2 * room)
                )
                lanes = builder.or_(builder.and_(lanes, _repeated_mask(0, used, 2 * room)), farther)
            place = _emit_pointer(context, builder, signature, arguments, 2, 3, LANES)
            builder.store(lanes, place, align=1)
            return context.get_dummy_value()

        return types.void(source, types.intp, codes, types.intp), emit

    return spread


def _make_load(n_bytes: int, kind: Any) -> Any:
    @intrinsic
    def load(typing_context: Any, source: Any, at: Any) -> Any:
        def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            address = _emit_pointer(context, builder, signature, arguments, 0, 1, ir.IntType(8 * n_bytes))
            number = builder.load(address, align=1)
            return builder.zext(number, ir.IntType(kind.bitwidth))

        return kind(source, types.intp), emit

    return load


def _make_store(n_bytes: int, kind: Any) -> Any:
    @intrinsic
    def store(typing_context: Any, target: Any, at: Any, number: Any) -> Any:
        def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
            low = builder.trunc(arguments[2], ir.IntType(8 * n_bytes))
            builder.store(low, _emit_pointer(context, builder, signature, arguments, 0, 1, low.type), align=1)
            return context.get_dummy_value()

        return types.void(target, types.intp, kind), emit

    return store


load_2, load_4, load_8 = (_make_load(2, types.int32), _make_load(4, types.int32), _make_load(8, types.uint64))
"""source[at : at + n] as one little-endian number, int32 or uint64."""
store_2, store_4, store_8 = (_make_store(2, types.int32), _make_store(4, types.int32), _make_store(8, types.uint64))
"""Store the low n bytes of a number in target[at : at + n], in little-endian order."""


@intrinsic
def bits_of(typing_context: Any, number: Any) -> Any:
    """Reinterpret a float32 as an int32."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.bitcast(arguments[0], ir.IntType(32))

    return types.int32(types.float32), emit


@intrinsic
def float_of(typing_context: Any, bits: Any) -> Any:
    """Reinterpret an int32 as a float32."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.bitcast(arguments[0], ir.FloatType())

    return types.float32(types.int32), emit


@intrinsic
def move_16(typing_context: Any, target: Any, at: Any, source: Any, origin: Any) -> Any:
    """target[at : at + 16] = source[origin : origin + 16], for bytes that do not overlap."""

    def emit(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        lanes = ir.VectorType(ir.IntType(8), 16)
        value = builder.load(_emit_pointer(context, builder, signature, arguments, 2, 3, lanes), align=1)
        builder.store(value, _emit_pointer(context, builder, signature, arguments, 0, 1, lanes), align=1)
        return context.get_dummy_value()

    return types.void(target, types.intp, source, types.intp), emit


def emit_prefetch(builder: Any, address: Any) -> None:
    """Prefetch the byte at a pointer into the L2 cache."""
    number = ir.IntType(32)
    kind = ir.FunctionType(ir.VoidType(), [address.type, number, number, number])
    ask = builder.module.declare_intrinsic("llvm.prefetch", [address.type], kind)
    builder.call(ask, [address, number(0), number(2), number(1)])


def _emit_pointer(context: Any, builder: Any, signature: Any, arguments: Any, array: int, index: int, kind: Any) -> Any:
    data = context.make_array(signature.args[array])(context, builder, arguments[array]).data
    return builder.bitcast(builder.gep(data, [arguments[index]]), kind.as_pointer())


def _emit_max_magnitude(builder: Any, values: Any) -> Any:
    integers = ir.VectorType(ir.IntType(32), 64)
    magnitudes = builder.and_(builder.bitcast(values, integers), ir.Constant(integers, [0x7FFFFFFF] * 64))
    kind = ir.FunctionType(ir.IntType(32), [integers])
    largest = cgutils.get_or_insert_function(builder.module, kind, "llvm.vector.reduce.smax.v64i32")
    return builder.call(largest, [magnitudes])


def _broadcast(number: int) -> Any:
    return ir.Constant(LANES, [number] * 8)


def _repeated_mask(first: int, count: int, period: int) -> Any:
    """Return a mask with `count` bits set from bit `first`, repeated every `period` bits."""
    return _broadcast(sum(((1 << count) - 1) << start for start in range(first, 64, period)))


def _shuffle_bytes(builder: Any, source: Any, indices: list[int]) -> Any:
    """Shuffle a vector's bytes by index. An index equal to its length selects zero."""
    zeros = ir.Constant(source.type, [0] * source.type.count)
    order = ir.Constant(ir.VectorType(ir.IntType(32), len(indices)), indices)
    return builder.shuffle_vector(source, zeros, order)
