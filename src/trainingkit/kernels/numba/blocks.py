"""Numba loop templates for formats with one scale per block. Each format supplies its arithmetic through `build`.

A few thousand values at a time are processed while they are in the L1 cache. Loops over a run of exactly 64 values are
unrolled by LLVM into a few vector instructions.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from trainingkit.kernels.numba.floats import BF16_BYTES, INFINITE, RUN, add, bf16_scale, read_bf16, write_bf16
from trainingkit.kernels.numba.intrinsics import copy_64, join_64, move_16, spread_64
from trainingkit.kernels.numba.options import START, compiled, inlined, inlined_once, specialize

Function = Callable[..., Any]


@inlined
def scale_of(values, count, max_bits):
    """Return a block's scale (0 to send nothing) and the `quant_param` of `to_code`. `build` replaces this.

    Args:
        values: The block's values, all finite. A short block is zero-padded to 64 values.
        count: The number of values in the block.
        max_bits: The bits of the largest magnitude.
    """
    return bf16_scale(max_bits, np.float32(1)), np.float32(0)


@inlined
def to_code(value, quant_param):
    """Return a value's code and the number that it represents. `build` replaces this placeholder."""
    return np.uint8(0), np.float32(0)


@inlined
def from_code(code):
    """Return the number that a code represents. `build` replaces this placeholder."""
    return np.float32(0)


BITS, ZERO, SCALE_BYTES = 4, np.uint8(0), BF16_BYTES
write_scale, read_scale = write_bf16, read_bf16
join, spread = join_64(BITS), spread_64(BITS)


def scratch(capacity, block):
    """Allocate scratch memory for one block of codes, and for 64 values in packed and in fp32 form."""
    return np.empty(block + RUN, np.uint8), np.zeros(8 * RUN, np.uint8), np.empty(RUN, np.float32)


@inlined
def fill_run(x, residual, start, stop, run):
    """Fill `run` with a zero-padded slice of x + residual, and return its largest magnitude."""
    run[:] = 0
    for i in range(start, stop):
        run[i - start] = x[i] + residual[i] if residual.size else x[i]
    return copy_64(run, run, 0)


def quantize(values, scale, quant_param, codes):
    """Quantize a block of finite values, and replace them with their errors."""
    whole = values.size // RUN * RUN
    for first in range(0, whole, RUN):
        code, part = codes[first : first + RUN], values[first : first + RUN]
        for j in range(RUN):
            code[j], number = to_code(part[j], quant_param)
            part[j] = part[j] - number * scale
    for i in range(whole, values.size):
        codes[i], number = to_code(values[i], quant_param)
        values[i] = values[i] - number * scale


