"""Divide a snapshot's files among the ranks that can upload them, so that each file is sent once."""

from __future__ import annotations

import contextlib
import dataclasses
import zlib
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from trainingkit.cluster.disks import Disks
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.bucket.access import Access
from trainingkit.recovery.bucket.objects import StoredSnapshot, new_upload_name
from trainingkit.recovery.bucket.sending import Upload
from trainingkit.recovery.file_plan import divide_files
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.recovery.locate import locate
from trainingkit.recovery.manifest import FROZEN, HOLDERS, INDEX, MODEL, STATE, FileRecord, Index, Manifest
from trainingkit.recovery.staging import link_or_copy
from trainingkit.recovery.store import SUFFIX
from trainingkit.recovery.writing import SnapshotTarget, explained_write_errors, parse_records, render_records

_DOING = "planning an upload"


class _DiskFiles(NamedTuple):
    """A disk's tensor files of a snapshot, as `render_records` lists them.

    Args:
        upload, absent: From the committer, the name of the upload, and the shared tensors' files that its disk lacks.
    """

    time_s: float
    records: str
    upload: str
    absent: tuple[str, ...]


def plan_upload(
    run: RunFolder,
    target: SnapshotTarget,
    access: Access,
    step: int,
    stored: Collection[tuple[int, float]],
    *,
    is_elastic: bool,
) -> Upload | None:
    """Return this rank's part of the upload of `step`, with its files linked. All ranks must call this.

    Args:
        stored: The identities of the snapshots that the bucket has.
        is_elastic: Whether the job may continue without some ranks, whose files others must then send.

    Returns:
        None on all ranks if the bucket has this snapshot already, or if the disks lack some of it.

    Raises:
        CheckpointError: On all ranks, if a disk fails or a peer is lost.
    """
    disks = _gather_files(target, access, step, stored)
    if access.committer not in disks:
        return None
    if absent := _find_absent(disks, access):
        if absent - {name for disk in disks.values() for name in parse_records([disk.records])}:
            return None
        # Only hosts without access have these shards, so they go through the committer's disk.
        located, _ = locate(target, lambda _event, _text: None, step=step)
        if located is None:
            return None
        located.fetch(absent if target.rank == access.committer else set(), label="")
        disks = _gather_files(target, access, step, stored)
    name = disks[access.committer].upload
    records = {leader: parse_records([disk.records]) for leader, disk in disks.items() if leader in access.ranks}
    senders = choose_senders(target.disks, records)
    source = layout.published_path(target.folder, step)
    folder = run.outbox / name
    own = {file: records[target.disks.leader][file] for file, rank in senders.items() if rank == target.rank}
    on_disk = records.get(target.rank, {}) if is_elastic else {}
    spares = {file: record for file, record in on_disk.items() if file not in own}
    upload = Upload(name, step, folder, own, None, spares)

    def link() -> None:
        nonlocal upload
        with explained_write_errors(folder, 0):
            if own or target.rank == access.committer:
                folder.mkdir(parents=True, exist_ok=True)
            for file in own:
                link_or_copy(source / file, folder / file)
            if spares:
                upload.spare_folder.mkdir(parents=True, exist_ok=True)
            for file in spares:
                link_or_copy(source / file, upload.spare_folder / file)
            if target.rank == access.committer:
                # Replicas may round differently, so each checksum must be that of the disk that sends the file.
                tensors = {file: records[target.disks.leader_of[rank]][file] for file, rank in senders.items()}
                history = read_history(run)
                described = link_documents(source, folder, tensors)
                snapshot = StoredSnapshot(name, history.run, len(history.rollbacks), described)
                upload = dataclasses.replace(upload, snapshot=snapshot)

    on_all_ranks(target.group, link, doing=_DOING)
    return upload


def _gather_files(
    target: SnapshotTarget, access: Access, step: int, stored: Collection[tuple[int, float]]
) -> dict[int, _DiskFiles]:
    """Return the files of the disks that have the same snapshot as the committer's, by disk leader."""
    path = layout.published_path(target.folder, step)

    def describe() -> _DiskFiles | None:
        with contextlib.suppress(manifest.BadManifest):
            snapshot = manifest.read(path)
            if (step, snapshot.time_s) not in stored and path not in target.distrusted:
                tensors = {name: record for name, record in snapshot.files.items() if name.endswith(SUFFIX)}
                if target.rank != access.committer:
                    return _DiskFiles(snapshot.time_s, render_records(tensors), "", ())
                absent = tuple(manifest.absent_shards(path, MODEL, FROZEN, STATE))
                return _DiskFiles(snapshot.time_s, render_records(tensors), new_upload_name(step, access.job), absent)
        return None

    disks = on_all_ranks(target.group, lambda: describe() if target.disks.is_leader else None, doing=_DOING)
    first = disks[access.committer]
    return {leader: disk for leader, disk in enumerate(disks) if first and disk and disk.time_s == first.time_s}


def _find_absent(disks: Mapping[int, _DiskFiles], access: Access) -> set[str]:
    """Return the files of the model and the optimizer that no disk with access has."""
    absent = set(disks[access.committer].absent)
    for leader, disk in disks.items():
        if absent and leader in access.ranks:
            absent -= parse_records([disk.records]).keys()
    return absent


def choose_senders(disks: Disks, records: Mapping[int, Mapping[str, FileRecord]]) -> dict[str, int]:
    """Give each file to a rank on one of the disks that have it."""
    leaders_of: dict[str, list[int]] = defaultdict(list)
    for leader, files in records.items():
        for name in files:
            leaders_of[name].append(leader)
    groups: dict[tuple[int, ...], list[str]] = defaultdict(list)
    for name, leaders in leaders_of.items():
        groups[tuple(leaders)].append(name)
    ranks_of: dict[int, list[int]] = defaultdict(list)
    for rank, leader in enumerate(disks.leader_of):
        ranks_of[leader].append(rank)
    files = []
    for leaders, names in groups.items():
        candidates = [rank for leader in leaders for rank in ranks_of[leader]]
        files += [(name, records[leaders[0]][name].bytes, candidates) for name in names]
    return divide_files(files, range(len(disks.leader_of)))


def link_documents(source: Path, folder: Path, tensors: Mapping[str, FileRecord]) -> Manifest:
    """Put the JSON files into `folder`, and return the manifest of the whole snapshot.

    A snapshot in the bucket always has an index, because each disk downloads only a part of it.
    """
    local = manifest.read(source)
    documents = {name: record for name, record in local.files.items() if not name.endswith(SUFFIX)}
    index = manifest.read_holders(source) or _index_of_replicas(local)
    for name in (HOLDERS, INDEX):
        documents.pop(name, None)
    for name in documents:
        link_or_copy(source / name, folder / name)
    text = index.render().encode()
    (folder / INDEX).write_bytes(text)
    return dataclasses.replace(local, files={**tensors, **documents, INDEX: FileRecord(len(text), zlib.crc32(text))})


def _index_of_replicas(snapshot: Manifest) -> Index:
    """Return the index of a snapshot that whole replicas have written to one disk."""
    ranks = list(range(snapshot.world_size))
    owners = {name: manifest.owner_of_file(name) for name in snapshot.files if name.endswith(SUFFIX)}
    holders = {name: ranks if owner is None else [owner] for name, owner in owners.items()}
    return Index(["the first host"] * len(ranks), holders, {})
