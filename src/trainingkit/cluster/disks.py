"""Detect which ranks see the same run folder.

Host names cannot answer this: two hosts may mount one network file system, and two containers on one host may not.
Each rank therefore creates a probe file and looks for the probe files of the other ranks.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.cluster.store_gather import gather_in_store
from trainingkit.compat.distributed import Store


@dataclass(frozen=True)
class Disks:
    """Groups the ranks by the run folder that they see. The lowest rank on a disk is that disk's leader.

    Args:
        rank: This process's rank.
        leader_of: For each rank, the leader of its disk.
    """

    rank: int
    leader_of: tuple[int, ...]

    @staticmethod
    def single(rank: int = 0, world_size: int = 1) -> Disks:
        """Return the layout in which all ranks share one disk."""
        return Disks(rank, (0,) * world_size)

    @property
    def leader(self) -> int:
        """The lowest rank that shares this rank's disk."""
        return self.leader_of[self.rank]

    @property
    def is_leader(self) -> bool:
        """Whether this rank writes the files that exist once per run folder."""
        return self.leader == self.rank

    @property
    def leaders(self) -> tuple[int, ...]:
        """The lowest rank on each disk, in ascending order."""
        return tuple(sorted(set(self.leader_of)))

    @property
    def local_ranks(self) -> tuple[int, ...]:
        """The ranks on this rank's disk, including this one."""
        return self.ranks_with(self.rank)

    @property
    def shared(self) -> bool:
        """Whether all ranks see the same run folder."""
        return len(self.leaders) == 1

    def ranks_with(self, rank: int) -> tuple[int, ...]:
        """Return the ranks on the same disk as `rank`, including `rank`."""
        return tuple(other for other, leader in enumerate(self.leader_of) if leader == self.leader_of[rank])


def detect_disks(folder: Path, store: Store, rank: int, world_size: int) -> Disks:
    """Find out which ranks see this rank's `folder`. All ranks must call this, once per store.

    Raises:
        OSError: If the probe file cannot be created.
    """

    def all_gather(key: str, value: str) -> list[str]:
        return gather_in_store(store, f"disks/{key}", value, rank, world_size)

    return find_disks(folder, rank, all_gather)


def find_disks(folder: Path, rank: int, all_gather: Callable[[str, str], Sequence[str]]) -> Disks:
    """Find out which ranks see this rank's `folder`. `all_gather(key, value)` must return the values of all ranks."""
    # A new name each time: a network file system cannot have cached its absence, and a copied folder cannot hold it.
    probe = folder / f".probe-{uuid.uuid4().hex}"
    probe.touch()
    try:
        lowest = next(each for each, name in enumerate(all_gather("probe", probe.name)) if (folder / name).exists())
        leader_of = [int(text) for text in all_gather("lowest", str(lowest))]
    finally:
        probe.unlink(missing_ok=True)
    for each in range(len(leader_of)):
        leader_of[each] = leader_of[leader_of[each]]
    return Disks(rank, tuple(leader_of))
