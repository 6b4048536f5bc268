"""Snapshots whose files are spread over the disks of several hosts.

In a running job, `locate` finds the newest snapshot that the disks together can restore, and each disk fetches the
files that its ranks need. Copies show a progress bar, and have no timeout while data flows. After a run,
`collect_shards` gathers the shards from copies of the other hosts' run folders.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from torch import Tensor

from trainingkit.cluster.transfer import transfer_progress
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.core.logging import Detail
from trainingkit.core.units import format_bytes
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.all_ranks import on_all_ranks, run_together
from trainingkit.recovery.file_copies import copy_from_peers
from trainingkit.recovery.file_plan import list_shards, plan_frozen_files
from trainingkit.recovery.layout import SnapshotFolder, SnapshotStatus, find, verify_snapshot
from trainingkit.recovery.manifest import FROZEN, MODEL, PER_RANK, STATE, FileRecord, Index, Manifest, read_index
from trainingkit.recovery.read_errors import unreadable_error
from trainingkit.recovery.reading import Placer, SameShards, open_tensors, unsharded_template
from trainingkit.recovery.staging import EarlierFiles, FrozenTensors, link_or_copy
from trainingkit.recovery.store import SUFFIX
from trainingkit.recovery.writing import SnapshotTarget, begin_partial, explained_write_errors, seal

_LOCATING = "choosing a snapshot"

_Listing = tuple[tuple[int, str, str], ...]
"""The step, kind and name of each snapshot folder on a disk. It is empty on all ranks but the leader."""


@dataclasses.dataclass(frozen=True)
class DiskCopy:
    """One disk's verified part of a snapshot. `folder` is the name of its folder there."""

    folder: str
    manifest: Manifest
    index: Index | None


