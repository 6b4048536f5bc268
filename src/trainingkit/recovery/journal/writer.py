"""Write one rank's journal in a background thread, through a bounded queue.

Records are not buffered in the process once the thread has written them, so they survive its death. A host failure
loses at most the fsync interval. A write error, such as a full disk, marks and ends the segment. Training continues,
and the next snapshot starts a new segment.

When it starts a segment, each rank removes those of its own that no remaining snapshot needs. A disk's leader removes
those of all ranks: it prunes the snapshots, so only it knows for certain which remain, and ranks that have left the job
cannot clean up.
"""

from __future__ import annotations

import collections
import contextlib
import errno
import os
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass
from io import FileIO
from itertools import pairwise
from pathlib import Path
from typing import Any

from trainingkit.core.files import fsync_folder
from trainingkit.core.logging import LOG
from trainingkit.recovery.journal import segments
from trainingkit.recovery.journal.segments import Bytes, Origin, Slot, slots

QUEUE_STEPS = 64
"""Maximum number of queued records. It bounds how far a writer can lag (see `coverage.LAG_STEPS`)."""

RESERVE_BYTES = 64 << 20
RESERVE_SHARE = 0.05
"""The journal leaves the smaller of these two amounts free on its file system, for the run's other files."""

_TIMED_OUT = object()


@dataclass(frozen=True)
class _Record:
    step: int
    parts: list[Bytes]
    size: int


@dataclass(frozen=True)
class _SegmentRequest:
    origin: Origin
    oldest_step: int


class JournalWriter:
    """Appends records to segment files in a background thread.

    Args:
        journal: The run's journal folder.
        fsync_s: Seconds between fsyncs, or 0 to fsync after every record.
        queue_bytes: The maximum size of the queue, which also holds at most `QUEUE_STEPS` records. A full queue blocks
            the training step.
        leader: The rank that removes other ranks' old segments from this disk.

    Attributes:
        written_bytes: Bytes passed to the operating system so far.
        waited_s: Seconds that training has waited for the queue or for a new segment.
    """

    def __init__(self, journal: Path, *, fsync_s: float, queue_bytes: int, leader: int = 0) -> None:
        self._leader = leader
        self.written_bytes = 0
        self.waited_s = 0.0
        self._journal = journal
        self._fsync_s = fsync_s
        self._max_queue_bytes = queue_bytes
        self._queue: collections.deque[_Record | _SegmentRequest | None] = collections.deque()
        self._queued_bytes = 0
        self._queued_records = 0
        self._segments_requested = 0
        self._segments_started = 0
        self._changed = threading.Condition()
        self._problems: list[str] = []
        self._handle: FileIO | None = None
        self._synced_at = 0.0
        self._unsynced = False
        self._thread = threading.Thread(target=self._process_queue, name="journal-writer", daemon=True)
        self._thread.start()

    def begin(self, origin: Origin, *, oldest_step: int) -> None:
        """Start a new segment, and remove the segments that no snapshot needs any more.

        This blocks until all earlier records and the new segment's header have been written, or the write has failed.
        It does not wait for an fsync. Because no rank takes its next step before then, `cover` can conclude that a rank
        without the new segment has lost it.

        Args:
            oldest_step: The step of the oldest kept snapshot.
        """
        self._segments_requested += 1
        self._enqueue(_SegmentRequest(origin, oldest_step))
        began = time.perf_counter()
        with self._changed:
            while self._segments_started < self._segments_requested and self._thread.is_alive():
                self._changed.wait()
        self.waited_s += time.perf_counter() - began

    def append(self, step: int, head: Mapping[str, Any], blobs: Mapping[str, Bytes]) -> int:
        """Queue one step's record and return its size in bytes. The blobs must not be modified afterwards.

        Raises:
            CheckpointError: If the head is not JSON-serializable.
        """
        parts = segments.pack_record(step, head, blobs)
        size = sum(len(part) for part in parts)
        self._enqueue(_Record(step, parts, size))
        return size

    def problems(self) -> list[str]:
        """Return the warnings since the previous call."""
        with self._changed:
            problems, self._problems = self._problems, []
        return problems

    def close(self) -> None:
        """Write and fsync the queued records, and stop the thread. Safe to call twice."""
        if self._thread.is_alive():
            self._enqueue(None)
            self._thread.join()

    def _enqueue(self, item: _Record | _SegmentRequest | None) -> None:
        size = item.size if isinstance(item, _Record) else 0
        began = time.perf_counter()
        with self._changed:
            while size and self._is_full(size):
                self._changed.wait()
            self._queue.append(item)
            self._queued_bytes += size
            self._queued_records += 1 if size else 0
            self._changed.notify_all()
        if size:
            self.waited_s += time.perf_counter() - began

    def _is_full(self, size: int) -> bool:
        too_large = self._queued_records > 0 and self._queued_bytes + size > self._max_queue_bytes
        return too_large or self._queued_records >= QUEUE_STEPS

    def _process_queue(self) -> None:
        while True:
            with self._changed:
                while not self._queue and self._changed.wait(self._seconds_until_sync()):
                    pass
                item = self._queue.popleft() if self._queue else _TIMED_OUT
            if item is None:
                self._run_or_warn(self._close_segment, "ended")
                return
            if isinstance(item, _Record):
                self._run_or_warn(lambda record=item: self._write(record), f"written at step {item.step}")
                with self._changed:
                    self._queued_bytes -= item.size
                    self._queued_records -= 1
                    self._changed.notify_all()
            elif isinstance(item, _SegmentRequest):
                self._rotate_segment(item)
            del item  # otherwise a written record stays in memory until the next one arrives
            self._run_or_warn(self._sync_if_due, "made durable")

    def _seconds_until_sync(self) -> float | None:
        """Return the seconds until the next fsync is due, or None if nothing is unsynced."""
        return max(0.0, self._synced_at + self._fsync_s - time.monotonic()) if self._unsynced else None

    def _run_or_warn(self, action: Any, failed_verb: str) -> None:
        try:
            action()
        except Exception as error:
            self._handle, handle = None, self._handle
            self._unsynced = False
            if handle is not None:
                _close_quietly(handle)
            reason = (error.strerror if isinstance(error, OSError) else None) or f"{type(error).__name__}: {error}"
            text = (
                f"The journal could not be {failed_verb}: {reason}. Training continues without it until the "
                "next snapshot; a crash before then loses the steps in between."
            )
            LOG.warning("%s", text)
            with self._changed:
                self._problems.append(text)

    def _rotate_segment(self, request: _SegmentRequest) -> None:
        doing = f"begun after step {request.origin.base_step}"
        self._handle, previous = None, self._handle
        self._run_or_warn(lambda: self._open_segment(request.origin), doing)
        with self._changed:
            self._segments_started += 1
            self._changed.notify_all()
        if previous is not None:
            _close_quietly(previous)
        self._run_or_warn(lambda: self._sync_and_prune(request), doing)

    def _open_segment(self, origin: Origin) -> None:
        path = segments.segment_path(self._journal, origin)
        path.parent.mkdir(parents=True, exist_ok=True)
        self._handle = FileIO(path, "xb")
        self.written_bytes += segments.write_record(self._handle, segments.encode_segment_start(origin))

    def _sync_and_prune(self, request: _SegmentRequest) -> None:
        """Make the new segment durable, and remove those that no snapshot needs any more."""
        if self._handle is None:
            return
        self._fsync_segment()
        fsync_folder(segments.segment_path(self._journal, request.origin).parent)
        origin = request.origin
        for slot in find_unneeded_segments(self._journal, origin, oldest_step=request.oldest_step, leader=self._leader):
            try:
                slot.path.unlink(missing_ok=True)
            except OSError as error:
                LOG.warning("an old segment of the journal could not be removed: %s", error)

    def _write(self, record: _Record) -> None:
        if self._handle is None:
            return
        end = self._handle.tell()
        try:
            _check_free_space(self._handle, record.size)
            self.written_bytes += segments.write_record(self._handle, record.parts)
        except OSError:
            _mark_loss(self._handle, end)
            raise
        self._unsynced = True

    def _sync_if_due(self) -> None:
        if self._unsynced and time.monotonic() >= self._synced_at + self._fsync_s:
            self._fsync_segment()

    def _fsync_segment(self) -> None:
        if self._handle is not None:
            os.fsync(self._handle.fileno())
        self._unsynced = False
        self._synced_at = time.monotonic()

    def _close_segment(self) -> None:
        if self._handle is not None:
            self._fsync_segment()
            self._handle.close()
        self._handle = None


