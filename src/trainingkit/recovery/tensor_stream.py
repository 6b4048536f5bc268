"""Present a tensor as chunks of bytes, so that saving it needs no full copy on the host or the device."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from trainingkit.recovery.dtensors import own_part, shard_offsets

CHUNK_BYTES = 4 << 20


@dataclass(frozen=True)
class TensorStream:
    """A tensor, or this rank's shard of a DTensor, as a snapshot stores it.

    Args:
        offsets: Where the shard begins in the full tensor.
        full_shape: Shape of the DTensor, or None for a plain tensor.
        chunks: Returns the contents in row-major order, as flat uint8 tensors on `device`.
    """

    shape: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device
    offsets: tuple[int, ...]
    full_shape: list[int] | None
    chunks: Callable[[], Iterable[Tensor]]

    @staticmethod
    def from_tensor(tensor: Tensor, dtype: torch.dtype | None = None) -> TensorStream:
        """Stream a live tensor, optionally cast to `dtype`. It must not change until the stream has been read."""
        shard, stored = own_part(tensor), dtype or tensor.dtype
        full_shape = list(tensor.shape) if isinstance(tensor, DTensor) else None
        return TensorStream(
            tuple(shard.shape), stored, shard.device, shard_offsets(tensor), full_shape, lambda: _chunks(shard, stored)
        )

    @property
    def nbytes(self) -> int:
        """The total size of the chunks."""
        return math.prod(self.shape) * self.dtype.itemsize


def _chunks(tensor: Tensor, dtype: torch.dtype) -> Iterator[Tensor]:
    """Split along the leading dimensions. Chunks are views unless they must be cast or made contiguous."""
    count, limit = tensor.numel(), CHUNK_BYTES // dtype.itemsize
    if count > limit:
        rows = limit // (count // len(tensor))
        for part in tensor.split(rows) if rows else tensor.unbind():
            yield from _chunks(part, dtype)
    elif count:
        dense = tensor
        is_plain = type(tensor) is Tensor and not (tensor.is_conj() or tensor.is_neg())
        if not (is_plain and tensor.dtype == dtype and tensor.is_contiguous()):
            dense = torch.empty(tensor.shape, dtype=dtype, device=tensor.device)
            dense.copy_(tensor)
        # A contiguous tensor with one element may have any stride, which `view(dtype)` rejects.
        yield dense.as_strided((count,), (1,)).view(torch.uint8)
