"""Find a snapshot across the disks of a job, and copy to each disk the files that its ranks need."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Mapping
from pathlib import Path

from torch import Tensor

from trainingkit.core.errors import CheckpointError
from trainingkit.core.units import format_bytes
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.file_plan import list_shards, plan_files
from trainingkit.recovery.find_snapshots import Found, judge
from trainingkit.recovery.frozen import FrozenTensors, find_intact, link_or_copy
from trainingkit.recovery.index import FROZEN, MODEL, PER_RANK, STATE, Index, read_index
from trainingkit.recovery.lazy import Placer, full_tensor, open_tensors
from trainingkit.recovery.manifest import FileRecord, Manifest
from trainingkit.recovery.peer_files import copy_from_peers
from trainingkit.recovery.writing import Target, begin_partial, explained_write_errors, publish, seal

DOING = "choosing a snapshot"


@dataclasses.dataclass(frozen=True)
class _Copy:
    """One disk's verified part of a snapshot. `folder` is the name of its folder there."""

    folder: str
    manifest: Manifest
    index: Index | None


class LocatedSnapshot:
    """A verified snapshot whose files may be spread over several disks.

    Attributes:
        world_size: The number of ranks that wrote it.
        lost_ranks: The ranks whose per-rank tensors are on none of the disks.
    """

    def __init__(self, target: Target, copies: Mapping[int, _Copy], notify: Callable[[str, str], None]) -> None:
        self._target = target
        self._copies = dict(copies)
        self._notify = notify
        first = next(iter(copies.values()))
        self._manifest = first.manifest
        self._index = first.index or Index([], {}, {})
        self._available = {manifest.plain_name(name) for copy in copies.values() for name in copy.manifest.files}
        self.step, self.world_size = first.manifest.step, first.manifest.world_size
        self.lost_ranks = sorted({self._index.holders[n][0] for n in self._index.files(PER_RANK) - self._available})

    @property
    def path(self) -> Path:
        """The snapshot's folder on this rank's disk. It is available after the first `fetch`."""
        return self._target.folder / self._copies[self._target.disks.leader].folder

    @property
    def is_local(self) -> bool:
        """Whether this rank's disk has any part of the snapshot."""
        return self._target.disks.leader in self._copies

    def missing_shards(self) -> str:
        """Name the hosts that have essential files which no disk of this job has. Empty if there are none."""
        essential = self._index.files(MODEL, FROZEN, STATE)
        if len(self.lost_ranks) == self.world_size:  # there is no rank to borrow per-rank tensors from
            essential |= self._index.files(PER_RANK, rank=0)
        return self._index.hosts_of(essential - self._available)

    def surviving(self, rank: int) -> int:
        """Return `rank`, or the lowest surviving rank if its per-rank tensors are lost."""
        return next(each for each in (rank, *range(self.world_size)) if each not in self.lost_ranks)

    def common_files(self, rank: int | None = None) -> set[str]:
        """Return the files of the model and the optimizer, optionally only the shards that `rank` held."""
        return self._index.files(MODEL, FROZEN, STATE, rank=rank)

    def own_files(self, rank: int) -> set[str]:
        """Return the surviving files with the per-rank tensors of `rank`."""
        return self._index.files(PER_RANK, rank=rank) & self._available

    def fetch(self, files: set[str], frozen: Mapping[str, Tensor] | None = None) -> None:
        """Make sure that this rank's disk has `files` and the JSON state. All ranks must call this.

        A snapshot without an index is always copied in full.

        Args:
            frozen: This rank's frozen parameters. If they equal the stored ones, they are written instead of fetched.
        """
        target, disks = self._target, self._target.disks
        if disks.shared or target.group is None:
            return
        own = self._copies.get(disks.leader)
        present = dict(own.manifest.files) if own else {}
        lacking = sorted((files | (self._available - set(self._index.holders))) - set(present))
        requests = on_all_ranks(target.group, lambda: lacking, doing=DOING)
        if not any(requests):
            return
        needed = {name for rank in disks.local_ranks for name in requests[rank]} if disks.is_leader else set()
        offered = {name: self.path / name for name in present}
        partial = layout.aside(target.folder, self.step, "partial")
        on_all_ranks(target.group, lambda: self._prepare(needed, present, frozen or {}), doing=DOING)
        wanted = {name: self._source(name)[0] for name in sorted(needed - set(present))}
        copy_from_peers(target.group, wanted, offered, partial, label=f"Copying the snapshot of step {self.step}")
        received = {name: self._source(name)[1] for name in wanted}
        added = on_all_ranks(target.group, lambda: self._commit(present, received) if needed else None, doing=DOING)
        for rank, result in enumerate(added):
            if result is not None:
                self._copies[rank], size = result
                text = f"Rank {rank} received {format_bytes(size)} of the snapshot of step {self.step} from a peer."
                self._notify("resume", text)

    def open(self, rank: int, place: Placer = full_tensor) -> dict[str, Tensor]:
        """Open the fetched tensors lazily, as `lazy.open_tensors` does. All ranks must call this."""
        tensors: dict[str, Tensor] = {}
        read = functools.partial(open_tensors, lambda: self.path, rank=rank, place=place)
        on_all_ranks(self._target.group, lambda: tensors.update(read()), doing="reading a snapshot")
        return tensors

    def _source(self, name: str) -> tuple[int, FileRecord]:
        return next((rank, c.manifest.files[name]) for rank, c in self._copies.items() if name in c.manifest.files)

    def _prepare(self, needed: set[str], present: dict[str, FileRecord], frozen: Mapping[str, Tensor]) -> None:
        """Start a partial folder with all files that need no transfer, and add them to `present`."""
        if not needed:
            return
        folder = self._target.folder
        partial, earlier = layout.aside(folder, self.step, "partial"), layout.published_paths(folder)
        stored = {name: found for name in needed if name.startswith(FROZEN) and (found := find_intact(name, earlier))}
        size = sum(self._source(name)[1].bytes for name in needed - set(stored))
        with explained_write_errors(folder, size):
            begin_partial(folder, self.step, size)
            for name in present:
                link_or_copy(self.path / name, partial / name)
            for name, (source, record) in stored.items():
                link_or_copy(source, partial / name)
                present[name] = record
            live = FrozenTensors.from_tensors(frozen)
            for file in plan_files({0: list_shards(live.streams(), live.digests)}):
                if file.name in needed and file.name not in present:
                    present[file.name] = live.write(partial / file.name, file.tensors)

    def _commit(self, present: Mapping[str, FileRecord], received: Mapping[str, FileRecord]) -> tuple[_Copy, int]:
        listed = dataclasses.replace(self._manifest, files={**present, **received})
        path = commit_copied(self._target.folder, listed, set(received))
        self._target.distrusted.discard(path)
        return _Copy(path.name, listed, None), sum(record.bytes for record in received.values())


