"""Keep the run folders on separate disks consistent: run identity, rollbacks, skipped batches and records.

Records only grow, so a disk receives just the compressed bytes that it lacks. An update is a series of frames, each of
which starts with its length: the offset in the file, the compressed blocks, and an empty frame.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import io
import itertools
import os
import re
import socket
import uuid
import zlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from torch.distributed import ProcessGroup

from trainingkit.cluster.disks import Disks
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.transfer import RankStream
from trainingkit.core.errors import ConfigError, PeerLost
from trainingkit.core.file_copier import BLOCK_BYTES, Transport, read_blocks, read_file, write_file
from trainingkit.core.files import write_atomic
from trainingkit.core.gate import Gate
from trainingkit.core.logging import LOG
from trainingkit.core.received_files import extend_record
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.all_ranks import on_all_ranks, peer_lost
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.recovery.in_memory import has_memory_id
from trainingkit.recovery.journal.rollback import History, read_history, repeat_rollback, write_history
from trainingkit.recovery.writing import explained_write_errors

_COMPARING = "comparing the hosts' run folders"
_COPYING = "Copying the run's records"
TAIL_BYTES = 1 << 16
"""Two copies of a file count as equal up to a position if this many bytes before it are equal."""
INLINE_BYTES, MAX_GATHERED_BYTES = 4096, 1 << 16
"""Updates up to the second size go to all ranks in one collective, which takes one round trip up to the first."""
FIRST_CHUNK_BYTES = 1 << 20
"""The first chunk is large, because training may wait for the transfer and each chunk costs a round trip."""
_NUMBER_BYTES = 8
_ATTEMPT = re.compile(rb'"attempt": ?(\d+)')


class _FolderState(NamedTuple):
    host: str
    history: History
    newest_step: int
    snapshot_times: list[float]
    skips: str | None
    choices: str | None
    follows: bool = False


class _FileState(NamedTuple):
    """One disk's copy of a file. Ordered so that the most recent copy is the greatest."""

    attempt: int = 0
    size: int = 0
    tail_crc32: int = 0


class _Transfer(NamedTuple):
    path: Path
    source: int
    outdated: Mapping[int, _FileState]


class _Announcement(NamedTuple):
    """What all ranks learn of an update. `inline` holds it in Base64, unless it is too large to be gathered."""

    size: int
    inline: str | None


def reconcile_folders(
    run: RunFolder, disks: Disks, group: ProcessGroup | None, *, mid_run: bool = False, follows: bool = False
) -> None:
    """Bring every disk's run folder up to date before training, except for snapshots. All ranks must call this.

    Args:
        mid_run: Keep the run's ID even if no disk here has a snapshot yet, because a host that has left may have one.
            The records are then left to the caller, which copies them in the background.
        follows: Adopt the rollbacks and skipped batches of the other disks, even if this one has newer snapshots.

    Raises:
        ConfigError: If the folders hold snapshots of different runs.
    """
    if disks.shared:
        with contextlib.suppress(OSError):  # a folder without an ID is identified by its snapshots
            may_be_new = disks.is_leader and not mid_run
            if may_be_new and not layout.list_snapshot_folders(run.snapshots) and not has_memory_id(run.snapshots):
                write_history(run, History(uuid.uuid4().hex))
        return
    gathered = on_all_ranks(
        group, lambda: _folder_state(run)._replace(follows=follows) if disks.is_leader else None, doing=_COMPARING
    )
    states = [state for state in gathered if state is not None]
    started = [state for state in states if state.newest_step >= 0]
    newest = max(states, key=lambda each: (not each.follows, each.newest_step >= 0, _folder_precedence(each)))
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
    if not mid_run:
        mirror_records(run, disks, group, training=False)


