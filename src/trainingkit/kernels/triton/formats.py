"""Number formats in Triton. `trainingkit.kernels.reference.formats` has their arithmetic and its proofs.

Rounding to bf16 and fp8 uses integer arithmetic on the float's bits, because conversion instructions differ between
GPUs.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import triton.language as tl

from trainingkit.core.registry import Registry
from trainingkit.kernels.triton.bits import (
    ABSOLUTE,
    INFINITE,
    UPPER_HALF,
    bf16_scale,
    finite_blocks,
    inverse_of,
    magnitude_of,
    nearest_integer,
    read_bf16,
    read_bits,
    write_bf16,
    write_bits,
)
from trainingkit.kernels.triton.options import jit

LARGEST_BF16 = tl.constexpr(0x7F7F0000)

NOT_A_NUMBER = tl.constexpr(0x7FC00000)

# The constants of `ternary`
FIXED_POINT_BITS = tl.constexpr(12)
MIN_EXPONENT = tl.constexpr(-64)
SCALE_SHIFT = tl.constexpr(21)
SCALE_HALF = tl.constexpr(1 << 20)
SCALE_OFFSET = tl.constexpr(316)


@dataclass(frozen=True)
class Format:
    """The device functions that encode and decode a tile with one block per row.

    Args:
        encode: `(values, ptr, length, BITS) -> decoded`. Writes the blocks and returns their decoded values. `values`
            is zero-padded [blocks, lanes] fp32. `ptr` and `length` are [blocks, 1] output pointers and value counts.
            An unused block has a length of at most zero.
        decode: `(ptr, length, LANES, BITS) -> values`, as [blocks, LANES] fp32.
    """

    encode: Any
    decode: Any


FORMATS: Registry[Format] = Registry("Triton number format", "trainingkit.kernels.triton.formats")


@jit
def write_upper(word, ptr, length, N_BYTES: tl.constexpr):
    """Write the upper N_BYTES bytes of each int32 in little-endian order."""
    lane = tl.arange(0, word.shape[1])[None, :]
    for byte in tl.static_range(N_BYTES):  # pyright: ignore[reportGeneralTypeIssues]
        part = (word >> (32 - 8 * N_BYTES + 8 * byte)) & 0xFF
        tl.store(ptr + lane * N_BYTES + byte, part.to(tl.uint8), mask=lane < length)


@jit
def read_upper(ptr, length, LANES: tl.constexpr, N_BYTES: tl.constexpr):
    """Read the output of `write_upper` as fp32."""
    lane = tl.arange(0, LANES)[None, :]
    word = tl.full((length.shape[0], LANES), 0, tl.int32)
    for byte in tl.static_range(N_BYTES):  # pyright: ignore[reportGeneralTypeIssues]
        part = tl.load(ptr + lane * N_BYTES + byte, mask=lane < length, other=0).to(tl.int32)
        word |= part << (32 - 8 * N_BYTES + 8 * byte)
    return word.to(tl.float32, bitcast=True)


@jit
def encode_fp32(values, ptr, length, BITS: tl.constexpr):
    """See `Format.encode`."""
    sent = tl.where(magnitude_of(values) < INFINITE, values, 0.0)
    write_upper(sent.to(tl.int32, bitcast=True), ptr, length, 4)
    return sent


@jit
def decode_fp32(ptr, length, LANES: tl.constexpr, BITS: tl.constexpr):
    """See `Format.decode`."""
    return read_upper(ptr, length, LANES, 4)


@jit
def encode_bf16(values, ptr, length, BITS: tl.constexpr):
    """Encode as bf16, rounding to nearest even with integer arithmetic. See `Format.encode`."""
    magnitude = magnitude_of(values)
    sign = values.to(tl.int32, bitcast=True) & ~ABSOLUTE
    finite = magnitude < INFINITE
    low = tl.where(finite, magnitude, 0)
    rounded = tl.minimum((low + 0x7FFF + ((low >> 16) & 1)) & UPPER_HALF, LARGEST_BF16)
    word = tl.where(finite, rounded | sign, 0)
    write_upper(word, ptr, length, 2)
    return word.to(tl.float32, bitcast=True)


@jit
def decode_bf16(ptr, length, LANES: tl.constexpr, BITS: tl.constexpr):
    """See `Format.decode`."""
    return read_upper(ptr, length, LANES, 2)


FORMATS.register("fp32")(Format(encode_fp32, decode_fp32))
FORMATS.register("bf16")(Format(encode_bf16, decode_bf16))


@jit
def encode_linear(values, ptr, length, BITS: tl.constexpr):
    """See `Format.encode`."""
    LEVELS: tl.constexpr = 2 ** (BITS - 1) - 1
    values, top = finite_blocks(values)
    scale = bf16_scale(top, LEVELS)
    level = nearest_integer(values * inverse_of(scale))
    level = tl.minimum(tl.maximum(level, -LEVELS), LEVELS)
    lane = tl.arange(0, values.shape[1])[None, :]
    code = tl.where(lane < length, level.to(tl.int32) + (LEVELS + 1), 0)
    write_bf16(scale, ptr, length > 0)
    write_bits(code, ptr + 2, (length * BITS + 7) // 8, BITS)
    return level * scale.to(tl.float32, bitcast=True)


@jit
def decode_linear(ptr, length, LANES: tl.constexpr, BITS: tl.constexpr):
    """See `Format.decode`."""
    lane = tl.arange(0, LANES)[None, :]
    code = read_bits(ptr + 2, lane, lane < length, BITS)
    level = (code - 2 ** (BITS - 1)).to(tl.float32)
    return level * read_bf16(ptr, length > 0)


FORMATS.register("linear")(Format(encode_linear, decode_linear))


@jit
def to_fp8(values, FRACTION: tl.constexpr, BIAS: tl.constexpr):
    """Round in-range magnitudes to fp8, ties to even, and return the 7 bits below the sign."""
    CUT: tl.constexpr = 23 - FRACTION
    bits = magnitude_of(values)
    normal = (bits + (2 ** (CUT - 1) - 1) + ((bits >> CUT) & 1)) >> CUT
    is_normal = bits >= ((128 - BIAS) << 23)
    tiny = tl.where(is_normal, 0, bits).to(tl.float32, bitcast=True)
    STEPS: tl.constexpr = 2.0 ** (BIAS - 1 + FRACTION)
    small = nearest_integer(tiny * STEPS).to(tl.int32)
    return tl.where(is_normal, normal - ((127 - BIAS) << FRACTION), small)


@jit
def from_fp8(code, FRACTION: tl.constexpr, BIAS: tl.constexpr):
    """Convert fp8 codes to fp32, including the format's NaN and Inf codes."""
    low = code & 0x7F
    normal = (low << (23 - FRACTION)) + ((127 - BIAS) << 23)
    if FRACTION == 3:
        normal = tl.where(low == 0x7F, NOT_A_NUMBER, normal)
    else:
        normal = tl.where(low >= 0x7C, normal + ((127 - BIAS) << 23), normal)
    STEP: tl.constexpr = 2.0 ** (1 - BIAS - FRACTION)
    small = (low.to(tl.float32) * STEP).to(tl.int32, bitcast=True)
    bits = tl.where(low < 2**FRACTION, small, normal)
    return tl.where(code >= 0x80, bits | ~ABSOLUTE, bits).to(tl.float32, bitcast=True)


