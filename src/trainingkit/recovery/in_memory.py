"""In-memory snapshots: each rank keeps its own files and those of the previous rank in its host's RAM.

The files are the same as in a snapshot on disk. If a host dies, the next rank's host still has its files. Only ranks
that share a run folder exchange files: hosts with separate disks each keep their own replica, so nothing is sent.
After a restart, `restore_from_memory` assembles an in-memory snapshot on disk if it is newer than those there. It is
then verified, restored and pruned like any other snapshot.

    BASE/<run>/rank-R/step-00000120/   this rank's files, the previous rank's, and the full manifest
    BASE/<run>/rank-R/.partial/        being written

<run> is a random ID, stored in a file next to the run's snapshots. That file's first line identifies the folder by its
inode and file system ID. A renamed run folder therefore keeps its in-memory snapshots, but a copy does not, nor does a
folder that was moved to another file system. The file system ID comes from statvfs, because device numbers differ
between hosts that mount the same network file system.

A rollback assigns a new <run> (see `retire_memory_id`), so that no host can restore the discarded steps from its
memory. The remaining lines of the file list the earlier IDs.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import shutil
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from trainingkit.cluster.transfer import combined_digest
from trainingkit.core.files import fsync_folder, write_atomic
from trainingkit.recovery import diskspace, layout, manifest
from trainingkit.recovery.all_ranks import any_rank, on_all_ranks, peer_lost, run_together
from trainingkit.recovery.locate import newest_intact_step
from trainingkit.recovery.manifest import FROZEN, BadManifest, FileRecord, Manifest, is_intact
from trainingkit.recovery.staging import EarlierFiles, copy_durably, link_or_copy
from trainingkit.recovery.writing import (
    Assignment,
    SnapshotContent,
    SnapshotTarget,
    explained_write_errors,
    parse_records,
    render_records,
    seal,
    write_files,
)

BASE = diskspace.RAM_DISK
ID_FILE = ".memory-id"
PARTIAL = ".partial"
MESSAGE_BYTES = 4 << 20

Files = dict[str, FileRecord]

_RESTORING = "looking for a snapshot in memory"


def memory_folder(snapshots: Path, *, base: Path = BASE) -> Path:
    """Return the folder of the run's in-memory snapshots. A recreated or copied run folder gets a new one.

    Raises:
        OSError: If the run's ID file cannot be read or written.
    """
    if not _read_ids(snapshots):
        _write_ids(snapshots, [uuid.uuid4().hex])
    return _folders(snapshots, base)[0]


def has_memory_id(snapshots: Path) -> bool:
    """Return whether this run folder has ever used in-memory snapshots."""
    return bool(_read_ids(snapshots))


def retired_memory_folders(snapshots: Path, *, base: Path = BASE) -> list[Path]:
    """Return the obsolete in-memory folders from before the run's rollbacks."""
    return _folders(snapshots, base)[1:]


def retire_memory_id(snapshots: Path) -> None:
    """Invalidate the run's in-memory snapshots on all hosts that share this folder."""
    names = _read_ids(snapshots)
    if names:
        _write_ids(snapshots, [uuid.uuid4().hex, *names])


def _folders(snapshots: Path, base: Path) -> list[Path]:
    return [base / f"{diskspace.MEMORY_PREFIX}{name}" for name in _read_ids(snapshots)]


def _read_ids(snapshots: Path) -> list[str]:
    """Return the run's memory IDs, newest first. An ID file that was copied from another folder is ignored."""
    path = snapshots / ID_FILE
    words = path.read_text(encoding="ascii").split() if path.exists() else []
    return words[1:] if words[:1] == [_folder_identity(snapshots)] else []


def _write_ids(snapshots: Path, names: Sequence[str]) -> None:
    write_atomic(snapshots / ID_FILE, "\n".join([_folder_identity(snapshots), *names]))


def _folder_identity(snapshots: Path) -> str:
    """Identify a folder in a way that survives renaming and mounting elsewhere, but not copying."""
    return f"{os.statvfs(snapshots).f_fsid:x}:{snapshots.stat().st_ino}"


def has_snapshot_in_memory(snapshots: Path, *, base: Path = BASE) -> bool:
    """Return whether this host's memory holds any part of a snapshot of the run."""
    return bool(steps_in_memory(snapshots, base=base))


def steps_in_memory(snapshots: Path, *, base: Path = BASE) -> list[int]:
    """Return the steps of the full or partial snapshots in this host's memory, in ascending order."""
    steps = {layout.step_of(path) for folder in _folders(snapshots, base)[:1] for path in folder.glob("rank-*/step-*")}
    return sorted(step for step in steps if step is not None)


def rank_folder(memory: Path, rank: int) -> Path:
    """Return the folder of one rank's in-memory snapshots."""
    return memory / f"rank-{rank}"