def pack(codes, count, packed, message, offset):
    """Write `count` codes, least significant bit first, and pad the last byte with zeros."""
    whole = count // RUN * RUN
    for first in range(0, whole, RUN):
        join(codes, first, message, offset + first * BITS // 8)
    if whole < count:
        codes[count : whole + RUN] = 0
        join(codes, whole, packed, 0)
        copy_bytes(packed, START, message, offset + whole * BITS // 8, ((count - whole) * BITS + 7) // 8)


def unpack(message, offset, count, packed, codes):
    """Read `count` packed codes into one byte each."""
    whole = count // RUN * RUN
    for first in range(0, whole, RUN):
        spread(message, offset + first * BITS // 8, codes, first)
    if whole < count:
        copy_bytes(message, offset + whole * BITS // 8, packed, START, ((count - whole) * BITS + 7) // 8)
        spread(packed, 0, codes, whole)


def dequantize(codes, scale, out):
    """Dequantize codes into `out`."""
    whole = out.size // RUN * RUN
    for first in range(0, whole, RUN):
        part, place = codes[first : first + RUN], out[first : first + RUN]
        for j in range(RUN):
            place[j] = from_code(part[j]) * scale
    for i in range(whole, out.size):
        out[i] = from_code(codes[i]) * scale


@inlined
def copy_bytes(source, origin, target, at, count):
    """target[at : at + count] = source[origin : origin + count]."""
    whole = count // 16 * 16
    for i in range(0, whole, 16):
        move_16(target, at + i, source, origin + i)
    for i in range(whole, count):
        target[at + i] = source[origin + i]


def measure(x, residual, errors, start, stop):
    """Add the residual to a block, and return whether it is finite, its scale and its `quant_param`."""
    top = add(x, residual, errors, start, stop)
    if top >= INFINITE:
        return False, np.float32(0), np.float32(0)
    scale, gauge = scale_of(errors[start:stop], stop - start, top)
    return True, scale, gauge


def put_block(values, count, finite, scale, quant_param, codes, packed, message, offset):
    """Write a block's scale and codes. If all its values are finite, replace them with their errors."""
    if finite:
        quantize(values, scale, quant_param, codes)
    else:
        codes[:count] = ZERO
    write_scale(scale, message, offset)
    pack(codes, count, packed, message, offset + SCALE_BYTES)


def encode_long(x, residual, errors, block, message, offset, memory):
    """Encode blocks of at least 64 values.

    The next block's scale is computed before the current block is quantized, to hide memory latency.
    """
    codes, packed, _ = memory
    stop = min(errors.size, block)
    finite, scale, gauge = measure(x, residual, errors, START, stop)
    all_finite = finite
    for start in range(0, errors.size, block):
        after, ahead = min(errors.size, stop + block), (True, np.float32(0), np.float32(0))
        if after > stop:
            ahead = measure(x, residual, errors, stop, after)
        put_block(errors[start:stop], stop - start, finite, scale, gauge, codes, packed, message, offset)
        offset += SCALE_BYTES + ((stop - start) * BITS + 7) // 8
        stop = after
        finite, scale, gauge = ahead
        all_finite &= finite
    return all_finite


def encode_short(x, residual, errors, message, offset, memory):
    """Encode one block of fewer than 64 values. Padding it with zeros is faster than variable-length loops."""
    codes, packed, run = memory
    count = errors.size
    top = fill_run(x, residual, 0, count, run)
    scale, gauge = scale_of(run, count, top) if top < INFINITE else (np.float32(0), np.float32(0))
    put_block(run, count, top < INFINITE, scale, gauge, codes, packed, message, offset)
    for i in range(count):
        errors[i] = run[i]
    return top < INFINITE


def encode(x, residual, errors, block, message, offset, memory):
    """See `Format.encode`."""
    n, rest, block_bytes = errors.size, errors.size % block, SCALE_BYTES + block * BITS // 8
    long = (n if rest == 0 or rest >= RUN else n - rest) if block >= RUN else 0
    finite = True
    if long:
        finite = encode_long(x[:long], residual[:long], errors[:long], block, message, offset, memory)
    offset += long // block * block_bytes
    for start in range(long, n, block):
        stop = min(n, start + block)
        finite &= encode_short(x[start:stop], residual[start:stop], errors[start:stop], message, offset, memory)
        offset += block_bytes
    return finite


def decode(message, offset, out, block, memory):
    """See `Format.decode`."""
    codes, packed, _ = memory
    for start in range(0, out.size, block):
        stop = min(out.size, start + block)
        unpack(message, offset + SCALE_BYTES, stop - start, packed, codes)
        dequantize(codes, read_scale(message, offset), out[start:stop])
        offset += SCALE_BYTES + ((stop - start) * BITS + 7) // 8


def build(
    tag: str, bits: int, scale_of: Function, to_code: Function, from_code: Function, **names: Any
) -> list[Function]:
    """Return the fields of a `Format`, by specializing this module's templates with its functions and constants.

    Args:
        tag: The format's name.
        bits: Bits per code, from 1 to 8.
        scale_of, to_code, from_code: Compiled replacements for the placeholders in this module.
        names: Globals to override: `ZERO` (the code of zero) and, if the scale is not bf16, `SCALE_BYTES`,
            `write_scale` and `read_scale`.
    """
    names |= {"scale_of": scale_of, "to_code": to_code, "from_code": from_code}
    names |= {"BITS": bits, "join": join_64(bits), "spread": spread_64(bits)}
    for part in (quantize, pack, unpack, dequantize, measure, put_block):
        names[part.__name__] = inlined(specialize(part, tag, **names))
    for part in (encode_long, encode_short):
        names[part.__name__] = compiled(specialize(part, tag, **names))
    return [scratch, *(inlined_once(specialize(part, tag, **names)) for part in (encode, decode))]
