"""Resume from a snapshot in the bucket. The ranks of a disk share the download of the files that they ask for."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from torch import Tensor

from trainingkit.core.bucket_state import BucketState, check_run_url
from trainingkit.core.errors import CheckpointError, StorageError
from trainingkit.core.files import fsync_folder
from trainingkit.core.logging import Detail
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.all_ranks import gather_errors, on_all_ranks, run_together
from trainingkit.recovery.bucket.access import Access
from trainingkit.recovery.bucket.objects import (
    DOCUMENTS,
    FIELD,
    DamagedInBucket,
    RemoteRun,
    StoredSnapshot,
    for_each,
    unzip,
    with_heartbeats,
)
from trainingkit.recovery.file_plan import divide_files
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.recovery.locate import DiskCopy, LocatedSnapshot, find_copies, publish_copied
from trainingkit.recovery.manifest import INDEX, Index
from trainingkit.recovery.reading import Placer
from trainingkit.recovery.store import Reader
from trainingkit.recovery.writing import SnapshotTarget

_DOING = "downloading a snapshot"
Notify = Callable[[str, str], None]


class _Choice(NamedTuple):
    """The committer's choice of a snapshot, with the texts of its manifest and its index."""

    name: str
    run: str
    rollbacks: int
    manifest_text: str
    index_text: str


class BucketSnapshot(LocatedSnapshot):
    """A snapshot in the bucket, of which the disks may have any part. Its methods may raise DamagedInBucket."""

    def __init__(
        self, target: SnapshotTarget, access: Access, stored: StoredSnapshot, index: Index, notify: Notify
    ) -> None:
        copies = find_copies(target, stored.step, stored.manifest.time_s)
        super().__init__(target, copies, notify, elsewhere=DiskCopy("", stored.manifest, index))
        self._access = access
        self._stored = stored
        self._remote = RemoteRun(access.url)

    def fetch(self, files: set[str], frozen: Mapping[str, Tensor] | None = None, *, label: str | None = None) -> None:
        """Download what this rank's disk lacks. A disk without access gets it through the committer's."""
        target, access, disks = self._target, self._access, self._target.disks
        stored = self._stored
        wanted = sorted(files - self._present().keys())
        requests = on_all_ranks(target.group, lambda: wanted, doing=_DOING)
        needed: set[str] = set()
        if target.rank in access.ranks:
            askers = set(disks.local_ranks)
            if disks.leader == access.committer:
                askers |= set(range(target.world_size)) - access.ranks
            needed = stored.documents.union(*(requests[rank] for rank in askers))
        self._download((needed & stored.manifest.files.keys()) - self._present().keys(), frozen or {})
        # Only another disk has the tensors of a rank without access.
        is_in_bucket = all(name in stored.manifest.files for names in requests for name in names)
        if len(access.ranks) < target.world_size or not is_in_bucket:
            super().fetch(files, frozen, label=label)

    def files_for(self, place: Placer) -> set[str]:
        """Return only the files that overlap this rank's shards. The ranks divide the requests for the headers."""
        target = self._target
        names = sorted(self.common_files())
        if target.disks.shared:  # Some rank needs each file.
            return set(names) if target.disks.is_leader else set()
        readers = sorted(self._access.ranks)
        share = names[readers.index(target.rank) :: len(readers)] if target.rank in readers else []

        def read_share() -> dict[str, str]:
            headers: dict[str, str] = {}
            for_each(share, lambda name: headers.update({name: self._remote.read_header(self._stored, name)}))
            return headers

        shares = on_all_ranks(target.group, lambda: with_heartbeats(read_share), doing=_DOING)

        def select() -> set[str]:
            try:
                reader = Reader(self.path, names, {name: text for each in shares for name, text in each.items()})
                templates = ((name, place(name, spec)) for name, spec in reader.specs.items())
                return {file for name, each in templates if each is not None for file in reader.files_of(name, each)}
            except CheckpointError:  # The checksums of whole files tell damage from a snapshot of another model.
                return set(names)

        return run_together(target.group, select, doing=_DOING)

    def _present(self) -> dict[str, manifest.FileRecord]:
        copy = self._copies.get(self._target.disks.leader)
        return dict(copy.manifest.files) if copy else {}

    def _download(self, needed: set[str], frozen: Mapping[str, Tensor]) -> None:
        """Add files to each disk's copy. All ranks of a disk must name the same ones."""
        target, disks, stored = self._target, self._target.disks, self._stored
        records = stored.manifest.files
        present = self._present()
        partial = layout.hidden_path(target.folder, self.step, "partial")

        def start() -> list[str]:
            if not disks.is_leader:
                return []
            self._start_partial(needed, present, frozen)
            return sorted(needed & present.keys())

        found_locally = on_all_ranks(target.group, start, doing=_DOING)[disks.leader]
        missing = needed - set(found_locally)
        documents = missing & stored.documents
        ranks = disks.local_ranks
        sizes = sorted(((records[name].bytes, name) for name in missing - documents), reverse=True)
        shares = divide_files(((name, size, ranks) for size, name in sizes), ranks)

        def download() -> None:
            if documents and disks.is_leader:
                self._remote.download_documents(stored, documents, partial)
            own = [name for name, rank in shares.items() if rank == target.rank]
            for_each(own, lambda name: self._remote.download_file(stored, name, partial))

        def commit() -> DiskCopy | None:
            if not (needed and disks.is_leader):
                return None
            fsync_folder(partial)
            snapshot = dataclasses.replace(stored.manifest, files=present | {name: records[name] for name in missing})
            path = publish_copied(target.folder, snapshot)
            target.distrusted.discard(path)
            return DiskCopy(path.name, snapshot, None)

        if missing - documents:
            size = format_bytes(sum(records[name].bytes for name in missing))
            self._notify("resume", Detail(f"Downloading {size} of step {self.step} from {self._access.url}."))
        run_together(target.group, lambda: with_heartbeats(download), doing=_DOING)
        for leader, copy in enumerate(on_all_ranks(target.group, commit, doing=_DOING)):
            if copy is not None:
                self._copies[leader] = copy


