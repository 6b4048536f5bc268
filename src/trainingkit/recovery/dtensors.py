"""Convert between DTensors and their local shards."""

from __future__ import annotations

import copy
from collections.abc import Iterable

from torch import Tensor
from torch.distributed.tensor import DTensor


def local_shard(tensor: Tensor) -> Tensor:
    """Return the local shard of a DTensor, or a plain tensor as it is, detached."""
    part = tensor.to_local() if isinstance(tensor, DTensor) else tensor
    return part.detach()


def shard_offsets(tensor: Tensor) -> tuple[int, ...]:
    """Return where this rank's shard begins in the full tensor."""
    if isinstance(tensor, DTensor):
        return tuple(int(offset) for offset in tensor.__create_chunk_list__()[0].offsets)
    return (0,) * tensor.dim()


def local_bytes(tensors: Iterable[Tensor]) -> int:
    """Return the bytes that the tensors occupy on this rank. `DTensor.nbytes` would count all ranks."""
    parts = map(local_shard, tensors)
    return sum(part.numel() * part.element_size() for part in parts)


def dtensor_like(own: Tensor, spread: DTensor) -> DTensor:
    """Wrap the shard `own` in a DTensor with the placement of `spread`.

    Unlike `DTensor.from_local`, this does not move the shard to the mesh's device.
    """
    spec = copy.copy(spread._spec)
    assert spec.tensor_meta is not None
    spec.tensor_meta = spec.tensor_meta._replace(dtype=own.dtype)
    return DTensor(own.detach(), spec, requires_grad=False)  # pyright: ignore[reportCallIssue]
