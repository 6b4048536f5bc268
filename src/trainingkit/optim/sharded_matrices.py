"""Gather each sharded matrix on one owner rank, process it there, and scatter the result back.

One all-to-all sends each shard to the matrix's owner, and a second returns the shards of the result, as in Dion's Muon
(K. Ahn et al., "Dion: Distributed Orthonormalized Updates", 2025). With N ranks, each sends about 1 / N of all elements
in each direction, and holds 1 / N of the matrices in full.

A matrix that FSDP and tensor parallelism both shard is gathered along one mesh axis after the other.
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
        shape: The shape of the tensor that the group divides.
        projections: How many projections are packed along `dim`. Each of them is divided on its own.
        parent: If that tensor is itself a shard along another mesh axis, the layout that produced it.
    """

    shape: tuple[int, ...]
    dim: int
    group: dist.ProcessGroup
    projections: int = 1
    parent: ShardLayout | None = None

    @property
    def full_shape(self) -> tuple[int, ...]:
        """The shape of the unsharded tensor, which is the same on all ranks."""
        return self.shape if self.parent is None else self.parent.full_shape

    @property
    def groups(self) -> tuple[dist.ProcessGroup, ...]:
        """The group of each mesh axis that shards the tensor."""
        return (self.group,) if self.parent is None else (self.group, *self.parent.groups)

    def part_shape(self, rank: int) -> tuple[int, ...]:
        """Return the shape of one rank's shard."""
        length = sum(sizes[rank] for sizes in self._sizes())
        return (*self.shape[: self.dim], length, *self.shape[self.dim + 1 :])

    def pieces(self, whole: Tensor) -> Sequence[Tensor]:
        """Split a tensor of `shape` into the shards of all ranks."""
        slices = whole.split(list(chain(*self._sizes())), self.dim)
        if self.projections == 1:
            return slices
        ranks = self.group.size()
        return [torch.cat(slices[rank::ranks], self.dim) for rank in range(ranks)]

    def join(self, shards: Sequence[Tensor]) -> Tensor:
        """Return the tensor of `shape`, given the shards of all ranks."""
        sizes_by_rank = zip(*self._sizes(), strict=True)
        slices = [shard.split(list(sizes), self.dim) for shard, sizes in zip(shards, sizes_by_rank, strict=True)]
        return torch.cat(list(chain(*zip(*slices, strict=True))), self.dim)

    def own_piece(self, full: Tensor) -> Tensor:
        """Return this rank's shard of a tensor of `full_shape`."""
        whole = full if self.parent is None else self.parent.own_piece(full)
        return self.pieces(whole)[self.group.rank()]

    def _sizes(self) -> list[list[int]]:
        """Return the length of each rank's slice, for each projection."""
        lengths = _chunk_sizes(self.shape[self.dim], self.projections)
        return [_chunk_sizes(length, self.group.size()) for length in lengths]


def _chunk_sizes(length: int, count: int) -> list[int]:
    chunk = -(-length // count)
    return [min(length, (index + 1) * chunk) - min(length, index * chunk) for index in range(count)]


def is_dtensor(tensor: object) -> bool:
    """Return whether a tensor is a DTensor, without importing DTensor."""
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def local_tensor(tensor: Any) -> Tensor:
    """Return this rank's local tensor."""
    return tensor.to_local() if is_dtensor(tensor) else tensor


def shard_layout(parameter: Tensor, *, is_stack: bool = False) -> ShardLayout | None:
    """Return the sharding of a parameter or of its proxy tensor, or None if no matrix in it is sharded.

    Args:
        is_stack: Whether the first dimension counts matrices. Sharding it leaves each matrix whole, so the result
            describes only the matrices of which this rank has a part.

    Raises:
        ValueError: If its placements are not those of `fully_shard`, tensor parallelism or plain `Shard`.
    """
    dtensor: Any = parameter_of(parameter)
    if not is_dtensor(dtensor):
        return None
    mesh = dtensor.device_mesh
    placements = {
        axis: placement
        for axis, placement in enumerate(dtensor.placements)
        if mesh.size(axis) > 1 and not placement.is_replicate()
    }
    full_shape = tuple(dtensor.shape)
    if is_stack:
        placements = {axis: each for axis, each in placements.items() if getattr(each, "dim", None) != 0}
        full_shape = (len(local_tensor(dtensor)), *full_shape[1:])
    if not placements:
        return None
    axes = list(placements)
    is_strided = [hasattr(placement, "split_factor") for placement in placements.values()]
    is_known = all(type(placement).__name__ in ("Shard", "_StridedShard") for placement in placements.values())
    if not is_known or (any(is_strided) and len(axes) > 2):
        raise ValueError(f"sharded as {dtensor.placements}")
    if any(is_strided):
        # FSDP divides what tensor parallelism has left on a rank. Its own stride only expresses that order.
        axes.reverse()

    layout = None
    for axis in axes:
        placement = placements[axis]
        shape = full_shape if layout is None else layout.part_shape(layout.group.rank())
        projections = getattr(placement, "split_factor", 1) if layout is None else 1
        layout = ShardLayout(shape, placement.dim % dtensor.dim(), mesh.get_group(axis), projections, layout)
    return layout


def apply_on_owners(
    parts: Sequence[Tensor], shardings: Sequence[ShardLayout], work: Work, dtype: torch.dtype
) -> Sequence[Tensor]:
    """Apply `work` to the full tensors and return this rank's shards of the results. This is a collective.

    Args:
        parts: This rank's shards.
        shardings: The sharding of each tensor. All must use the same process groups.
        work: Called with the full tensors that this rank owns.
        dtype: The dtype in which all tensors are sent.
    """
    group = shardings[0].group
    ranks, rank = range(group.size()), group.rank()
    owners = assign_tasks([_orthogonalization_cost(sharding.full_shape) for sharding in shardings], group.size())
    owned = [[index for index, owner in enumerate(owners) if owner == each] for each in ranks]
    local = owned[rank]
    outgoing, template = [[parts[index] for index in indices] for indices in owned], parts[0].new_empty(0, dtype=dtype)
    received = _all_to_all(
        outgoing, [[shardings[index].part_shape(each) for index in local] for each in ranks], template, group
    )
    joined = [shardings[index].join([received[each][n] for each in ranks]) for n, index in enumerate(local)]
    parents = [parent for index in local if (parent := shardings[index].parent) is not None]

    def work_on_full(positions: Sequence[int], tensors: Sequence[Tensor]) -> Sequence[Tensor]:
        return work([local[position] for position in positions], tensors)

    if parents:  # The peers along the other axis own the same tensors, because the costs depend on the full shapes.
        results = apply_on_owners(joined, parents, work_on_full, dtype)
    else:
        results = work(local, joined) if local else []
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