class LocatedSnapshot:
    """A verified snapshot whose files may be spread over several disks.

    Args:
        elsewhere: Describes a complete copy that is on none of the disks.

    Attributes:
        world_size: The number of ranks that wrote it.
        lost_ranks: The ranks whose per-rank tensors are on none of the disks.
    """

    def __init__(
        self,
        target: SnapshotTarget,
        copies: Mapping[int, DiskCopy],
        notify: Callable[[str, str], None],
        elsewhere: DiskCopy | None = None,
    ) -> None:
        self._target = target
        self._copies = dict(copies)
        self._notify = notify
        described = [*([elsewhere] if elsewhere else []), *copies.values()]
        first = described[0]
        self._manifest = first.manifest
        self._index = first.index or Index([], {}, {})
        self._sizes = {name: record.bytes for copy in described for name, record in copy.manifest.files.items()}
        self._available = set(map(manifest.checked_file_name, self._sizes))
        self.step, self.world_size = first.manifest.step, first.manifest.world_size
        self.lost_ranks = sorted({self._index.holders[n][0] for n in self._index.files(PER_RANK) - self._available})

    @property
    def path(self) -> Path:
        """The snapshot's folder on this rank's disk. It is available after the first `fetch`."""
        return self._target.folder / self._copies[self._target.disks.leader].folder

    @property
    def identity(self) -> tuple[int, float]:
        """The step and the time, which all copies of a snapshot share."""
        return self.step, self._manifest.time_s

    @property
    def is_local(self) -> bool:
        """Whether this rank's disk has any part of the snapshot."""
        return self._target.disks.leader in self._copies

    @property
    def has_rank_tensors(self) -> bool:
        """Whether any rank has saved tensors of its own."""
        return any(
            name.startswith(PER_RANK) and name.endswith(SUFFIX) for name in (*self._available, *self._index.holders)
        )

    def missing_shards(self) -> str:
        """Name the hosts that hold required files which are missing from this job's disks, or return ""."""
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

    def files_for(self, place: Placer) -> set[str]:
        """Return the common files to fetch for the shards that `place` asks for. All ranks must call this."""
        return self.common_files()

    def own_files(self, rank: int) -> set[str]:
        """Return the files with the per-rank tensors of `rank` that still exist on some disk."""
        return self._index.files(PER_RANK, rank=rank) & self._available

    def fetch(self, files: set[str], frozen: Mapping[str, Tensor] | None = None, *, label: str | None = None) -> None:
        """Make sure that this rank's disk has `files` and the JSON state. All ranks must call this.

        A snapshot without an index is always copied in full.

        Args:
            frozen: This rank's frozen parameters. If they equal the stored ones, they are written instead of fetched.
            label: Replaces the title of the progress bar. An empty one shows no progress.
        """
        target, disks = self._target, self._target.disks
        if disks.shared or target.group is None:
            return
        local_copy = self._copies.get(disks.leader)
        present = dict(local_copy.manifest.files) if local_copy else {}
        missing = sorted((files | (self._available - set(self._index.holders))) - set(present))
        requests = on_all_ranks(target.group, lambda: missing, doing=_LOCATING)
        if not any(requests):
            return
        needed = {name for rank in disks.local_ranks for name in requests[rank]} if disks.is_leader else set()
        offered = {name: self.path / name for name in present}
        partial = layout.hidden_path(target.folder, self.step, "partial")
        on_all_ranks(target.group, lambda: self._start_partial(needed, present, frozen or {}), doing=_LOCATING)
        wanted = {name: self._find_file_source(name)[0] for name in sorted(needed - set(present))}
        label = f"Copying the snapshot of step {self.step}" if label is None else label
        copy_from_peers(target.group, wanted, offered, partial, label=label)
        received = {name: self._find_file_source(name)[1] for name in wanted}
        added = on_all_ranks(target.group, lambda: self._commit(present, received) if needed else None, doing=_LOCATING)
        for rank, result in enumerate(added):
            if result is not None:
                self._copies[rank], size = result
                text = f"Rank {rank} received {format_bytes(size)} of the snapshot of step {self.step} from a peer."
                self._notify("resume", Detail(text))

    def open(self, rank: int, place: Placer = unsharded_template, same: SameShards | None = None) -> dict[str, Tensor]:
        """Open the fetched tensors lazily, as `reading.open_tensors` does. All ranks must call this."""

        def read() -> dict[str, Tensor]:
            files = self._copies[self._target.disks.leader].manifest.files
            return open_tensors(lambda: self.path, rank=rank, place=place, same=same, files=files)

        return run_together(self._target.group, read, doing="reading a snapshot")

    def _find_file_source(self, name: str) -> tuple[int, FileRecord]:
        return next((rank, c.manifest.files[name]) for rank, c in self._copies.items() if name in c.manifest.files)

    def _start_partial(self, needed: set[str], present: dict[str, FileRecord], frozen: Mapping[str, Tensor]) -> None:
        """Create a partial snapshot folder from the files available locally, and add those files to `present`."""
        if not needed:
            return
        folder = self._target.folder
        partial = layout.hidden_path(folder, self.step, "partial")
        earlier = EarlierFiles(layout.published_paths(folder))
        stored = {name: copy for name in needed if name.startswith(FROZEN) and (copy := earlier.find_intact(name))}
        size = sum(self._sizes[name] for name in needed - set(stored))
        with explained_write_errors(folder, size):
            begin_partial(folder, self.step, size)
            for name in present:
                link_or_copy(self.path / name, partial / name)
            for name, (source, record) in stored.items():
                link_or_copy(source, partial / name)
                present[name] = record
            live = FrozenTensors.from_tensors(frozen)
            for file in plan_frozen_files(list_shards(live.chunked_tensors(), live.digests)):
                if file.name in needed and file.name not in present:
                    present[file.name] = live.write(partial / file.name, file.tensors)

    def _commit(self, present: Mapping[str, FileRecord], received: Mapping[str, FileRecord]) -> tuple[DiskCopy, int]:
        snapshot = dataclasses.replace(self._manifest, files={**present, **received})
        path = _commit_copied(self._target.folder, snapshot, set(received))
        self._target.distrusted.discard(path)
        return DiskCopy(path.name, snapshot, None), sum(record.bytes for record in received.values())


