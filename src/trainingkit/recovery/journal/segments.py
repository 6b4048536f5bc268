"""Journal segments. Each rank starts a new segment file at every snapshot.

    journal/rank-R/seg-<first step>.a<attempt>.tkj    the magic bytes TKJOURN1, a header, and one record per step

The header is a record without blobs whose head is an `Origin`. `trainer.checkpoint.journal.recording` defines the
contents of a step's record. Its `shared` and `own` keys hold differences from the previous record (see `delta`).
"""

from __future__ import annotations

import dataclasses
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.core.errors import CheckpointError
from trainingkit.recovery.journal import frames
from trainingkit.recovery.journal.frames import BadFrame, Record

OPENING = b"TKJOURN1"
VERSION = 1
_NAME = re.compile(r"seg-(\d{8,})\.a(\d+)\.tkj")
_RANK = re.compile(r"rank-(\d+)")


@dataclass(frozen=True)
class Origin:
    """A segment's header: who wrote it, and which state it continues.

    Args:
        run: The journal's run ID.
        attempt: The attempt that wrote it, starting at 1.
        base_step: The step before its first record.
        base_attempt: The attempt that produced the state of `base_step`.
    """

    run: str
    attempt: int
    rank: int
    world_size: int
    base_step: int
    base_attempt: int
    version: int = VERSION


@dataclass(frozen=True)
class Slot:
    """A segment's rank, first step and attempt, parsed from its path."""

    rank: int
    first_step: int
    attempt: int
    path: Path


def rank_folder(journal: Path, rank: int) -> Path:
    """Return the folder of a rank's segments."""
    return journal / f"rank-{rank}"


def segment_path(journal: Path, origin: Origin) -> Path:
    """Return the path of the segment with this header."""
    return rank_folder(journal, origin.rank) / f"seg-{origin.base_step + 1:08d}.a{origin.attempt}.tkj"


def slots(journal: Path) -> list[Slot]:
    """List the segments by rank, attempt and first step, without opening them."""
    found: list[Slot] = []
    for folder in journal.iterdir() if journal.is_dir() else ():
        rank = _RANK.fullmatch(folder.name)
        for path in folder.iterdir() if rank else ():
            name = _NAME.fullmatch(path.name)
            if rank and name and path.is_file():
                found.append(Slot(int(rank[1]), int(name[1]), int(name[2]), path))
    return sorted(found, key=lambda slot: (slot.rank, slot.attempt, slot.first_step))


def encode_segment_start(origin: Origin) -> list[frames.Bytes]:
    """Return the bytes with which a segment file starts."""
    return [OPENING, *frames.pack(origin.base_step, dataclasses.asdict(origin), {})]


@dataclass(frozen=True)
class Entry:
    """The header and file position of one step's record.

    Args:
        blobs: The file offset and size in bytes of each blob, by name.
        end: The file offset at which the record ends.
    """

    step: int
    head: dict[str, Any]
    path: Path
    blobs: dict[str, tuple[int, int]]
    end: int

    def blob(self, name: str) -> bytes:
        """Read one blob. Its checksum was verified when the segment was scanned.

        Raises:
            CheckpointError: If the file can no longer be read.
        """
        start, size = self.blobs[name]
        try:
            with open(self.path, "rb") as handle:
                handle.seek(start)
                data = handle.read(size)
        except OSError as error:
            raise _unreadable_error(self.path, error.strerror or str(error)) from error
        if len(data) != size:
            raise _unreadable_error(self.path, f"it has become shorter than {start + size} bytes")
        return data


@dataclass(frozen=True)
class Scan:
    """The result of reading and verifying one segment.

    Args:
        origin: The segment's header, or None if it could not be read.
        entries: The intact records before the first damaged one.
        problem: What is wrong with the rest of the file, or None.
        cut: Whether the problem is a truncated record, such as a killed process leaves behind.
        size: The file size in bytes.
    """

    slot: Slot
    origin: Origin | None
    entries: tuple[Entry, ...]
    problem: str | None
    cut: bool
    size: int


def scan(slot: Slot) -> Scan:
    """Read a segment and verify every record, without modifying the file."""
    entries: list[Entry] = []
    origin: Origin | None = None
    size = offset = 0
    try:
        size = slot.path.stat().st_size
        with open(slot.path, "rb") as handle:
            origin, offset = _read_header(handle, size, slot)
            while offset < size:
                record = frames.read(handle, size - offset)
                _check_order(record, entries, origin)
                entries.append(_entry(record, slot.path, offset))
                offset += record.length
    except BadFrame as error:
        where = f"at byte {offset} of {size}" if offset else "at its beginning"
        return Scan(slot, origin, tuple(entries), f"{where}: {error}", error.cut, size)
    except OSError as error:
        return Scan(slot, origin, tuple(entries), f"it cannot be read ({error.strerror})", False, size)
    return Scan(slot, origin, tuple(entries), None, False, size)


def _read_header(handle: Any, size: int, slot: Slot) -> tuple[Origin, int]:
    found = handle.read(len(OPENING))
    if found != OPENING:
        raise BadFrame(f"found {found!r}, expected {OPENING!r}", cut=OPENING.startswith(found))
    record = frames.read(handle, size - len(OPENING))
    try:
        origin = Origin(**record.head)
    except TypeError as error:
        raise BadFrame("its header is invalid", cut=False) from error
    if origin.version != VERSION:
        raise BadFrame(f"found format {origin.version}, expected {VERSION}", cut=False)
    named = (slot.rank, slot.first_step - 1, slot.attempt)
    if (origin.rank, origin.base_step, origin.attempt) != named:
        text = f"it is rank {origin.rank}'s from step {origin.base_step + 1} on, attempt {origin.attempt}"
        raise BadFrame(f"{text}, which does not match its file name", cut=False)
    return origin, len(OPENING) + record.length


def _check_order(record: Record, entries: list[Entry], origin: Origin) -> None:
    expected = entries[-1].step + 1 if entries else origin.base_step + 1
    if record.step != expected:
        raise BadFrame(f"found step {record.step}, expected {expected}", cut=False)


def _entry(record: Record, path: Path, offset: int) -> Entry:
    blobs: dict[str, tuple[int, int]] = {}
    start = offset + record.length - sum(len(blob) for blob in record.blobs.values())
    for name, blob in record.blobs.items():
        blobs[name] = (start, len(blob))
        start += len(blob)
    return Entry(record.step, record.head, path, blobs, offset + record.length)


def _unreadable_error(path: Path, problem: str) -> CheckpointError:
    return CheckpointError(
        f"A segment of the journal cannot be read any more: {problem}.",
        field="journal",
        found=str(path),
        expected="the file to be unchanged since it was scanned",
        next_step="Resume again to rescan the journal.",
    )