@jit
def encode_fp8(values, ptr, length, LARGEST: tl.constexpr, FRACTION: tl.constexpr, BIAS: tl.constexpr):
    """Implement `Format.encode` for the variant with this maximum, number of mantissa bits and exponent bias."""
    values, top = finite_blocks(values)
    scale = bf16_scale(top, LARGEST)
    wanted = tl.minimum(tl.maximum(values * inverse_of(scale), -LARGEST), LARGEST)
    low = to_fp8(wanted, FRACTION, BIAS)
    code = tl.where((wanted < 0) & (low > 0), low | 0x80, low)
    lane = tl.arange(0, values.shape[1])[None, :]
    write_bf16(scale, ptr, length > 0)
    write_bits(tl.where(lane < length, code, 0), ptr + 2, length, 8)
    return from_fp8(code, FRACTION, BIAS) * scale.to(tl.float32, bitcast=True)


@jit
def decode_fp8(ptr, length, LANES: tl.constexpr, FRACTION: tl.constexpr, BIAS: tl.constexpr):
    """Implement `Format.decode` for the variant with this number of mantissa bits and exponent bias."""
    lane = tl.arange(0, LANES)[None, :]
    code = read_bits(ptr + 2, lane, lane < length, 8)
    return from_fp8(code, FRACTION, BIAS) * read_bf16(ptr, length > 0)


