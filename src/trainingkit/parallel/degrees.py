"""The sizes of a mesh's axes, and the meshes that are possible for a number of ranks."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from dataclasses import asdict, dataclass

AXES = ("replicate", "pipeline", "shard", "tensor")
"""Ordered from the slowest links to the fastest. Tensor-parallel ranks have consecutive numbers."""


@dataclass(frozen=True)
class Degrees:
    """The number of ranks along each mesh axis. A degree of 1 disables the axis.

    Args:
        replicate: Data-parallel replicas, which are synchronized as `[sync]` specifies.
        shard: Data-parallel ranks over which FSDP2 shards parameters, gradients and optimizer states.
        tensor: Tensor-parallel ranks, which split each matmul.
        pipeline: Pipeline-parallel ranks, which split the layers.
        expert: Expert-parallel ranks. This axis reuses the ranks of `shard` and `tensor`.
    """

    replicate: int = 1
    shard: int = 1
    tensor: int = 1
    pipeline: int = 1
    expert: int = 1

    @property
    def ranks(self) -> int:
        """The total number of ranks."""
        return self.replicate * self.pipeline * self.shard * self.tensor

    @property
    def data_ranks(self) -> int:
        """The number of data-parallel ranks."""
        return self.replicate * self.shard

    @property
    def pipeline_places(self) -> list[int]:
        """The position of each rank in its pipeline."""
        return [rank // (self.shard * self.tensor) % self.pipeline for rank in range(self.ranks)]

    def __str__(self) -> str:
        """List the axes in use, for example "2 x shard, 2 x tensor"."""
        used = [f"{degree} x {axis}" for axis, degree in asdict(self).items() if degree > 1]
        return ", ".join(used) or "one rank"


def possible_meshes(ranks: int, *, expert: int = 1) -> Iterator[Degrees]:
    """Yield every mesh with this number of ranks."""
    divisors = [degree for degree in range(1, ranks + 1) if ranks % degree == 0]
    for replicate, pipeline, shard in itertools.product(divisors, repeat=3):
        tensor, rest = divmod(ranks, replicate * pipeline * shard)
        if not rest and tensor:
            yield Degrees(replicate=replicate, pipeline=pipeline, shard=shard, tensor=tensor, expert=expert)


def mesh_distance(one: Degrees, other: Degrees) -> float:
    """Return the sum over all axes of the absolute log2 ratio between two meshes' degrees."""
    pairs = zip(asdict(one).values(), asdict(other).values(), strict=True)
    return sum(abs(math.log2(a / b)) for a, b in pairs)