def write_in_memory(target: SnapshotTarget, memory: Path, content: SnapshotContent, work: Assignment) -> None:
    """Replace the previous in-memory snapshot with that of `content.step`. All ranks must call this.

    Raises:
        CheckpointError: On every surviving rank if any rank fails or is lost. The previous snapshot is kept.
    """
    doing = f"keeping the snapshot of step {content.step} in memory"
    rank_path = rank_folder(memory, target.rank)
    partial = rank_path / PARTIAL

    def write() -> str:
        with explained_write_errors(partial, work.needed_bytes):
            return render_records(write_files(content, work, partial))

    def request() -> str:
        previous_rank = _ring_neighbor(target, -1)
        files = parse_records([parts[previous_rank]] if previous_rank != target.rank else [])
        return render_records(_link_or_request(partial, files, EarlierFiles(work.earlier)))

    def exchange() -> None:
        outgoing = parse_records([wanted[_ring_neighbor(target, 1)]])
        incoming = parse_records([wanted[target.rank]])
        _exchange_files(target, partial, outgoing, incoming, work.needed_bytes)

    run_together(target.group, lambda: _create_partial_folder(partial, work.needed_bytes), doing=doing)
    parts = on_all_ranks(target.group, write, doing=doing)
    wanted = on_all_ranks(target.group, request, doing=doing)
    run_together(target.group, exchange, doing=doing)
    files = parse_records(parts[rank] for rank in target.disks.local_ranks)
    snapshot = Manifest(content.step, target.world_size, work.time_s, files)
    run_together(target.group, lambda: _publish_in_memory(rank_path, snapshot), doing=doing)
    for old in rank_path.glob("step-*"):
        if old.name != f"step-{content.step:08d}":
            shutil.rmtree(old, ignore_errors=True)


def _create_partial_folder(partial: Path, needed_bytes: int) -> None:
    with explained_write_errors(partial, needed_bytes):
        if partial.exists():
            shutil.rmtree(partial)
        partial.mkdir(parents=True)
        diskspace.require_space(partial, needed_bytes)


def _ring_neighbor(target: SnapshotTarget, shift: int) -> int:
    ring = target.disks.local_ranks
    return ring[(ring.index(target.rank) + shift) % len(ring)]


def _link_or_request(partial: Path, files: Files, earlier: EarlierFiles) -> Files:
    """Link the frozen ones of the previous rank's `files` from an earlier snapshot, and return those it must send."""
    wanted: Files = {}
    for name, record in files.items():
        stored = earlier.find_intact(name) if name.startswith(FROZEN) else None
        if stored is not None and stored[1] == record:
            link_or_copy(stored[0], partial / name)
        else:
            wanted[manifest.checked_file_name(name)] = record
    return wanted


def _exchange_files(target: SnapshotTarget, partial: Path, to_send: Files, to_receive: Files, needed: int) -> None:
    """Send the requested files to the next rank and receive those of the previous rank, one chunk at a time."""
    failure: OSError | None = None
    outgoing, incoming = _file_chunks(to_send), _file_chunks(to_receive)
    for (source, offset, count), (name, _, size) in itertools.zip_longest(outgoing, incoming, fillvalue=("", 0, 0)):
        sent = np.fromfile(partial / source, np.uint8, count, offset=offset) if count else None
        received = _send_and_receive(target, sent, size)
        try:
            if size and failure is None:
                with open(partial / name, "ab") as handle:
                    handle.write(received.data)
        except OSError as error:  # the neighboring ranks still wait for the remaining messages
            failure = error
    if failure is not None:
        raise diskspace.write_error(failure, partial, needed) from failure


def _file_chunks(files: Files) -> Iterator[tuple[str, int, int]]:
    """Split files into chunks for sending, and yield the file name, offset and size of each."""
    for name, record in files.items():
        for offset in range(0, record.bytes, MESSAGE_BYTES):
            yield manifest.checked_file_name(name), offset, min(MESSAGE_BYTES, record.bytes - offset)


def _send_and_receive(target: SnapshotTarget, outgoing: np.ndarray | None, incoming_bytes: int) -> np.ndarray:
    received, group, requests = np.empty(incoming_bytes, np.uint8), target.group, []
    try:
        if incoming_bytes:
            requests.append(dist.irecv(torch.from_numpy(received), group=group, group_src=_ring_neighbor(target, -1)))
        if outgoing is not None:
            requests.append(dist.isend(torch.from_numpy(outgoing), group=group, group_dst=_ring_neighbor(target, 1)))
        for request in filter(None, requests):
            request.wait()
    except RuntimeError as error:
        raise peer_lost("keeping a snapshot in memory", error) from error
    return received


def _publish_in_memory(rank_path: Path, snapshot: Manifest) -> None:
    with explained_write_errors(rank_path, snapshot.total_bytes):
        partial = rank_path / PARTIAL
        write_atomic(partial / manifest.MANIFEST, manifest.render(snapshot))
        final = layout.published_path(rank_path, snapshot.step)
        if final.exists():
            shutil.rmtree(final)
        partial.rename(final)


