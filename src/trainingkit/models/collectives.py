"""The differentiable collectives of tensor parallelism, as changes of a DTensor's placement.

Layers compute on plain tensors, and a tensor is a DTensor only within these functions. They take a one-dimensional
mesh, which looks up its process group at each use, so they survive a change of the ranks. `torch.compile` traces them.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard


def with_summed_gradient(tensor: Tensor, mesh: DeviceMesh) -> Tensor:
    """Return a tensor that all ranks have, such that backward sums their gradients."""
    return DTensor.from_local(tensor, mesh, [Replicate()], run_check=False).to_local(grad_placements=[Partial()])


def sum_parts(part: Tensor, mesh: DeviceMesh) -> Tensor:
    """Return the sum of all ranks' tensors (all-reduce). All ranks must compute the same gradient for it."""
    total = DTensor.from_local(part, mesh, [Partial()], run_check=False).full_tensor()
    return total.clone()  # Some models add to it in place, which autograd forbids for this view.


def own_shard(tensor: Tensor, mesh: DeviceMesh, placement: Shard) -> Tensor:
    """Return this rank's part of a DTensor, or of a plain tensor that all ranks have."""
    if not isinstance(tensor, DTensor):
        tensor = DTensor.from_local(tensor, mesh, [Replicate()], run_check=False)
    if tensor.placements != (placement,):  # Going directly between two dimensions needs an all-to-all.
        tensor = tensor.redistribute(placements=[Replicate()]).redistribute(placements=[placement])
    return tensor.to_local()


def gather_shards(shard: Tensor, mesh: DeviceMesh, dim: int, size: int) -> Tensor:
    """Concatenate the ranks' tensors to `size` along `dim`. All ranks must compute the same gradient for the result."""
    shape = torch.Size((*shard.shape[:dim], size, *shard.shape[dim + 1 :]))
    stride = torch.empty(shape, device="meta").stride()
    spread = DTensor.from_local(shard.contiguous(), mesh, [Shard(dim)], run_check=False, shape=shape, stride=stride)
    return spread.full_tensor()


def gather_rows(rows: Tensor, mesh: DeviceMesh, *, sums_gradients: bool) -> Tensor:
    """Concatenate equally many rows of each rank (all-gather).

    Args:
        sums_gradients: Whether each rank computes only a term of the result's gradient, and not all of it.
    """
    spread = DTensor.from_local(rows, mesh, [Shard(0)], run_check=False)
    return spread.full_tensor(grad_placements=[Partial() if sums_gradients else Replicate()])


def scatter_rows(rows: Tensor, mesh: DeviceMesh, *, sums_parts: bool) -> Tensor:
    """Return this rank's share of the rows, whose number the ranks must divide.

    Args:
        sums_parts: Whether each rank has only a term of the rows (reduce-scatter), and not a copy of them.
    """
    spread = DTensor.from_local(rows, mesh, [Partial() if sums_parts else Replicate()], run_check=False)
    return spread.redistribute(placements=[Shard(0)]).to_local()
