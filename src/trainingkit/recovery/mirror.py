"""Keep the run folders on separate disks consistent: run identity, rollbacks, skipped batches and records.

Records only grow, so a disk receives just the compressed bytes that it lacks.
"""

from __future__ import annotations

import contextlib
import re
import socket
import uuid
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from torch.distributed import ProcessGroup

from trainingkit.cluster.disks import Disks
from trainingkit.cluster.transfer import send_bytes
from trainingkit.core.errors import ConfigError, PeerLost
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.all_ranks import on_all_ranks, peer_lost
from trainingkit.recovery.in_memory import has_memory_id
from trainingkit.recovery.journal.rollback import History, read_history, repeat_rollback, write_history
from trainingkit.recovery.writing import explained_write_errors

_COMPARING = "comparing the hosts' run folders"
TAIL_BYTES = 1 << 16
"""Two copies of a file count as equal up to a position if this many bytes before it are equal."""
_ATTEMPT = re.compile(rb'"attempt": ?(\d+)')


class _FolderState(NamedTuple):
    host: str
    history: History
    newest_step: int
    snapshot_times: list[float]
    skips: str | None
    choices: str | None


class _FileState(NamedTuple):
    """One disk's copy of a file. Ordered so that the most recent copy is the greatest."""

    attempt: int = 0
    size: int = 0
    tail_crc32: int = 0


def reconcile_folders(run: RunFolder, disks: Disks, group: ProcessGroup | None, *, mid_run: bool = False) -> None:
    """Bring every disk's run folder up to date before training, except for snapshots. All ranks must call this.

    Args:
        mid_run: Keep the run's ID even if no disk here has a snapshot yet, because a host that has left may have one.

    Raises:
        ConfigError: If the folders hold snapshots of different runs.
    """
    if disks.shared:
        with contextlib.suppress(OSError):  # a folder without an ID is identified by its snapshots
            may_be_new = disks.is_leader and not mid_run
            if may_be_new and not layout.list_snapshot_folders(run.snapshots) and not has_memory_id(run.snapshots):
                write_history(run, History(uuid.uuid4().hex))
        return
    gathered = on_all_ranks(group, lambda: _folder_state(run) if disks.is_leader else None, doing=_COMPARING)
    states = [state for state in gathered if state is not None]
    started = [state for state in states if state.newest_step >= 0]
    newest = max(started or states, key=_folder_precedence)
    unrelated = [state.host for state in started if state is not newest and not _same_run(state, newest)]
    if unrelated:
        raise ConfigError(
            "The hosts' run folders hold snapshots of different runs.",
            field="run.folder",
            found=f"one run on {newest.host}, another on {', '.join(unrelated)}",
            expected="the same run, or an empty folder, on every host",
            next_step="Rename the folder on the hosts that have the wrong run, then start again.",
        )
    known_id = next((state.history.run for state in started or (states if mid_run else ()) if state.history.run), "")
    run_id = known_id or on_all_ranks(group, lambda: uuid.uuid4().hex, doing=_COMPARING)[0]
    on_all_ranks(group, lambda: _adopt_folder_state(run, newest, run_id) if disks.is_leader else None, doing=_COMPARING)
    mirror_records(run, disks, group, training=False)


def _folder_state(run: RunFolder) -> _FolderState:
    manifests = []
    for path in layout.published_paths(run.snapshots):
        with contextlib.suppress(manifest.BadManifest):
            manifests.append(manifest.read(path))
    newest, times = max((each.step for each in manifests), default=-1), [each.time_s for each in manifests]
    return _FolderState(
        socket.gethostname(), read_history(run), newest, times, _text_or_none(run.skips), _text_or_none(run.choices)
    )


def _same_run(first: _FolderState, second: _FolderState) -> bool:
    """Compare run IDs. Folders from earlier releases have none, and must have a snapshot in common instead."""
    if first.history.run and second.history.run:
        return first.history.run == second.history.run
    return not set(first.snapshot_times).isdisjoint(second.snapshot_times)


def _text_or_none(path: Path) -> str | None:
    return path.read_text(encoding="utf-8", errors="replace") if path.exists() else None