def commit_copied(folder: Path, listed: Manifest, copied: set[str]) -> Path:
    """Verify the `copied` files of a partial folder, and publish it in place of any snapshot of the same step."""
    problem = manifest.mismatch(layout.aside(folder, listed.step, "partial"), listed, checksums_of=copied)
    if problem is not None:
        raise CheckpointError(f"A snapshot was damaged while being copied: {problem}.", next_step="Try again.")
    with explained_write_errors(folder, listed.total_bytes):
        seal(folder, listed)
        publish(folder, listed.step)
        replaced = layout.aside(folder, listed.step, "replaced")
        if replaced.exists():
            layout.remove(folder, listed.step, replaced)
    return layout.published_path(folder, listed.step)


def locate(
    target: Target, notify: Callable[[str, str], None], *, step: int | None = None
) -> tuple[LocatedSnapshot | None, list[Found]]:
    """Find the newest snapshot that the job's disks together can restore. All ranks must call this.

    Args:
        step: Consider only the snapshot of this step.

    Returns:
        The snapshot or None, and the damaged, unfinished or incomplete snapshots that were skipped.
    """
    listings = on_all_ranks(target.group, lambda: [place.step for place in _places(target)], doing=DOING)
    skipped: list[Found] = []
    for candidate in sorted({each for steps in listings for each in steps if step in (None, each)}, reverse=True):
        results = on_all_ranks(target.group, lambda step=candidate: _verify(target, step), doing=DOING)
        skipped += [found for _, rejected in results for found in rejected]
        copies = {rank: copy for rank, (copy, _) in enumerate(results) if copy is not None}
        for time_s in sorted({copy.manifest.time_s for copy in copies.values()}, reverse=True):
            located = LocatedSnapshot(target, {r: c for r, c in copies.items() if c.manifest.time_s == time_s}, notify)
            if not (hosts := located.missing_shards()):
                return located, skipped
            problem = (
                f"the shards written on {hosts} are missing. Resume with those hosts, or add a copy of their run "
                "folders with `trainingkit recover RUN --collect COPY`"
            )
            skipped.append(Found(candidate, layout.published_path(target.folder, candidate), problem))
    return None, skipped


def _places(target: Target) -> list[layout.Place]:
    places = layout.list_snapshot_folders(target.folder) if target.disks.is_leader else []
    return [place for place in places if place.kind != "removed"]


def _verify(target: Target, step: int) -> tuple[_Copy | None, list[Found]]:
    """Return this disk's intact copy of a snapshot, and the copies that were rejected."""
    sealed = layout.aside(target.folder, step, "partial") / manifest.MANIFEST
    if not target.disks.shared and target.disks.is_leader and sealed.exists():
        # The job was killed just before the rename, and other disks may have published this snapshot already.
        with contextlib.suppress(OSError):
            publish(target.folder, step)
    rejected: list[Found] = []
    for found in (judge(place) for place in _places(target) if place.step == step):
        if found.problem is None:
            return _Copy(found.path.name, manifest.read(found.path), read_index(found.path)), rejected
        if not found.unfinished:
            target.distrusted.add(found.path)
        where = "" if target.disks.shared else f" (on the disk of rank {target.rank})"
        rejected.append(dataclasses.replace(found, problem=found.problem + where))
    return None, rejected