@jit
def encode_e4m3(values, ptr, length, BITS: tl.constexpr):
    """See `Format.encode`."""
    return encode_fp8(values, ptr, length, 448.0, 3, 7)


@jit
def decode_e4m3(ptr, length, LANES: tl.constexpr, BITS: tl.constexpr):
    """See `Format.decode`."""
    return decode_fp8(ptr, length, LANES, 3, 7)


@jit
def encode_e5m2(values, ptr, length, BITS: tl.constexpr):
    """See `Format.encode`."""
    return encode_fp8(values, ptr, length, 57344.0, 2, 15)


@jit
def decode_e5m2(ptr, length, LANES: tl.constexpr, BITS: tl.constexpr):
    """See `Format.decode`."""
    return decode_fp8(ptr, length, LANES, 2, 15)


FORMATS.register("fp8_e4m3")(Format(encode_e4m3, decode_e4m3))
FORMATS.register("fp8_e5m2")(Format(encode_e5m2, decode_e5m2))


@jit
def ternary_scale(values, max_bits, length):
    """Return each block's scale byte, and the mask of values above its threshold.

    `values` is [blocks, lanes] fp32, and `max_bits` holds the bits of each block's largest magnitude.
    """
    exponent = (max_bits >> 23) - 127
    to_steps = ((-tl.maximum(exponent, MIN_EXPONENT) + (127 + FIXED_POINT_BITS)) << 23).to(tl.float32, bitcast=True)
    magnitudes = (values.to(tl.int32, bitcast=True) & ABSOLUTE).to(tl.float32, bitcast=True)
    steps = (magnitudes * to_steps).to(tl.int32)
    threshold = tl.sum(3 * steps, axis=1, keep_dims=True) // (4 * tl.maximum(length, 1))  # pyright: ignore[reportOperatorIssue]
    large = steps > threshold
    total = tl.sum(tl.where(large, steps, 0), axis=1, keep_dims=True)
    count = tl.sum(large.to(tl.int32), axis=1, keep_dims=True)
    mean = tl.div_rn(total.to(tl.float32), tl.maximum(count, 1).to(tl.float32)).to(tl.int32, bitcast=True)
    scale = mean + ((exponent - FIXED_POINT_BITS) << 23)
    byte = tl.minimum(((scale + SCALE_HALF) >> SCALE_SHIFT) - SCALE_OFFSET, 255)
    known = (count > 0) & (byte >= 1) & (exponent >= MIN_EXPONENT)  # pyright: ignore[reportOperatorIssue]
    return tl.where(known, byte, 0), large


@jit
def scale_bits(byte):
    """Convert a scale byte to the bits of its fp32 value."""
    return tl.where(byte > 0, (byte + SCALE_OFFSET) << SCALE_SHIFT, 0)


@jit
def encode_ternary(values, ptr, length, BITS: tl.constexpr):
    """See `Format.encode`."""
    values, top = finite_blocks(values)
    byte, large = ternary_scale(values, top, length)
    level = tl.where(large & (byte > 0), tl.where(values > 0, 1, -1), 0)
    lane = tl.arange(0, values.shape[1])[None, :]
    tl.store(ptr, byte.to(tl.uint8), mask=length > 0)
    write_bits(tl.where(lane < length, level + 2, 0), ptr + 1, (length + 3) // 4, 2)
    return level.to(tl.float32) * scale_bits(byte).to(tl.float32, bitcast=True)


@jit
def decode_ternary(ptr, length, LANES: tl.constexpr, BITS: tl.constexpr):
    """See `Format.decode`."""
    lane = tl.arange(0, LANES)[None, :]
    level = (read_bits(ptr + 1, lane, lane < length, 2) - 2).to(tl.float32)
    byte = tl.load(ptr, mask=length > 0, other=0).to(tl.int32)
    return level * scale_bits(byte).to(tl.float32, bitcast=True)


FORMATS.register("ternary")(Format(encode_ternary, decode_ternary))
