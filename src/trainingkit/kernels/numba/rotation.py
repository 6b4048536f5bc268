"""The Hadamard rotation and row quantization in Numba; see `trainingkit.kernels.rotation`."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

from trainingkit.kernels.numba.intrinsics import bits_of, float_of, rotate_64, round_64
from trainingkit.kernels.numba.threads import ThreadedKernel
from trainingkit.kernels.reference.rotation import BLOCK, MIN_MAGNITUDE, NORMALIZATION, ROUNDER, UNSIGNED_ZERO
from trainingkit.kernels.tile_sizes import chunk_rows

SCRATCH_GAP = 1024
"""A page between the threads' scratch rows keeps one core from prefetching the cache lines that another writes."""


def quantize(x: Tensor, factors: Tensor, levels: int, codes: Tensor, scales: Tensor) -> None:
    """Fill the codes and scales of `rotate(x * factors)`. The rotated row stays in the cache."""
    x, (rows, columns) = x.float(), x.shape
    flat = x.as_strided(((rows - 1) * x.stride(0) + columns,), (1,)).numpy()
    numbers = np.float32(1 / levels), np.float32(ROUNDER + (0 if codes.is_signed() else UNSIGNED_ZERO))
    inputs = flat, x.stride(0), factors.contiguous().numpy()
    scratch = np.empty((torch.get_num_threads(), columns + SCRATCH_GAP), np.float32)
    outputs = scratch, codes.numpy().view(np.uint8), scales.numpy()
    _quantize_rows(rows, chunk_rows(columns), inputs, numbers, outputs)


def _rows(first: int, count: int, thread: int, inputs: Any, numbers: Any, outputs: Any) -> None:
    x, stride, factors = inputs
    step, rounder = numbers
    scratch, codes, scales = outputs
    rotated = scratch[thread]
    columns = codes.shape[1]
    for row in range(first, first + count):
        largest = bits_of(np.float32(MIN_MAGNITUDE / NORMALIZATION))
        for start in range(0, columns, BLOCK):
            largest = max(largest, rotate_64(x, row * stride + start, factors, rotated, start))
        scale = float_of(largest) * step
        scales[row, 0] = scale * np.float32(NORMALIZATION)
        inverse = np.float32(1) / scale
        for start in range(0, columns, BLOCK):
            round_64(rotated, start, inverse, rounder, codes, row * columns + start)


_quantize_rows = ThreadedKernel(_rows, "rotation")
