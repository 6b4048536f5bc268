"""An int8 matmul for CPUs with AVX2 or AVX-512 but without VNNI, which gives the same bits as oneDNN's in less time.

AVX2 multiplies bytes and adds pairs of products in 16 bits. oneDNN then widens every pair to 32 bits, which takes a
second multiplication. This kernel widens only sums of eight products. Such a sum fits into 16 bits if the magnitudes of
its weights add up to at most 255, which holds for nearly all rotated weights. Other blocks are
multiplied in two halves. The inputs are unsigned, so each sum starts at the value that cancels their offset. It may
wrap around on the way, which does not change the result.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

from trainingkit.kernels.layers import are_available, can_read, can_use_all_threads
from trainingkit.kernels.tile_sizes import INT8_BLOCK, INT8_ENTRY_BYTES, LANES

CACHED_WEIGHTS = 160 << 10
"""The weights that are multiplied by all tokens before the next are read. They fit into the L2 cache."""
MIN_WEIGHTS = 1 << 16
"""Smaller matrices are too quick to repay compiling the kernel."""


class Avx2Int8:
    """A matrix of codes [out, in] within [-63, 63] with a scale per row, in the kernel's layout. See `PackedInt8`."""

    def __init__(self, codes: Tensor, scales: Tensor) -> None:
        self._outputs, self._inputs = codes.shape
        self._codes = codes.view(torch.int32).unflatten(0, (-1, LANES)).mT.contiguous()
        self._scales = scales.flatten().contiguous()

    @staticmethod
    def supports(codes: Tensor) -> bool:
        """Return whether the kernel can multiply by this matrix."""
        is_whole = len(codes) % LANES == 0 and codes.shape[1] % INT8_BLOCK == 0
        if not (type(codes) is Tensor and codes.is_cpu and is_whole and codes.numel() >= MIN_WEIGHTS):
            return False
        if not (can_use_all_threads() and are_available()):
            return False
        from trainingkit.kernels.numba.options import targets

        return targets("avx2")

    def multiply(
        self,
        codes: Tensor,
        scales: Tensor,
        update: tuple[Tensor, Tensor] | None = None,
        out: Tensor | None = None,
        *,
        accumulate: bool = False,
    ) -> Tensor:
        """Return the fp32 product [tokens, out] of an input and the transposed matrix.

        Args:
            codes: The input's uint8 codes [tokens, in], in which 128 stands for zero.
            scales: Its fp32 scales [tokens, 1].
            update: fp32 factors [tokens, rank] and [rank, out], whose product is added while a tile is in registers.
            out: Receives the result. Its rows must be contiguous.
            accumulate: Whether the result is added to the values in `out`.
        """
        from trainingkit.kernels.numba.int8_matmul import multiply

        tokens = len(codes)
        out = scales.new_empty((tokens, self._outputs)) if out is None else out
        left, right = update or (out[:, :0], out[:0])
        codes, scales, left, right = (each.contiguous() for each in (codes, scales, left, right))
        assert codes.dtype == torch.uint8 and all(map(can_read, (scales, left, right, out)))
        assert codes.shape == (scales.numel(), self._inputs) and left.shape == (tokens, len(right))
        assert out.shape == (tokens, self._outputs) == (tokens, right.shape[1]) and out.stride(1) == 1
        threads = torch.get_num_threads()
        panels = self._panels_per_chunk(threads)
        max_entries = 2 * panels * self._inputs // INT8_BLOCK
        entries = codes.new_empty(threads * max_entries * INT8_ENTRY_BYTES)
        offsets = codes.new_empty(threads * max_entries, dtype=torch.int64)
        x = codes.data_ptr(), scales.data_ptr(), *codes.shape
        weight = self._codes.data_ptr(), self._scales.data_ptr(), self._outputs
        output = out.data_ptr(), out.stride(0), int(accumulate)
        factors = left.data_ptr(), right.data_ptr(), len(right)
        scratch = entries.data_ptr(), offsets.data_ptr(), max_entries, np.zeros((threads, panels + 1), np.int64)
        multiply(len(self._codes), panels, (x, weight, output, factors), scratch)
        return out

    def _panels_per_chunk(self, threads: int) -> int:
        """Return a number of panels that fits into the cache, and gives all threads about equal work."""
        cached = max(1, CACHED_WEIGHTS // (LANES * self._inputs))
        per_thread = math.ceil(len(self._codes) / threads)
        return math.ceil(per_thread / math.ceil(per_thread / cached))