@dataclass(frozen=True)
class _HostPart:
    """What a host has of an in-memory snapshot.

    Args:
        identity: The step, and a digest of the manifest.
        file_count: The number of files in the manifest.
        files: The names of the intact files on this host.
    """

    identity: tuple[int, str]
    file_count: int
    files: tuple[str, ...]


class _LocalCopy(NamedTuple):
    """The manifest of an in-memory snapshot, and the paths of its intact files on this host."""

    text: str
    file_count: int
    files: dict[str, Path]


def restore_from_memory(
    target: SnapshotTarget, memory: Path, *, frees_memory: bool, former: Sequence[Path] = ()
) -> tuple[int, int] | None:
    """Write the newest complete in-memory snapshot to disk if it is newer, then free the memory.

    Args:
        memory: The result of `memory_folder`.
        frees_memory: Whether this rank frees its host's memory.
        former: In-memory folders from before rollbacks, which are only deleted.

    Returns:
        The restored step and the previous newest step on disk (0 if none), or None if nothing was written.

    Raises:
        CheckpointError: If it cannot be written. The memory is then left unchanged.
    """
    disks, folder = target.disks, target.folder
    on_all = functools.partial(run_together, target.group, doing=_RESTORING)
    local = on_all(lambda: _find_local_copies(memory))
    own_parts = tuple(_HostPart(identity, each.file_count, tuple(each.files)) for identity, each in local.items())
    parts_by_rank = on_all_ranks(target.group, lambda: own_parts, doing=_RESTORING)
    identity, sources = _newest_complete({rank: parts_by_rank[rank] for rank in disks.local_ranks})

    def copy_own_files(snapshot: Manifest) -> None:
        partial = layout.hidden_path(folder, snapshot.step, "partial")
        for name in snapshot.files:
            if sources[name] == target.rank:
                copy_durably(local[identity].files[name], partial / name)
        fsync_folder(partial)

    def begin(snapshot: Manifest) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        layout.discard(folder, snapshot.step)
        layout.begin(folder, snapshot.step)

    def finish(snapshot: Manifest) -> None:
        seal(folder, snapshot)
        layout.publish(folder, snapshot.step)

    def free_memory() -> None:
        for each in (memory, *former) if frees_memory else ():
            shutil.rmtree(each, ignore_errors=True)

    chosen: Manifest | None = None
    on_disk = 0
    if any_rank(target.group, bool(sources), doing=_RESTORING):
        on_disk = newest_intact_step(target)
        sender = min(sources.values(), default=None)  # A manifest lists the files of all ranks, so one rank sends it.
        texts = on_all_ranks(
            target.group, lambda: local[identity].text if target.rank == sender else "", doing=_RESTORING
        )
        if sender is not None and identity[0] > on_disk:
            chosen = manifest.parse(texts[sender].encode())

    def run_stage(stage: Callable[[Manifest], None], takes_part: bool) -> None:
        if chosen is not None and takes_part:
            with explained_write_errors(folder, chosen.total_bytes):
                stage(chosen)

    # Each disk decides for itself, but all ranks take part in every collective.
    on_all(lambda: run_stage(begin, disks.is_leader))
    on_all(lambda: run_stage(copy_own_files, True))
    on_all(lambda: run_stage(finish, disks.is_leader))
    on_all(free_memory)
    return (chosen.step, on_disk) if chosen else None


def _find_local_copies(memory: Path) -> dict[tuple[int, str], _LocalCopy]:
    """Return what this host has of each in-memory snapshot with a readable manifest, by `_HostPart.identity`."""
    copies: dict[tuple[int, str], _LocalCopy] = {}
    for path in sorted(memory.glob("rank-*/step-*")):
        with contextlib.suppress(BadManifest, OSError):
            snapshot = manifest.read(path)
            text = manifest.render(snapshot)
            identity = snapshot.step, combined_digest([text])
            intact = copies.setdefault(identity, _LocalCopy(text, len(snapshot.files), {})).files
            for file in path.iterdir():
                record = snapshot.files.get(file.name)
                if record is not None and file.name not in intact and is_intact(file, record):
                    intact[file.name] = file
    return copies


def _newest_complete(parts: Mapping[int, Iterable[_HostPart]]) -> tuple[tuple[int, str], dict[str, int]]:
    """Find the newest snapshot whose files are all present on some host, given each rank's `parts`.

    Returns:
        Its identity, and the lowest rank that has each file. There are no files if no snapshot is complete.
    """
    sources: dict[tuple[int, str], dict[str, int]] = {}
    file_counts: dict[tuple[int, str], int] = {}
    for rank in sorted(parts, reverse=True):
        for part in parts[rank]:
            sources.setdefault(part.identity, {}).update(dict.fromkeys(part.files, rank))
            file_counts[part.identity] = part.file_count
    complete = [identity for identity, files in sources.items() if len(files) == file_counts[identity]]
    newest = max(complete, default=(0, ""))
    return newest, sources.get(newest, {})