def find_unneeded_segments(journal: Path, origin: Origin, *, oldest_step: int, leader: int = 0) -> list[Slot]:
    """Return the segments that no kept snapshot needs, among those that `origin.rank` is responsible for.

    A segment is obsolete once the next segment of the same rank and attempt starts at a step that every snapshot has
    reached. All segments of an attempt are obsolete once every snapshot is newer than the start of a later attempt.
    Until then, they may hold steps that the later attempt did not replay.

    Args:
        oldest_step: The step of the oldest kept snapshot.
        leader: The leader of this disk.
    """
    existing = slots(journal) if origin.rank == leader else segments.rank_slots(journal, origin.rank)
    followed = {
        slot
        for slot, after in pairwise(existing)
        if (slot.rank, slot.attempt) == (after.rank, after.attempt) and after.first_step - 1 <= oldest_step
    }
    newest = max((slot.attempt for slot in existing if slot.first_step - 1 < oldest_step), default=0)
    return [slot for slot in existing if slot in followed or slot.attempt < newest]


def _check_free_space(handle: FileIO, size: int) -> None:
    """Raise OSError if writing `size` bytes would use the space reserved for the run's other files."""
    disk = os.fstatvfs(handle.fileno())
    reserve = min(RESERVE_BYTES, RESERVE_SHARE * disk.f_blocks * disk.f_frsize)
    if disk.f_bavail * disk.f_frsize < size + reserve:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _mark_loss(handle: FileIO, end: int) -> None:
    """Mark that records were lost to a write error by appending a sparse hole, which needs no disk space."""
    with contextlib.suppress(OSError):
        handle.truncate(end)
        handle.truncate(end + segments.FRAME_BYTES)


def _close_quietly(handle: FileIO) -> None:
    """Fsync and close a segment, and only log a failure."""
    try:
        with handle:
            os.fsync(handle.fileno())
    except OSError as error:
        LOG.warning("a segment of the journal could not be ended: %s", error)