def locate(
    target: SnapshotTarget, notify: Callable[[str, str], None], *, step: int | None = None
) -> tuple[LocatedSnapshot | None, list[SnapshotStatus]]:
    """Find the newest snapshot that the job's disks together can restore. All ranks must call this.

    Args:
        step: Consider only the snapshot of this step.

    Returns:
        The snapshot or None, and the damaged, unfinished or incomplete snapshots that were skipped.

    Raises:
        CheckpointError: If a newer snapshot cannot be read.
    """
    listings = on_all_ranks(target.group, lambda: _list_local_folders(target, step), doing=_LOCATING)
    skipped: list[SnapshotStatus] = []
    for candidate in sorted({each for listing in listings for each, _, _ in listing}, reverse=True):
        intact, rejected = _verify_copies(target, listings, candidate)
        skipped += rejected
        copies = _describe_copies(target, intact) if intact else {}
        for time_s in sorted({copy.manifest.time_s for copy in copies.values()}, reverse=True):
            located = LocatedSnapshot(target, {r: c for r, c in copies.items() if c.manifest.time_s == time_s}, notify)
            if not (hosts := located.missing_shards()):
                return located, skipped
            problem = (
                f"the shards written on {hosts} are missing. Resume with those hosts, or add a copy of their run "
                "folders with `trainingkit recover RUN --collect COPY`"
            )
            skipped.append(SnapshotStatus(candidate, layout.published_path(target.folder, candidate), problem))
        for status in rejected:
            if status.unreadable:
                raise unreadable_error(status.path, str(status.problem))
    return None, skipped


def find_copies(target: SnapshotTarget, step: int, time_s: float) -> dict[int, DiskCopy]:
    """Return the disks' intact parts of one snapshot, by disk leader. All ranks must call this."""
    listings = on_all_ranks(target.group, lambda: _list_local_folders(target, step), doing=_LOCATING)
    intact, _ = _verify_copies(target, listings, step)
    copies = _describe_copies(target, intact) if intact else {}
    return {leader: copy for leader, copy in copies.items() if copy.manifest.time_s == time_s}


def find_together(target: SnapshotTarget) -> list[SnapshotStatus]:
    """Verify the snapshots on this rank's disk, whose ranks divide the checksums. All ranks must call this."""
    listings = on_all_ranks(target.group, lambda: _list_folders(target), doing=_LOCATING)
    own = [SnapshotFolder(step, kind, target.folder / name) for step, kind, name in listings[target.disks.leader]]
    padding = [None] * (max(map(len, listings)) - len(own))
    # A disk with fewer folders still takes part in the collectives of the others.
    statuses = [_verify_together(target, entry)[0] for entry in (*own, *padding)]
    return [status for status in statuses if status is not None]


def newest_intact_step(target: SnapshotTarget) -> int:
    """Return the step of the newest intact snapshot on this rank's disk, or 0. All ranks must call this."""
    listings = on_all_ranks(target.group, lambda: _list_folders(target), doing=_LOCATING)
    leaders = target.disks.leaders
    newest: dict[int, int] = {}
    for step in sorted({each for listing in listings for each, _, _ in listing}, reverse=True):
        pending = [() if rank in newest else listing for rank, listing in enumerate(listings)]
        newest |= dict.fromkeys(_verify_copies(target, pending, step)[0], step)
        if len(newest) == len(leaders):
            break
    return newest.get(target.disks.leader, 0)


def _list_local_folders(target: SnapshotTarget, step: int | None) -> _Listing:
    """List this disk's snapshots, or only those of `step`, after completing any interrupted commit."""
    if not target.disks.shared:
        _publish_sealed_folders(target, step)
    return tuple((each, kind, name) for each, kind, name in _list_folders(target) if step in (None, each))


