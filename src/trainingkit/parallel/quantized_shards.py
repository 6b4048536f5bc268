"""Save and reshard the 8-bit optimizer states of sharded parameters.

Each rank quantizes its flattened shard in blocks, so its bytes are not a slice of any full tensor. A snapshot stores
them unchanged, under a name that lists the shard's indices along each dimension of the parameter:

    optim/head.weight/exp_avg@0:500,0:64                 the first 500 rows
    optim/gate_up.weight/exp_avg@0:32+64:96,0:64         one half of each of two packed projections

A rank that resumes with the same shard takes the bytes as they are. Otherwise it decodes the shards that overlap its
own and quantizes once more, which adds the rounding error of one optimizer step.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from trainingkit.core.errors import CheckpointError
from trainingkit.optim.state_bytes import SQUARES, decode, encode, room
from trainingkit.recovery.lazy import materialize

SEPARATOR = "@"


@dataclass(frozen=True)
class Region:
    """The elements of a full tensor that a shard holds, as a sequence of index ranges per dimension."""

    ranges: tuple[tuple[range, ...], ...]

    @classmethod
    def whole(cls, shape: Sequence[int]) -> Region:
        """Return the region of an unsharded tensor."""
        return cls(tuple((range(size),) for size in shape))

    @classmethod
    def from_parameter(cls, parameter: Tensor) -> Region:
        """Return the region of this rank's shard."""
        if not isinstance(parameter, DTensor):
            return cls.whole(parameter.shape)
        mesh, indices = parameter.device_mesh, [list(range(size)) for size in parameter.shape]
        for axis in reversed(range(mesh.ndim)):  # FSDP splits what tensor or expert parallelism has left on a rank
            placement = parameter.placements[axis]
            if (dim := getattr(placement, "dim", None)) is None:
                continue
            packed = getattr(placement, "split_factor", 1) if axis == mesh.ndim - 1 else 1
            projections = [_chunk(indices[dim], packed, number) for number in range(packed)]
            indices[dim] = [i for each in projections for i in _chunk(each, mesh.size(axis), mesh.get_local_rank(axis))]
        return cls(tuple(tuple(_consecutive_ranges(each)) for each in indices))

    @classmethod
    def parse(cls, text: str) -> Region:
        """Invert `str`."""
        dims = [dim.split("+") for dim in text.split(",")]
        return cls(tuple(tuple(range(*map(int, each.split(":"))) for each in dim) for dim in dims))

    def __str__(self) -> str:
        return ",".join("+".join(f"{each.start}:{each.stop}" for each in dim) for dim in self.ranges)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the shard."""
        return tuple(sum(map(len, dim)) for dim in self.ranges)

    def overlaps(self, other: Region) -> list[tuple[tuple[slice, ...], ...]]:
        """Return pairs of indices, into this shard and into the other, that select the same elements."""
        per_dim = [_common_slices(*pair) for pair in zip(self.ranges, other.ranges, strict=True)]
        return [tuple(zip(*box, strict=True)) for box in itertools.product(*per_dim)]


def reshard_state(name: str, stored: Mapping[Region, Tensor], region: Region) -> Tensor:
    """Return the 8-bit state of `region`, given the stored shards of the snapshot tensor `name`.

    Raises:
        CheckpointError: If the shards do not cover the region.
    """
    if region in stored:
        return stored[region]
    square = name.rpartition("/")[2] in SQUARES
    values = torch.empty(region.shape)
    missing = values.numel()
    for source, code in stored.items():
        decoded = decode(materialize(code), math.prod(source.shape), square=square).view(source.shape)
        for here, there in region.overlaps(source):
            values[here] = decoded[there]
            missing -= values[here].numel()
    if missing:
        raise CheckpointError(
            "The snapshot lacks shards of an 8-bit optimizer state.",
            field=name,
            found="; ".join(map(str, stored)),
            expected=f"shards that cover {region}",
            next_step="Resume with the model that made the snapshot, or use the previous snapshot.",
        )
    code = torch.empty(room(values.numel()), dtype=torch.uint8)
    encode(values.view(-1), code, square=square)
    return code


def _chunk(indices: list[int], count: int, number: int) -> list[int]:
    """Return one of `count` chunks, sized as by `torch.chunk`. Trailing chunks may be empty."""
    size = -(-len(indices) // count)
    return indices[number * size : (number + 1) * size]


def _consecutive_ranges(indices: list[int]) -> Iterator[range]:
    for _, group in itertools.groupby(enumerate(indices), lambda pair: pair[1] - pair[0]):
        run = [index for _, index in group]
        yield range(run[0], run[-1] + 1)


def _common_slices(ours: Sequence[range], theirs: Sequence[range]) -> Iterator[tuple[slice, slice]]:
    for (one, shift), (other, other_shift) in itertools.product(_shifts(ours), _shifts(theirs)):
        start, stop = max(one.start, other.start), min(one.stop, other.stop)
        if start < stop:
            yield slice(start + shift, stop + shift), slice(start + other_shift, stop + other_shift)


def _shifts(ranges: Sequence[range]) -> Iterator[tuple[range, int]]:
    """Yield each range with the number to add to its indices to get positions in the shard."""
    position = 0
    for each in ranges:
        yield each, position - each.start
        position += len(each)