def locate_in_bucket(
    run: RunFolder,
    target: SnapshotTarget,
    access: Access,
    local: LocatedSnapshot | None,
    damaged: Collection[str],
    notify: Notify,
) -> LocatedSnapshot | None:
    """Return the bucket's newest snapshot if it is better than `local`, and else `local`. All ranks must call this.

    Args:
        damaged: The uploads that must not be used.

    Raises:
        DamagedInBucket: If that snapshot's manifest or its JSON files are damaged.
        CheckpointError: If the bucket is unreachable and may be ahead, or has snapshots of which none can be used.
    """

    def choose() -> _Choice | None:
        try:
            return _choose(run, RemoteRun(access.url), local, damaged)
        except StorageError as error:
            # The command has compared the folder with the bucket at its start, so this is a restart in an outage.
            if local is None or local.step < (BucketState.read(run).safe_step or 0):
                raise
            notify("upload", f"Warning: {error.problem} Found: {error.found}. The local snapshot is used.")
            return None

    is_committer = target.rank == access.committer
    choices = on_all_ranks(target.group, lambda: with_heartbeats(choose) if is_committer else None, doing=_DOING)
    if (choice := choices[access.committer]) is None:
        return local
    return _open(target, access, choice, notify)


def locate_at_url(url: str, target: SnapshotTarget, identity: tuple[int, float], notify: Notify) -> LocatedSnapshot:
    """Return one snapshot of another run, to be downloaded into `target.folder`. All ranks must call this.

    A host takes part in the download only if it finds the snapshot's exact time, which a stranger cannot know.

    Raises:
        CheckpointError: If no host finds it.
    """
    remote = RemoteRun(check_run_url(url, field="phase.run"))

    def find() -> StoredSnapshot:
        uploads = [name for name in remote.list_uploads() if name.startswith(f"step-{identity[0]:08d}-")]
        for snapshot in remote.read_snapshots(uploads)[0]:
            if snapshot.identity == identity:
                return snapshot
        problem = f"The snapshot of step {identity[0]} is no longer in the bucket."
        raise CheckpointError(problem, field="--from", found=url, next_step="Choose another snapshot with --step.")

    disks = target.disks
    stored, errors = gather_errors(
        target.group, lambda: with_heartbeats(find) if disks.is_leader else None, doing=_DOING
    )
    ranks = frozenset(rank for rank, leader in enumerate(disks.leader_of) if leader not in errors)
    if not ranks:
        raise errors[0]
    access = Access(remote.url, "", ranks, min(ranks), frozenset(), is_final=True)

    def describe() -> _Choice | None:
        return _describe(remote, stored) if stored and target.rank == access.committer else None

    choice = on_all_ranks(target.group, lambda: with_heartbeats(describe), doing=_DOING)[access.committer]
    assert choice is not None
    return _open(target, access, choice, notify)


def _open(target: SnapshotTarget, access: Access, choice: _Choice, notify: Notify) -> BucketSnapshot:
    stored = StoredSnapshot(choice.name, choice.run, choice.rollbacks, manifest.parse(choice.manifest_text.encode()))
    return BucketSnapshot(target, access, stored, Index.parse(choice.index_text), notify)


def _describe(remote: RemoteRun, stored: StoredSnapshot) -> _Choice:
    key = f"snapshots/{stored.name}/{DOCUMENTS}"
    index = next((content for name, content in unzip(remote.read(key), key, owner=stored.name) if name == INDEX), None)
    if index is None:
        raise DamagedInBucket(f"{key} has no index", field=stored.name)
    return _Choice(stored.name, stored.run, stored.rollbacks, manifest.render(stored.manifest), index.decode())


def _choose(
    run: RunFolder, remote: RemoteRun, local: LocatedSnapshot | None, damaged: Collection[str]
) -> _Choice | None:
    uploads = remote.list_uploads()
    snapshots, unreadable = remote.read_snapshots(name for name in uploads if name not in damaged)
    for name in unreadable:
        raise DamagedInBucket(f"manifests/{name}.json is damaged", field=name)
    history = read_history(run)
    snapshots = [snapshot for snapshot in snapshots if snapshot.belongs_to(history)]
    BucketState.update(run, snapshots=[snapshot.identity for snapshot in snapshots])
    if not snapshots:
        if uploads and local is None:
            raise CheckpointError(
                "The bucket has snapshots, but none is an intact one of this run.",
                field=FIELD,
                found=remote.url,
                next_step="Restore the damaged objects, or start a new run at another URL.",
            )
        return None
    newest = snapshots[0]
    # A replaced host finds its ranks' residuals only in the bucket.
    completes_local = local is not None and bool(local.lost_ranks) and newest.identity == local.identity
    if local is not None and newest.step <= local.step and not completes_local:
        return None
    return _describe(remote, newest)