def _folder_precedence(state: _FolderState) -> tuple[int, int, int]:
    """Prefer the disk with the most rollbacks, then the one rolled back furthest, then the newest snapshot."""
    rollbacks = state.history.rollbacks
    return len(rollbacks), -rollbacks[-1].step if rollbacks else 0, state.newest_step


def _adopt_folder_state(run: RunFolder, newest: _FolderState, run_id: str) -> None:
    local, agreed = read_history(run), History(run_id, newest.history.rollbacks)
    with explained_write_errors(run.root, 0):
        if newest.skips is None:
            run.skips.unlink(missing_ok=True)
        elif newest.skips != _text_or_none(run.skips):
            write_atomic(run.skips, newest.skips)
        if newest.choices is not None and not run.choices.exists():
            write_atomic(run.choices, newest.choices)
        for count, point in enumerate(agreed.rollbacks, start=1):
            if local.rollbacks[:count] != agreed.rollbacks[:count]:
                repeat_rollback(run, point)
        if local != agreed:
            write_history(run, agreed)


def mirror_records(run: RunFolder, disks: Disks, group: ProcessGroup | None, *, training: bool = True) -> None:
    """Copy the files that the report needs to every disk. All ranks must call this.

    A disk that cannot be written is skipped and catches up at the next call.

    Args:
        training: Take each file from the disk of the rank that is writing it. Otherwise take the most recent copy.
    """
    if disks.shared or group is None:
        return
    ranks = len(disks.leader_of)
    if not training:  # earlier attempts may have had more ranks
        ranks = max(on_all_ranks(group, lambda: _count_recorded_ranks(run), doing=_COMPARING))
    writers = {run.decisions: 0, run.formats: 0}
    writers |= {path: rank for rank in range(ranks) for path in (run.metrics(rank), run.timeline(rank))}
    states = on_all_ranks(group, lambda: [_file_state(path) for path in writers if disks.is_leader], doing=_COMPARING)
    for number, (path, writer) in enumerate(writers.items()):
        copies = {leader: states[leader][number] for leader in disks.leaders}
        source = disks.leader_of[writer] if training else max(copies, key=copies.__getitem__)
        outdated = {leader: copy for leader, copy in copies.items() if copy != copies[source]}
        if outdated and copies[source].size:
            _send_update(path, group, source, outdated)
    on_all_ranks(group, lambda: None, doing=_COMPARING)


def _count_recorded_ranks(run: RunFolder) -> int:
    numbers = (path.stem.removeprefix("rank-") for path in run.metrics_folder.glob("rank-*.jsonl"))
    return 1 + max((int(number) for number in numbers if number.isdecimal()), default=0)


def _file_state(path: Path, size: int | None = None) -> _FileState:
    """Describe a file, or its first `size` bytes. An unreadable file counts as empty."""
    with contextlib.suppress(OSError), open(path, "rb") as handle:
        size = path.stat().st_size if size is None else size
        handle.seek(max(0, size - TAIL_BYTES))
        tail = handle.read(min(size, TAIL_BYTES))
        return _FileState(max(map(int, _ATTEMPT.findall(tail)), default=0), size, zlib.crc32(tail))
    return _FileState()


def _send_update(path: Path, group: ProcessGroup, source: int, outdated: Mapping[int, _FileState]) -> None:
    update = _read_update(path, list(outdated.values())) if group.rank() == source else None
    try:
        update = send_bytes(update, group, source=source, receivers=list(outdated), label=f"Copying {path.name}")
    except PeerLost as error:
        raise peer_lost(_COMPARING, error) from error
    if not update or group.rank() == source:
        return
    try:
        path.parent.mkdir(exist_ok=True)
        with open(path, "ab") as handle:
            handle.truncate(int.from_bytes(update[:8]))
            handle.write(zlib.decompress(update[8:]))
    except OSError as error:
        LOG.info("%s could not be updated from rank %d: %s", path, source, error)


def _read_update(path: Path, copies: Sequence[_FileState]) -> bytes:
    """Encode what the `copies` of a file lack: an 8-byte offset, then the compressed contents from that offset."""
    start = min(copy.size if _file_state(path, copy.size) == copy else 0 for copy in copies)
    with contextlib.suppress(OSError), open(path, "rb") as handle:
        handle.seek(start)
        return start.to_bytes(8) + zlib.compress(handle.read())
    return b""
