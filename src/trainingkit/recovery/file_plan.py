"""Assign a snapshot's tensors to files, and the files to the ranks that write them.

Shards that the same set of ranks holds go into the same files. Each disk writes every file that one of its ranks
holds, exactly once. A disk with a full replica thus gets a complete snapshot, and no tensor crosses the network.

No rank sees another rank's list of shards. The ranks exchange a 64-bit key per shard, from which each finds the holders
of its own shards. The lowest holder of a group of shards then announces the names and sizes of the group's files.
"""

from __future__ import annotations

import heapq
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
import xxhash
from torch.distributed import ProcessGroup

from trainingkit.cluster.messages import all_gather_rows
from trainingkit.cluster.transfer import combined_digest
from trainingkit.recovery import store
from trainingkit.recovery.manifest import FROZEN, MODEL, PER_RANK, STATE
from trainingkit.recovery.store import TensorStream

HEADER_BYTES = 256
"""A generous estimate of one tensor's entry in a safetensors header."""
FILES_PER_JOB = 64
MIN_FILES_PER_RANK = 2
"""Files grow beyond `store.FILE_BYTES` until a kind of tensor takes about this many, whichever allows more."""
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
    """One tensor file: the names of its tensors, and an upper bound of its size."""

    name: str
    tensors: list[str]
    bytes: int


class ShardGroup(NamedTuple):
    """The shards with one file prefix that the same ranks hold, in the order of the lowest of those ranks."""

    prefix: str
    holders: list[int]
    shards: list[Shard]


class FileGroup(NamedTuple):
    """The files of a `ShardGroup`: their sizes and, if they are frozen, their digests."""

    prefix: str
    holders: list[int]
    sizes: list[int]
    digests: list[str]


class Announcement(NamedTuple):
    """The groups of which a rank is the lowest holder, and the full shapes of the tensors that begin in them."""

    host: str
    groups: list[FileGroup]
    shapes: dict[str, list[int]]


@dataclass(frozen=True)
class CommonPlan:
    """The files of the tensors that belong to no single rank.

    Args:
        holders: The ranks that hold each file's tensors. Files of one group share a list.
        held: The files whose tensors this rank holds.
    """

    holders: dict[str, list[int]]
    sizes: dict[str, int]
    held: list[PlannedFile]


def owner_of(name: str) -> int | None:
    """Return the rank that a tensor name belongs to (3 for `rank-3/...`), or None if ranks share the tensor."""
    match = _RANK_PREFIX.match(name)
    return int(match[1]) if match else None


def list_shards(streams: Mapping[str, TensorStream], digests: Mapping[str, str]) -> list[Shard]:
    """Describe this rank's tensors, given the `digests` of the frozen ones."""
    return [Shard(name, s.offsets, s.nbytes, s.full_shape, digests.get(name, "")) for name, s in streams.items()]


def shard_keys(shards: Sequence[Shard]) -> np.ndarray:
    """Return an int64 hash of each shard's identity. No hash is zero, because `gather_keys` pads with zeros."""
    texts = (repr((shard.name, shard.offsets, shard.bytes, bool(shard.digest))) for shard in shards)
    return np.array([xxhash.xxh3_64_intdigest(text.encode()) or 1 for text in texts], np.uint64).view(np.int64)


def gather_keys(shards: Sequence[Shard], max_shards: int, group: ProcessGroup) -> np.ndarray:
    """Return the `shard_keys` of all ranks [ranks, max_shards]. All ranks must call this."""
    row = np.zeros(max_shards, np.int64)
    row[: len(shards)] = shard_keys(shards)
    return all_gather_rows(torch.from_numpy(row), group).numpy()


def group_shards(shards: Sequence[Shard], keys: np.ndarray | None, ranks: int) -> list[ShardGroup]:
    """Group this rank's shards by their file prefix and their holders.

    Args:
        keys: The result of `gather_keys`, or None if all ranks have the same list of shards.
    """
    if keys is None or not shards:
        holds = np.ones((1, ranks), bool)
        patterns = [(shard, 0) for shard in shards]
    else:
        holds, order = _find_holders(shard_keys(shards), keys)
        first_rows: dict[bytes, int] = {}
        patterns = [(shards[row], first_rows.setdefault(holds[row].tobytes(), row)) for row in order]
    members: dict[tuple[str, int], list[Shard]] = defaultdict(list)
    for shard, row in patterns:
        members[_file_prefix(shard), row].append(shard)
    return [ShardGroup(prefix, np.flatnonzero(holds[row]).tolist(), each) for (prefix, row), each in members.items()]


def _find_holders(own: np.ndarray, keys: np.ndarray) -> tuple[np.ndarray, list[int]]:
    """Return which ranks hold each of the `own` keys [own, ranks], and the keys' order on their lowest holders."""
    ascending = np.argsort(own)
    sorted_keys = own[ascending]
    holds = np.zeros((len(own), len(keys)), bool)
    positions = np.zeros(len(own), np.int64)
    for rank in reversed(range(len(keys))):  # The lowest holder writes its positions last.
        nearest = np.searchsorted(sorted_keys, keys[rank]).clip(max=len(own) - 1)
        columns = np.flatnonzero(sorted_keys[nearest] == keys[rank])
        rows = ascending[nearest[columns]]
        holds[rows, rank] = True
        positions[rows] = columns
    return holds, np.argsort(positions, kind="stable").tolist()


