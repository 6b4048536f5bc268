"""Assign a snapshot's tensors to files, and the files to the ranks that write them.

Shards that the same set of ranks holds go into the same files. Each disk writes every file that one of its ranks
holds, exactly once. A disk with a full replica thus gets a complete snapshot, and no tensor crosses the network.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from trainingkit.cluster.transfer import combined_digest
from trainingkit.recovery import store
from trainingkit.recovery.manifest import FROZEN, MODEL, PER_RANK, STATE
from trainingkit.recovery.store import TensorStream

HEADER_BYTES = 256
"""A generous estimate of one tensor's entry in a safetensors header."""
_RANK_PREFIX = re.compile(r"rank-(\d+)/")


class Shard(NamedTuple):
    """A tensor, or the part of a DTensor that one rank holds.

    Args:
        full_shape: Shape of the DTensor, or None for a plain tensor.
        digest: Digest of the contents if the tensor is frozen, otherwise empty.
    """

    name: str
    offsets: tuple[int, ...]
    bytes: int
    full_shape: list[int] | None
    digest: str


@dataclass(frozen=True)
class PlannedFile:
    """One tensor file: the names of its tensors, the ranks that hold them, and an upper bound of its size."""

    name: str
    tensors: list[str]
    holders: list[int]
    bytes: int


def owner_of(name: str) -> int | None:
    """Return the rank that a tensor name belongs to (3 for `rank-3/...`), or None if ranks share the tensor."""
    match = _RANK_PREFIX.match(name)
    return int(match[1]) if match else None


def list_shards(streams: Mapping[str, TensorStream], digests: Mapping[str, str]) -> list[Shard]:
    """Describe this rank's tensors, given the `digests` of the frozen ones."""
    return [Shard(name, s.offsets, s.nbytes, s.full_shape, digests.get(name, "")) for name, s in streams.items()]


def plan_files(shards_by_rank: Mapping[int, Sequence[Shard]]) -> list[PlannedFile]:
    """Group the shards of the given ranks into files. The result depends on nothing but the argument."""
    distinct: dict[tuple[str, tuple[int, ...]], tuple[Shard, list[int]]] = {}
    for rank, shards in shards_by_rank.items():
        for shard in shards:
            distinct.setdefault((shard.name, shard.offsets), (shard, []))[1].append(rank)
    groups: dict[tuple[str, tuple[int, ...]], list[Shard]] = defaultdict(list)
    for shard, holders in distinct.values():
        groups[_file_prefix(shard), tuple(holders)].append(shard)
    files: list[PlannedFile] = []
    for (prefix, ranks), shards in groups.items():
        for batch in _split_by_size(shards):
            suffix = combined_digest(map(repr, batch)) if prefix == FROZEN else f"{len(files):05d}"
            names, size = [shard.name for shard in batch], sum(shard.bytes + HEADER_BYTES for shard in batch)
            files.append(PlannedFile(f"{prefix}-{suffix}.safetensors", names, list(ranks), size))
    return files


def assign_writers(files: Sequence[PlannedFile], ranks: Sequence[int]) -> dict[int, list[PlannedFile]]:
    """Divide the files that the `ranks` of one disk hold among them, so that each writes a similar number of bytes."""
    assigned: dict[int, list[PlannedFile]] = {rank: [] for rank in ranks}
    load = dict.fromkeys(ranks, 0)
    for file in files:
        writer = min((rank for rank in file.holders if rank in load), key=load.__getitem__, default=None)
        if writer is not None:
            assigned[writer].append(file)
            load[writer] += file.bytes
    return assigned


def select_files_within(files: Sequence[PlannedFile], limit_bytes: float) -> list[PlannedFile]:
    """Select files whose total size is within the limit, preferring large ones."""
    selected = []
    for file in sorted(files, key=lambda file: -file.bytes):
        if file.bytes <= limit_bytes:
            selected.append(file)
            limit_bytes -= file.bytes
    return selected


def _file_prefix(shard: Shard) -> str:
    owner = owner_of(shard.name)
    if owner is not None:
        return f"{PER_RANK}-{owner}"
    if shard.digest:
        return FROZEN
    return MODEL if shard.name.startswith("model/") else STATE


def _split_by_size(shards: Sequence[Shard]) -> Iterator[list[Shard]]:
    batch: list[Shard] = []
    filled = 0
    for shard in shards:
        if filled and filled + shard.bytes > store.FILE_BYTES:
            yield batch
            batch, filled = [], 0
        batch.append(shard)
        filled += shard.bytes
    yield batch
