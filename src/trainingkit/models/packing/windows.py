"""Causal attention with a sliding window on long samples, without a [length, length] mask.

Queries are taken in blocks, each with its own keys and the window before them. A block's length is a multiple of the
window, so all blocks after the first have the same mask, also for attention in fixed chunks. Time and memory grow with
length x window.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor

MIN_BLOCK = 512
"""Shorter blocks would spend their time on launching kernels."""


def block_length(window: int) -> int:
    """Return the number of queries in a block."""
    return window * math.ceil(MIN_BLOCK / window)


class WindowBlocks:
    """Attends block by block.

    Args:
        mask: The model's own mask [1, 1, length, length] for the length of two blocks.
    """

    def __init__(self, window: int, mask: Tensor) -> None:
        self._window = window
        self._block = block_length(window)
        self._is_hidden = ~mask if mask.dtype == torch.bool else mask != 0
        self._additive: dict[torch.dtype, Tensor] = {}

    def attend(
        self, attend: Callable[..., Tensor], query: Tensor, key: Tensor, value: Tensor, dtype: torch.dtype
    ) -> Tensor:
        """Return the output [samples, length, heads, dim] for inputs [samples, heads, length, dim].

        Args:
            attend: Takes a query, key, value and mask.
            dtype: The dtype in which it computes.
        """
        later_mask = self._mask(dtype)
        queries, keys, values = (each.split(self._block, 2) for each in (query, key, value))
        outputs = [attend(queries[0], keys[0], values[0], later_mask[..., self._window :].contiguous())]
        for index in range(1, len(queries)):
            seen = [torch.cat([each[index - 1][:, :, -self._window :], each[index]], 2) for each in (keys, values)]
            mask = later_mask[..., : queries[index].shape[2], : seen[0].shape[2]]
            outputs.append(attend(queries[index], *seen, mask))
        return torch.cat(outputs, 1)

    def _mask(self, dtype: torch.dtype) -> Tensor:
        """Return the mask of the later blocks. SDPA would convert a boolean one in every call, and save each copy."""
        if dtype not in self._additive:
            is_hidden = self._is_hidden[..., self._block :, self._block - self._window :]
            zeros = torch.zeros(is_hidden.shape, dtype=dtype, device=is_hidden.device)
            self._additive[dtype] = zeros.masked_fill_(is_hidden, -math.inf)
        return self._additive[dtype]
