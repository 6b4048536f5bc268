"""Gather each sharded matrix on one owner rank, process it there, and scatter the result back.

One all-to-all sends each shard to the matrix's owner, and a second returns the shards of the result, as in Dion's Muon
(K. Ahn et al., "Dion: Distributed Orthonormalized Updates", 2025). With N ranks, each sends about 1 / N of all elements
in each direction, and holds 1 / N of the matrices in full.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from trainingkit.models.parameters import parameter_of

Work = Callable[[Sequence[int], Sequence[Tensor]], Sequence[Tensor]]
"""Maps indices and their full tensors to tensors of the same shapes."""


@dataclass(frozen=True)
class ShardLayout:
    """Describes how a tensor is sharded across a group: along one dimension, as by `torch.chunk`.

    Args:
        shape: The shape of the full tensor.
    """

    shape: tuple[int, ...]
    dim: int
    group: dist.ProcessGroup

    def part_shape(self, rank: int) -> tuple[int, ...]:
        """Return the shape of one rank's shard."""
        return (*self.shape[: self.dim], self._sizes()[rank], *self.shape[self.dim + 1 :])

    def pieces(self, whole: Tensor) -> Sequence[Tensor]:
        """Split a full tensor into the shards of all ranks."""
        return whole.split(self._sizes(), self.dim)

    def _sizes(self) -> list[int]:
        length, ranks = self.shape[self.dim], self.group.size()
        chunk = -(-length // ranks)
        return [min(length, (rank + 1) * chunk) - min(length, rank * chunk) for rank in range(ranks)]


def is_dtensor(tensor: object) -> bool:
    """Return whether a tensor is a DTensor, without importing DTensor."""
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def local_tensor(tensor: Any) -> Tensor:
    """Return this rank's local tensor."""
    return tensor.to_local() if is_dtensor(tensor) else tensor


def shard_layout(parameter: Tensor) -> ShardLayout | None:
    """Return the sharding of a parameter or of its proxy tensor, or None if it is not sharded.

    Raises:
        ValueError: If it is sharded along two mesh dimensions, or with a placement other than `Shard`.
    """
    dtensor: Any = parameter_of(parameter)
    if not is_dtensor(dtensor):
        return None
    mesh = dtensor.device_mesh
    sharded_axes = [
        (axis, placement)
        for axis, placement in enumerate(dtensor.placements)
        if mesh.size(axis) > 1 and not placement.is_replicate()
    ]
    if not sharded_axes:
        return None
    (axis, placement), *more = sharded_axes
    if more or type(placement).__name__ != "Shard":
        raise ValueError(f"sharded as {dtensor.placements}")
    return ShardLayout(tuple(dtensor.shape), placement.dim % dtensor.dim(), mesh.get_group(axis))


def apply_on_owners(
    parts: Sequence[Tensor], shardings: Sequence[ShardLayout], work: Work, dtype: torch.dtype
) -> Sequence[Tensor]:
    """Apply `work` to the full tensors and return this rank's shards of the results. This is a collective.

    Args:
        parts: This rank's shards.
        shardings: The sharding of each tensor. All must use the same process group.
        work: Called with the full tensors that this rank owns.
        dtype: The dtype in which all tensors are sent.
    """
    group = shardings[0].group
    ranks, rank = range(group.size()), group.rank()
    owners = assign_tasks([_orthogonalization_cost(sharding.shape) for sharding in shardings], group.size())
    owned = [[index for index, owner in enumerate(owners) if owner == each] for each in ranks]
    local = owned[rank]
    outgoing, template = [[parts[index] for index in indices] for indices in owned], parts[0].new_empty(0, dtype=dtype)
    received = _all_to_all(
        outgoing, [[shardings[index].part_shape(each) for index in local] for each in ranks], template, group
    )
    full = [torch.cat([received[each][n] for each in ranks], shardings[index].dim) for n, index in enumerate(local)]
    results = work(local, full) if local else []
    pieces = [shardings[index].pieces(whole) for index, whole in zip(local, results, strict=True)]
    shapes = [[shardings[index].part_shape(rank) for index in indices] for indices in owned]
    returned = _all_to_all([[each[to] for each in pieces] for to in ranks], shapes, template, group)
    shards = dict(zip(chain(*owned), chain(*returned), strict=True))
    return [shards[index] for index in range(len(parts))]


def assign_tasks(costs: Sequence[float], ranks: int) -> list[int]:
    """Assign tasks to ranks greedily, giving the most expensive task to the least loaded rank."""
    load, owners = [0.0] * ranks, [0] * len(costs)
    for index in sorted(range(len(costs)), key=lambda index: (-costs[index], index)):
        owners[index] = load.index(min(load))
        load[owners[index]] += costs[index]
    return owners


def _orthogonalization_cost(shape: Sequence[int]) -> float:
    """Estimate the cost of orthogonalizing a matrix."""
    out, rest = shape[0], math.prod(shape[1:])
    return float(min(out, rest) * out * rest)


def _all_to_all(
    sent: Sequence[Sequence[Tensor]],
    shapes: Sequence[Sequence[tuple[int, ...]]],
    template: Tensor,
    group: dist.ProcessGroup,
) -> list[list[Tensor]]:
    """Exchange tensors in one all-to-all.

    Args:
        sent: The tensors to send to each rank.
        shapes: The shapes of the tensors to receive from each rank.
        template: An empty tensor with the dtype and device used for the transfer.
    """
    counts = [[math.prod(shape) for shape in of_rank] for of_rank in shapes]
    flat = torch.cat([template, *(tensor.reshape(-1).to(template.dtype) for tensors in sent for tensor in tensors)])
    incoming, size = template.new_empty(sum(map(sum, counts))), template.element_size()
    receive_bytes = [size * sum(of_rank) for of_rank in counts]
    send_bytes = [size * sum(tensor.numel() for tensor in tensors) for tensors in sent]
    dist.all_to_all_single(incoming.view(torch.uint8), flat.view(torch.uint8), receive_bytes, send_bytes, group=group)
    flats = iter(incoming.split([count for of_rank in counts for count in of_rank]))
    return [[next(flats).view(shape) for shape in of_rank] for of_rank in shapes]