def _folder_state(run: RunFolder) -> _FolderState:
    newest = -1
    times = []
    for path in layout.published_paths(run.snapshots):
        try:
            times.append(manifest.read(path).time_s)
        except manifest.BadManifest:
            continue
        except OSError:
            pass  # It may be intact, so this folder must not pass for an empty one.
        newest = max(newest, layout.step_of(path) or 0)
    return _FolderState(
        socket.gethostname(), read_history(run), newest, times, _text_or_none(run.skips), _text_or_none(run.choices)
    )


def _same_run(first: _FolderState, second: _FolderState) -> bool:
    """Compare run IDs. Folders that have none must have a snapshot in common instead."""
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


def mirror_records(
    run: RunFolder,
    disks: Disks,
    group: ProcessGroup | None,
    *,
    training: bool = True,
    barrier: bool = True,
    writers_only: bool = False,
) -> None:
    """Copy the files that the report needs to every disk. All ranks must call this.

    A disk that cannot be written is skipped and catches up at the next call.

    Args:
        training: Take each file from the disk of the rank that is writing it. Otherwise take the most recent copy.
        barrier: Return only when all disks have been written.
        writers_only: Copy each current rank's files only to that rank's disk. The other disks get them with the next
            snapshot. It applies only if all ranks pass True.
    """
    if disks.shared or group is None:
        return
    gate = Gate()

    def describe() -> tuple[bool, list[_FileState]]:
        ranks = len(disks.leader_of) if training else _count_recorded_ranks(run)  # earlier attempts may have had more
        return writers_only, [_file_state(path, gate) for path, _ in _list_records(run, ranks) if disks.is_leader]

    descriptions = on_all_ranks(group, describe, doing=_COMPARING)
    # After an interrupted change, ranks may differ on who has joined, but they must list the same transfers.
    writers_only = all(flag for flag, _ in descriptions)
    states = [files for _, files in descriptions]
    transfers: list[_Transfer] = []
    for number, (path, writer) in enumerate(_list_records(run, max(map(len, states)) // 2 - 1)):
        copies = {leader: (states[leader][number:] or [_FileState()])[0] for leader in disks.leaders}
        source = disks.leader_of[writer] if training else max(copies, key=copies.__getitem__)
        outdated = {leader: copy for leader, copy in copies.items() if copy != copies[source]}
        # Later calls skip the files of ranks beyond the world size, so those go to all disks now.
        if writers_only and writer < len(disks.leader_of):
            outdated = {leader: copy for leader, copy in outdated.items() if leader == disks.leader_of[writer]}
        if outdated and copies[source].size:
            transfers.append(_Transfer(path, source, outdated))
    try:
        if transfers:
            _send_updates(transfers, group, gate)
    except (PeerLost, RuntimeError) as error:
        raise peer_lost(_COMPARING, error) from error
    if barrier:
        on_all_ranks(group, lambda: None, doing=_COMPARING)


def _list_records(run: RunFolder, ranks: int) -> list[tuple[Path, int]]:
    """Return (path, writing rank) for the decision log, the formats file, and each rank's metrics and timeline."""
    per_rank = [(path, rank) for rank in range(ranks) for path in (run.metrics(rank), run.timeline(rank))]
    return [(run.decisions, 0), (run.formats, 0), *per_rank]


def _count_recorded_ranks(run: RunFolder) -> int:
    numbers = (path.stem.removeprefix("rank-") for path in run.metrics_folder.glob("rank-*.jsonl"))
    return 1 + max((int(number) for number in numbers if number.isdecimal()), default=0)


def _file_state(path: Path, gate: Gate, size: int | None = None) -> _FileState:
    """Describe a file, or its first `size` bytes. An unreadable file counts as empty."""
    keep_alive()
    with contextlib.suppress(OSError), open(path, "rb") as handle:
        size = path.stat().st_size if size is None else size
        handle.seek(max(0, size - TAIL_BYTES))
        tail = gate.redact(handle.read(min(size, TAIL_BYTES)))
        return _FileState(max(map(int, _ATTEMPT.findall(tail)), default=0), size, zlib.crc32(tail))
    return _FileState()


def _send_updates(transfers: Sequence[_Transfer], group: ProcessGroup, gate: Gate) -> None:
    """Gather the small updates, and send the large ones in one stream per source and set of receivers."""
    rank = group.rank()
    announced = {str(number): _announce(each, gate) for number, each in enumerate(transfers) if each.source == rank}
    gathered = all_gather_json(announced, group, inline_bytes=INLINE_BYTES)
    announcements = [_Announcement(*gathered[each.source][str(number)]) for number, each in enumerate(transfers)]
    large_by_route: dict[tuple[int, tuple[int, ...]], list[int]] = {}
    for number, (path, source, outdated) in enumerate(transfers):
        inline = announcements[number].inline
        if inline is None:
            large_by_route.setdefault((source, tuple(outdated)), []).append(number)
        elif inline and rank in outdated:
            _apply_updates([path], io.BytesIO(base64.b64decode(inline)))
    for (source, receivers), numbers in large_by_route.items():
        frames = (frame for number in numbers for frame in _encode_update(transfers[number], gate))
        receive = functools.partial(_apply_updates, [transfers[number].path for number in numbers])
        size = sum(announcements[number].size for number in numbers)
        with contextlib.suppress(OSError):  # The source cannot read a file, and the next call tries again.
            RankStream(group, source, receivers, _COPYING).copy(frames, receive, size, FIRST_CHUNK_BYTES)


def _announce(transfer: _Transfer, gate: Gate) -> _Announcement:
    frames = _encode_update(transfer, gate)
    update = b""
    try:
        for frame in frames:
            update += frame
            if len(update) > MAX_GATHERED_BYTES:
                return _Announcement(len(update) + sum(map(len, frames)), None)
    except OSError:
        update = b""
    return _Announcement(len(update), base64.b64encode(update).decode())


def _encode_update(transfer: _Transfer, gate: Gate) -> Iterator[bytes]:
    """Yield the frames with the part of a file that other disks lack."""
    path, _, outdated = transfer
    start = min(copy.size if _file_state(path, gate, copy.size) == copy else 0 for copy in outdated.values())
    with open(path, "rb") as file:
        yield _frame(start.to_bytes(_NUMBER_BYTES))
        size = os.fstat(file.fileno()).st_size
        for position in range(start, size, BLOCK_BYTES):
            margin = min(position, TAIL_BYTES)  # A credential may cross either end of the block.
            span = (position - margin, min(size, position + BLOCK_BYTES + TAIL_BYTES))
            window = gate.redact(b"".join(read_file(file.fileno(), span)))
            yield _frame(zlib.compress(window[margin : margin + BLOCK_BYTES]))
    yield _frame(b"")


def _frame(content: bytes) -> bytes:
    return len(content).to_bytes(_NUMBER_BYTES) + content


def _read_frames(transport: Transport) -> Iterator[bytes]:
    while size := int.from_bytes(b"".join(read_blocks(transport, _NUMBER_BYTES))):
        yield b"".join(read_blocks(transport, size))


def _apply_updates(paths: Sequence[Path], transport: Transport) -> None:
    for path in paths:
        frames = _read_frames(transport)
        offset = int.from_bytes(next(frames))
        try:
            _write_record(path, offset, map(zlib.decompress, frames))
        except OSError as error:
            LOG.info("%s could not be updated from another host: %s", path, error)
            for _ in frames:  # The next update follows them.
                pass


def _write_record(path: Path, offset: int, blocks: Iterator[bytes]) -> None:
    """Replace a file from `offset` on. An interruption loses nothing that the file held before."""
    if not offset:
        write_file(blocks, path.parent, path.name)
    elif offset == path.stat().st_size:
        extend_record(path, blocks)
    else:
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as old:
            write_file(itertools.chain(read_file(old.fileno(), (0, offset)), blocks), path.parent, path.name)
