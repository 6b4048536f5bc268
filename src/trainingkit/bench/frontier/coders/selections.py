"""Top-k and random-k sparsification. A fixed number of values is sent, and the others decode to zero."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from trainingkit.bench.frontier.coders.form import Form, Key, by_rows, row_bits
from trainingkit.bench.frontier.coders.indices import index_bits


def kept(density: float, length: int) -> int:
    """Return how many of `length` values are sent, which is at least one."""
    return max(1, round(density * length))


def largest(size: Tensor, keep: int) -> Tensor:
    """Return a mask of the `keep` largest entries in each row of finite values. Ties go to the lowest index."""
    length = size.shape[-1]
    threshold = torch.from_numpy(np.partition(size.numpy(), length - keep, axis=-1)[..., length - keep]).unsqueeze(-1)
    chosen = size >= threshold
    if int(chosen.sum()) == keep * (size.numel() // length):
        return chosen
    above, equal = size > threshold, size == threshold
    room = keep - above.sum(-1, keepdim=True)
    return above | (equal & (equal.cumsum(-1) <= room))


@dataclass(frozen=True)
class TopK:
    """Sends the values of largest magnitude in each chunk.

    Attributes:
        density: The fraction of values that is sent.
        form: The number format of the selected values.
        chunk: The number of values per chunk. A remainder forms its own chunk.
        group: The number of adjacent values that share an index and are ranked by their norm. It divides `chunk`.
    """

    density: float
    form: Form
    chunk: int = 4096
    group: int = 1

    def bits(self, n: int) -> float:
        """Return the bits of the selected values and their indices."""
        sent = row_bits(n, self.chunk, self._sent)
        return self.form.bits(int(sent)) + row_bits(n, self.chunk, self._index_bits)

    def decoded(self, y: Tensor, key: Key) -> Tensor:
        """Quantize the selected values and zero the others."""
        indices = by_rows(y, self.chunk, self._choose).flatten().nonzero().squeeze(1)
        values = self.form.decoded(y.flatten()[indices].view(len(y), -1), key)
        return torch.zeros(y.numel()).index_copy_(0, indices, values.flatten()).view(y.shape)

    def _choose(self, rows: Tensor) -> Tensor:
        """Return the selection mask, with shape [m, rows, length]."""
        group = self._group(rows.shape[-1])
        size = rows.abs() if group == 1 else rows.unflatten(-1, (-1, group)).square().sum(-1)
        chosen = largest(size, kept(self.density, size.shape[-1]))
        return chosen if group == 1 else chosen.repeat_interleave(group, -1)

    def _group(self, length: int) -> int:
        return self.group if length % self.group == 0 else 1

    def _sent(self, length: int) -> float:
        group = self._group(length)
        return float(group * kept(self.density, length // group))

    def _index_bits(self, length: int) -> float:
        groups = length // self._group(length)
        return float(index_bits(kept(self.density, groups), groups))


@dataclass(frozen=True)
class RandomK:
    """Sends a random subset of values, chosen by a shared seed instead of indices (Wangni et al., NeurIPS 2018).

    Attributes:
        density: The fraction of values that is sent.
        form: The number format of the selected values.
    """

    density: float
    form: Form

    def bits(self, n: int) -> float:
        """Return the bits of the selected values."""
        return self.form.bits(kept(self.density, n))

    def decoded(self, y: Tensor, key: Key) -> Tensor:
        """Quantize the selected values and zero the others."""
        n = y.shape[1]
        indices = torch.randperm(n, generator=key.shared("places"))[: kept(self.density, n)].sort().values
        decoded = torch.zeros_like(y)
        decoded[:, indices] = self.form.decoded(y[:, indices], key)
        return decoded
