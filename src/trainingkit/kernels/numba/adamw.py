"""Fused AdamW for 8-bit optimizer states. Each block is decoded, updated and re-encoded while it is in the L1 cache.

Each loop touches only a few arrays, because more aliasing checks would prevent vectorization.
"""

from __future__ import annotations

import math

import numpy as np

from trainingkit.kernels.numba.floats import bf16_scale, inverse_of, read_bf16, write_bf16
from trainingkit.kernels.numba.intrinsics import copy_64
from trainingkit.kernels.numba.options import START, inlined

BLOCK, BLOCK_BYTES, SCALE_BYTES = 64, 66, 2
LEVELS, ZERO = np.float32(127), np.int32(128)
ONE, FOUR, SIX = np.float32(1), np.float32(4), np.float32(6)
UNIT = np.float32(2.0**-24)
"""Converts a 24-bit integer to a fraction in [0, 1)."""


@inlined
def read_levels(codes, scale, out):
    """Dequantize one block."""
    for i in range(BLOCK):
        out[i] = np.float32(np.int32(np.int32(codes[i]) - ZERO)) * scale


@inlined
def update(weight, gradient, mean, square, coefficients):
    """Apply AdamW to one block, whose moments are stored as roots (see `trainingkit.optim.small_states`)."""
    beta1, one_minus_beta1, beta2, one_minus_beta2, root_correction, eps, step_size, decay = coefficients
    for i in range(BLOCK):
        root, fourth = mean[i], square[i] * square[i]
        second = fourth * fourth
        first = root * abs(root) if second > 0 else np.float32(0)
        first = first * beta1 + gradient[i] * one_minus_beta1
        second = second * beta2 + gradient[i] * gradient[i] * one_minus_beta2
        size = np.float32(math.sqrt(second))
        weight[i] = weight[i] * decay - step_size * first / (size * root_correction + eps)
        root = np.float32(math.sqrt(abs(first)))
        mean[i] = -root if first < 0 else root
        square[i] = np.float32(math.sqrt(size))


@inlined
def write_means(roots, inverse, phases, random_offset, codes):
    """Quantize signed square roots with stochastic rounding that leaves their squares unbiased."""
    for i in range(BLOCK):
        value = roots[i] * inverse
        size = abs(value)
        low = np.float32(np.int32(size))
        draw = phases[i] + random_offset
        draw = draw - ONE if draw >= ONE else draw
        level = low + ONE if draw * (low + low + ONE) < size * size - low * low else low
        level = level if level < LEVELS else LEVELS
        level = -level if value < 0 else level
        codes[i] = np.uint8(np.int32(np.int32(level) + ZERO))


@inlined
def write_squares(roots, inverse, phases, random_offset, codes):
    """Quantize fourth roots with stochastic rounding that leaves their fourth powers unbiased."""
    for i in range(BLOCK):
        size = roots[i] * inverse
        low = np.float32(np.int32(size))
        draw = phases[i] + random_offset
        draw = draw - ONE if draw >= ONE else draw
        power, low_power = size * size, low * low
        gap = ((FOUR * low + SIX) * low + FOUR) * low + ONE
        level = low + ONE if draw * gap < power * power - low_power * low_power else low
        level = level if level < LEVELS else LEVELS
        codes[i] = np.uint8(np.int32(np.int32(level) + ZERO))


@inlined
def block_offset(key):
    """Hash a key to a block's random offset in [0, 1) (see `trainingkit.optim.small_states`)."""
    key = np.uint32(np.uint32(key ^ (key >> np.uint32(16))) * np.uint32(0x7FEB352D))
    key = np.uint32(np.uint32(key ^ (key >> np.uint32(15))) * np.uint32(0x846CA68B))
    key = np.uint32(key ^ (key >> np.uint32(16)))
    return np.float32(np.int32(key >> np.uint32(8))) * UNIT


def adamw(weight, gradient, mean_code, square_code, coefficients, keys, phases, mean, square):
    """Apply one AdamW step to [blocks * 64] fp32 weights.

    Args:
        numbers: beta1, 1 - beta1, beta2, 1 - beta2, 1 / sqrt(1 - beta2**step), eps, lr / (1 - beta1**step) and 1 - lr *
            weight_decay, in fp32.
        keys: The uint32 random keys of the first block's two moments, and the increment per block.
        phases: Per-element offsets, which are added to the block's random offset for stochastic rounding.
        mean, square: Scratch memory for one block each.
    """
    mean_key, square_key, key_increment = keys
    offset = START
    for start in range(0, weight.size, BLOCK):
        stop, codes, ends = start + BLOCK, offset + SCALE_BYTES, offset + BLOCK_BYTES
        mean_codes, square_codes = mean_code[codes:ends], square_code[codes:ends]
        read_levels(mean_codes, read_bf16(mean_code, offset), mean)
        read_levels(square_codes, read_bf16(square_code, offset), square)
        update(weight[start:stop], gradient[start:stop], mean, square, coefficients)
        mean_scale = bf16_scale(copy_64(mean, mean, 0), LEVELS)
        square_scale = bf16_scale(copy_64(square, square, 0), LEVELS)
        write_bf16(mean_scale, mean_code, offset)
        write_bf16(square_scale, square_code, offset)
        write_means(mean, inverse_of(mean_scale), phases, block_offset(mean_key), mean_codes)
        write_squares(square, inverse_of(square_scale), phases, block_offset(square_key), square_codes)
        mean_key, square_key = np.uint32(mean_key + key_increment), np.uint32(square_key + key_increment)
        offset = ends