def _publish_sealed_folders(target: SnapshotTarget, step: int | None) -> None:
    """Rename the partial folders that have a manifest. Other disks may have published these snapshots already."""
    for each, kind, name in _list_folders(target):
        if kind == "partial" and step in (None, each) and (target.folder / name / manifest.MANIFEST).exists():
            with contextlib.suppress(OSError):
                layout.publish(target.folder, each)


def _list_folders(target: SnapshotTarget) -> _Listing:
    entries = layout.list_snapshot_folders(target.folder) if target.disks.is_leader else []
    return tuple((entry.step, entry.kind, entry.path.name) for entry in entries if entry.kind != "removed")


def _verify_copies(
    target: SnapshotTarget, listings: Sequence[_Listing], step: int
) -> tuple[dict[int, str], list[SnapshotStatus]]:
    """Verify the folders of `step` until each disk has an intact one. The ranks of a disk divide the checksums.

    Returns:
        The names of the intact folders by disk leader, and the folders that were rejected.
    """
    disks = target.disks
    is_shared = disks.shared
    untried = {
        leader: [SnapshotFolder(step, kind, target.folder / name) for each, kind, name in listing if each == step]
        for leader, listing in enumerate(listings)
        if listing
    }
    intact: dict[int, str] = {}
    rejected: dict[int, list[SnapshotStatus]] = {leader: [] for leader in untried}
    while entries := {leader: rest.pop(0) for leader, rest in untried.items() if rest and leader not in intact}:
        own, failed = _verify_together(target, entries.get(disks.leader))
        if own is not None and own.problem is None:
            # A snapshot from memory may have replaced a damaged one at this path. Retention must not delete it.
            target.distrusted.discard(own.path)
        intact |= {leader: entry.path.name for leader, entry in entries.items() if leader not in failed}
        for leader, status in failed.items():
            if leader == disks.leader and not (status.unfinished or status.unreadable):
                target.distrusted.add(entries[leader].path)
            where = "" if is_shared else f" (on the disk of rank {leader})"
            rejected[leader].append(dataclasses.replace(status, problem=f"{status.problem}{where}"))
    return dict(sorted(intact.items())), [status for each in rejected.values() for status in each]


def _verify_together(
    target: SnapshotTarget, entry: SnapshotFolder | None
) -> tuple[SnapshotStatus | None, dict[int, SnapshotStatus]]:
    """Verify at most one folder per disk. Return the status of this disk's, and those with problems by disk leader."""
    disks = target.disks
    own: SnapshotStatus | None = None

    def verify_share() -> SnapshotStatus | None:
        nonlocal own
        if entry is not None:
            own = verify_snapshot(entry, rank=target.rank, ranks=disks.local_ranks, world_size=target.world_size)
        return own if own is not None and own.problem is not None else None

    failed: dict[int, SnapshotStatus] = {}
    for leader, status in zip(disks.leader_of, on_all_ranks(target.group, verify_share, doing=_LOCATING), strict=True):
        if status is not None:
            failed.setdefault(leader, status)
    return failed.get(disks.leader, own), failed


def _describe_copies(target: SnapshotTarget, intact: Mapping[int, str]) -> dict[int, DiskCopy]:
    """Read the manifests and the indexes of the `intact` folders, by disk leader. All ranks must call this."""
    disks = target.disks
    path = target.folder / intact.get(disks.leader, "")
    if disks.shared:
        own = run_together(target.group, lambda: (manifest.read(path), read_index(path)), doing=_LOCATING)
        return {disks.leader: DiskCopy(path.name, *own)}

    def read_texts() -> tuple[str, str] | None:
        if target.rank not in intact:
            return None
        index = path / manifest.INDEX
        return manifest.render(manifest.read(path)), index.read_text(encoding="utf-8") if index.exists() else ""

    parse_index = functools.cache(Index.parse)  # The disks of one snapshot have the same index.
    copies: dict[int, DiskCopy] = {}
    for leader, texts in enumerate(on_all_ranks(target.group, read_texts, doing=_LOCATING)):
        if texts is not None:
            index = parse_index(texts[1]) if texts[1] else None
            copies[leader] = DiskCopy(intact[leader], manifest.parse(texts[0].encode()), index)
    return copies


