"""The CPU kernels of the low-rank codec, which replace several PyTorch operations with one pass over a matrix."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from trainingkit.kernels.codec_kernels import NumbaKernel

DROPPED_BITS = 3
"""The low bits of a factor's bf16 scales that are zero."""
MIN_SCALE, MAX_SCALE = (127 - 55) << 7, (127 + 50) << 7
"""The bf16 bits of 2**-55 and 2**50. Products of scales within this range neither underflow nor overflow."""
MAX_THREADS = 4
"""The kernels use one thread. With more threads than this, PyTorch's operations are expected to finish sooner."""


def are_preferred(device: torch.device | str) -> bool:
    """Return whether to use these kernels on a device. A message decodes to the same bits with and without them."""
    if str(device) != "cpu" or torch.get_num_threads() > MAX_THREADS:
        return False
    return torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512") and NumbaKernel.missing() is None


def add_and_sketch(x: Tensor, residual: Tensor, y: Tensor, rank: int, columns: int) -> Tensor:
    """Compute y = x + residual for flat fp32 matrices. Return [rank, columns], the sums of every `rank`-th row of y."""
    from trainingkit.kernels.low_rank_numba import ADD_AND_SKETCH

    assert x.shape == residual.shape == y.shape
    sketch = y.new_zeros(rank, columns)
    ADD_AND_SKETCH(*(each.detach().view(-1).numpy() for each in (x, residual, y, sketch)))
    return sketch


def quantize_rows(factors: Tensor, message: Tensor, *, bits: int) -> bool:
    """Encode each row of [n, rank] fp32 factors as a scale and codes. Return whether all are finite and in range."""
    from trainingkit.kernels.low_rank_numba import QUANTIZE_ROWS, SCALE_BYTES

    rows, rank = factors.shape
    assert message.shape == (rows * (SCALE_BYTES + rank * bits // 8),)
    codes = np.empty(rank, np.int32)
    return QUANTIZE_ROWS(factors.detach().numpy(), bits, DROPPED_BITS, MIN_SCALE, MAX_SCALE, message.numpy(), codes)


def sum_products(
    factors: Tensor, weights: Sequence[float], out: Tensor, *, bits: int, rank: int, scale: float, accumulate: bool
) -> None:
    """Compute `out = scale * (out + sum of weight * P Q^T)`, rounding each product and each sum to fp32 in order.

    Args:
        factors: [senders, bytes] uint8. Each row holds the encoded rows of P, followed by those of Q.
        out: [rows, columns] fp32, contiguous, on the CPU.
        bits: Bits per code, 3 or 4.
        accumulate: Whether the sum starts with the old `out`.
    """
    from trainingkit.kernels.low_rank_numba import SCALE_BYTES, SUM_PRODUCTS, scratch

    rows, columns = out.shape
    assert factors.shape == (len(weights), (rows + columns) * (SCALE_BYTES + rank * bits // 8))
    arrays = factors.contiguous().numpy(), np.array(weights, np.float32)
    memory = scratch(len(weights), columns, rank)
    SUM_PRODUCTS(*arrays, np.float32(scale), accumulate, out.detach().view(-1).numpy(), rows, columns, bits, memory)


def warm() -> None:
    """Compile or load the kernels by running them on zeros."""
    zero = torch.zeros(1, dtype=torch.float32, device="cpu")
    quantize_rows(zero.new_zeros(1, 8), zero.new_zeros(6, dtype=torch.uint8), bits=4)
    out = add_and_sketch(zero, zero, zero.clone(), 1, 1)
    sum_products(zero.new_zeros(1, 12, dtype=torch.uint8), [1.0], out, bits=4, rank=8, scale=1.0, accumulate=False)