def announce(host: str, rank: int, groups: Sequence[ShardGroup], ranks: int) -> Announcement:
    """Describe the files of those `groups` of which `rank` is the lowest holder."""
    described: list[FileGroup] = []
    shapes: dict[str, list[int]] = {}
    for group in groups:
        if group.holders[0] == rank:
            batches = list(_split_into_files(group, ranks))
            digests = [_batch_digest(batch) for batch in batches if group.prefix == FROZEN]
            described.append(FileGroup(group.prefix, group.holders, list(map(_batch_bytes, batches)), digests))
            shapes |= {each.name: each.full_shape for each in group.shards if each.full_shape and not any(each.offsets)}
    return Announcement(host, described, shapes)


def plan_common_files(announcements: Sequence[Announcement], groups: Sequence[ShardGroup]) -> CommonPlan:
    """Name the files of all ranks' `announcements`, and fill those of this rank's `groups` with their tensors."""
    own = {(group.prefix, tuple(group.holders)): group for group in groups}
    plan = CommonPlan({}, {}, [])
    for announcement in announcements:
        for prefix, holders, sizes, digests in announcement.groups:
            suffixes = digests or [f"{len(plan.sizes) + number:05d}" for number in range(len(sizes))]
            names = [f"{prefix}-{suffix}.safetensors" for suffix in suffixes]
            plan.holders.update(dict.fromkeys(names, holders))
            plan.sizes.update(zip(names, sizes, strict=True))
            if group := own.get((prefix, tuple(holders))):
                batches = _split_into_files(group, len(announcements))
                plan.held.extend(_planned_file(name, batch) for name, batch in zip(names, batches, strict=True))
    return plan


def plan_own_files(shards: Sequence[Shard], rank: int, ranks: int) -> list[PlannedFile]:
    """Group the per-rank tensors of `rank` into files."""
    batches = _split_into_files(ShardGroup(PER_RANK, [rank], list(shards)), ranks) if shards else ()
    return [_planned_file(own_file_name(rank, number), batch) for number, batch in enumerate(batches)]


def own_file_name(rank: int, number: int) -> str:
    """Return the name of a file with per-rank tensors."""
    return f"{PER_RANK}-{rank}-{number:05d}.safetensors"


def plan_frozen_files(shards: Sequence[Shard]) -> list[PlannedFile]:
    """Return the files in which any number of replicas store these frozen tensors."""
    batches = _split_by_size(shards, store.FILE_BYTES) if shards else ()
    return [_planned_file(f"{FROZEN}-{_batch_digest(batch)}.safetensors", batch) for batch in batches]


def divide_files(files: Iterable[tuple[str, int, Sequence[int]]], ranks: Sequence[int]) -> dict[str, int]:
    """Give each file to one of its candidates among `ranks`, so that all get a similar number of bytes.

    Args:
        files: The name, size and candidates of each file. Consecutive files should share their list of candidates.

    Returns:
        The rank of each file that has a candidate among `ranks`.
    """
    load = dict.fromkeys(ranks, 0)
    assigned: dict[str, int] = {}
    queued: Sequence[int] | None = None
    queue: list[tuple[int, int]] = []
    for name, size, candidates in files:
        if candidates is not queued:
            queued = candidates
            queue = sorted((load[rank], rank) for rank in candidates if rank in load)
        if queue:
            rank = assigned[name] = queue[0][1]
            load[rank] += size
            heapq.heapreplace(queue, (load[rank], rank))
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
    if shard.digest:
        return FROZEN
    return MODEL if shard.name.startswith("model/") else STATE


def _planned_file(name: str, batch: Sequence[Shard]) -> PlannedFile:
    return PlannedFile(name, [shard.name for shard in batch], _batch_bytes(batch))


def _batch_bytes(batch: Sequence[Shard]) -> int:
    return sum(shard.bytes + HEADER_BYTES for shard in batch)


def _batch_digest(batch: Sequence[Shard]) -> str:
    return combined_digest(map(repr, batch))


def _split_into_files(group: ShardGroup, ranks: int) -> Iterator[list[Shard]]:
    # Frozen files are linked by name, so their contents must not depend on the number of ranks.
    if group.prefix == FROZEN:
        return _split_by_size(group.shards, store.FILE_BYTES)
    max_files = len(group.holders) * max(MIN_FILES_PER_RANK, FILES_PER_JOB // ranks)
    sizes = [shard.bytes for shard in group.shards]
    mean_bytes = sum(sizes) // max_files
    if mean_bytes <= store.FILE_BYTES:
        return _split_by_size(group.shards, store.FILE_BYTES)
    # Files end before the limit. Without a margin, what they leave over would need one more file.
    return _split_by_size(group.shards, mean_bytes + min(max(sizes), mean_bytes))


def _split_by_size(shards: Sequence[Shard], limit_bytes: int) -> Iterator[list[Shard]]:
    batch: list[Shard] = []
    filled = 0
    for shard in shards:
        if filled and filled + shard.bytes > limit_bytes:
            yield batch
            batch, filled = [], 0
        batch.append(shard)
        filled += shard.bytes
    yield batch