def _commit_copied(folder: Path, snapshot: Manifest, copied: set[str]) -> Path:
    """Verify the `copied` files of a partial folder, and publish it in place of any snapshot of the same step."""
    problem = manifest.mismatch(layout.hidden_path(folder, snapshot.step, "partial"), snapshot, checksums_of=copied)
    if problem is not None:
        raise CheckpointError(f"A snapshot was damaged while being copied: {problem}.", next_step="Try again.")
    return publish_copied(folder, snapshot)


def publish_copied(folder: Path, snapshot: Manifest) -> Path:
    """Publish a partial folder of verified files in place of any snapshot of the same step, and return its path."""
    with explained_write_errors(folder, snapshot.total_bytes):
        seal(folder, snapshot)
        layout.publish(folder, snapshot.step)
        replaced = layout.hidden_path(folder, snapshot.step, "replaced")
        if replaced.exists():
            layout.remove(folder, snapshot.step, replaced)
    return layout.published_path(folder, snapshot.step)


@dataclasses.dataclass(frozen=True)
class CollectedSnapshot:
    """One snapshot after `collect_shards`. `missing` names the hosts whose shards are still absent, if any."""

    step: int
    added_bytes: int
    missing: str


def collect_shards(folder: Path, sources: Sequence[Path]) -> Iterator[CollectedSnapshot]:
    """Complete each snapshot in `folder` by copying its missing files from the folders in `sources`.

    Raises:
        ConfigError: If a source has no intact snapshot in common with `folder`. Nothing has been changed then.
    """
    own, others = _find_intact_snapshots(folder), [_find_intact_snapshots(source) for source in sources]
    for source, other in zip(sources, others, strict=True):
        if not own.keys() & other.keys():
            raise ConfigError(
                "This folder has no intact snapshot in common with the run.",
                field="--collect",
                found=str(source.parent),
                expected="a complete copy of the same run's folder from another host",
                next_step="Stop the run, then copy the folder again.",
            )
    for key, (path, snapshot) in own.items():
        copies = [*(other[key] for other in others if key in other), (path, snapshot)]
        files = {name: (where / name, record) for where, each in copies for name, record in each.files.items()}
        merged = dataclasses.replace(snapshot, files={name: record for name, (_, record) in files.items()})
        index, added = read_index(path), merged.total_bytes - snapshot.total_bytes
        if added:
            progress = transfer_progress(f"Collecting step {snapshot.step}", merged.total_bytes)
            with explained_write_errors(folder, added), progress as show:
                begin_partial(folder, snapshot.step, 0)
                done = 0
                for name, (source, record) in files.items():
                    link_or_copy(source, layout.hidden_path(folder, snapshot.step, "partial") / name)
                    done += record.bytes
                    show(done)
            _commit_copied(folder, merged, set(files) - set(snapshot.files))
        missing = index.hosts_of(index.files(MODEL, FROZEN, STATE) - set(files)) if index else ""
        yield CollectedSnapshot(snapshot.step, added, missing)


def _find_intact_snapshots(folder: Path) -> dict[tuple[int, float], tuple[Path, Manifest]]:
    """Return the newest intact snapshot of each step, keyed by the step and time that identify it across disks."""
    paths = {status.step: status.path for status in reversed(find(folder)) if status.is_intact()}
    manifests = {path: manifest.read(path) for path in paths.values()}
    return {(snapshot.step, snapshot.time_s): (path, snapshot) for path, snapshot in manifests.items()}
