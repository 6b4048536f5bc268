"""The files of the journal. Each rank starts a new segment file at every snapshot.

    journal/rank-R/seg-<first step>.a<attempt>.tkj    the magic bytes TKJOURN1, a header, and one record per step

The header is a record without blobs whose head is an `Origin`. `trainer.checkpoint.journal` defines the contents of a
step's record. Its `shared` and `own` keys hold differences from the previous record (see `steps.py`). Each record has
its own checksum, so a reader can find the last intact one:

    bytes 0-3     the magic bytes TKJR
    bytes 4-7     CRC-32 (zlib's polynomial) of everything after it, little-endian like all numbers here
    bytes 8-15    step
    bytes 16-19   length of the JSON head
    bytes 20-27   total length of the blobs
    then          the head, encoded by `recovery.jsonstate`; its `blobs` key lists each blob's name and length
    then          the blobs, one after the other
"""

from __future__ import annotations

import dataclasses
import re
import struct
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from io import RawIOBase
from pathlib import Path
from typing import Any, BinaryIO

from trainingkit.core.errors import CheckpointError
from trainingkit.core.runfolder import list_ranks
from trainingkit.recovery import jsonstate
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.recovery.read_errors import retrying

RECORD_MAGIC = b"TKJR"
_FRONT = struct.Struct("<4sI")
_REST = struct.Struct("<QIQ")
FRAME_BYTES = _FRONT.size + _REST.size

Bytes = bytes | bytearray | memoryview

SEGMENT_MAGIC = b"TKJOURN1"
VERSION = 1
_NAME = re.compile(r"seg-(\d{8,})\.a(\d+)\.tkj")


class BadFrame(Exception):
    """The bytes at this position are not an intact record.

    Attributes:
        cut: Whether the record looks truncated rather than corrupted.
    """

    def __init__(self, text: str, *, cut: bool) -> None:
        super().__init__(text)
        self.cut = cut


@dataclass(frozen=True)
class Record:
    """One intact record.

    Args:
        head: The decoded JSON head, without its `blobs` key.
        blobs: The blobs by name.
        length: The size of the whole frame in bytes.
    """

    step: int
    head: dict[str, Any]
    blobs: dict[str, memoryview]
    length: int


def pack_record(step: int, head: Mapping[str, Any], blobs: Mapping[str, Bytes]) -> list[Bytes]:
    """Return the byte strings that make up a record, without copying the blobs.

    Raises:
        CheckpointError: If the head is not JSON-serializable.
    """
    sizes = [[name, len(blob)] for name, blob in blobs.items()]
    text = jsonstate.dumps({**head, "blobs": sizes}, where="journal").encode()
    rest = _REST.pack(step, len(text), sum(size for _, size in sizes))
    crc = 0
    for part in (rest, text, *blobs.values()):
        crc = zlib.crc32(part, crc)
    return [_FRONT.pack(RECORD_MAGIC, crc) + rest + text, *blobs.values()]


def read_record(handle: BinaryIO, remaining: int) -> Record:
    """Read and verify the record at the file's current position.

    Args:
        remaining: The number of bytes from that position to the end of the file.

    Raises:
        BadFrame: If no intact record starts there.
    """
    front = handle.read(FRAME_BYTES)
    if len(front) < FRAME_BYTES:
        raise BadFrame(f"it ends after {len(front)} of {FRAME_BYTES} bytes of a frame", cut=True)
    magic, crc = _FRONT.unpack_from(front)
    step, head_bytes, blob_bytes = _REST.unpack_from(front, _FRONT.size)
    if magic != RECORD_MAGIC:
        raise BadFrame(f"found {magic!r}, expected {RECORD_MAGIC!r}", cut=False)
    length = FRAME_BYTES + head_bytes + blob_bytes
    if length > remaining:
        raise BadFrame(f"it ends after {remaining} of {length} bytes of a record", cut=True)
    body = handle.read(length - FRAME_BYTES)
    actual_crc = zlib.crc32(body, zlib.crc32(front[_FRONT.size :]))
    if actual_crc != crc:
        raise BadFrame(f"found CRC-32 {actual_crc:08x}, expected {crc:08x}", cut=False)
    return _parse_record(step, memoryview(body), head_bytes, length)


def write_record(handle: RawIOBase, parts: Sequence[Bytes]) -> int:
    """Write all parts of a frame and return the number of bytes written. Raise OSError on failure."""
    for part in parts:
        view = memoryview(part)
        while view:
            view = view[handle.write(view) or 0 :]
    return sum(len(part) for part in parts)


def _parse_record(step: int, body: memoryview, head_bytes: int, length: int) -> Record:
    """Parse the JSON head and the blobs of a record whose checksum has been verified."""
    try:
        head = jsonstate.loads(bytes(body[:head_bytes]), where="journal")
        blobs: dict[str, memoryview] = {}
        start = head_bytes
        for name, size in head.pop("blobs"):
            blobs[str(name)] = body[start : start + size]
            start += size
    except (CheckpointError, KeyError, TypeError, ValueError, AttributeError) as error:
        raise BadFrame(f"its head cannot be read ({type(error).__name__})", cut=False) from error
    if start != len(body):
        raise BadFrame(f"found {len(body) - head_bytes} bytes of blobs, expected {start - head_bytes}", cut=False)
    return Record(step, head, blobs, length)


@dataclass(frozen=True)
class Origin:
    """A journal segment's header, which identifies its writer and the training state that it starts from.

    Args:
        run: The journal's run ID.
        attempt: The attempt that wrote it, starting at 1.
        base_step: The step before its first record.
        base_attempt: The attempt that produced the state of `base_step`.
        replica_ranks: The ranks of one replica.
    """

    run: str
    attempt: int
    rank: int
    world_size: int
    base_step: int
    base_attempt: int
    version: int = VERSION
    replica_ranks: int = 1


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
    return [slot for rank in list_ranks(journal, "") for slot in rank_slots(journal, rank)]


def rank_slots(journal: Path, rank: int) -> list[Slot]:
    """List one rank's segments by attempt and first step."""
    keep_alive()
    folder = rank_folder(journal, rank)
    segments: list[Slot] = []
    for path in folder.iterdir() if folder.is_dir() else ():
        name = _NAME.fullmatch(path.name)
        if name and path.is_file():
            segments.append(Slot(rank, int(name[1]), int(name[2]), path))
    return sorted(segments, key=lambda slot: (slot.attempt, slot.first_step))


def encode_segment_start(origin: Origin) -> list[Bytes]:
    """Return the bytes with which a segment file starts."""
    return [SEGMENT_MAGIC, *pack_record(origin.base_step, dataclasses.asdict(origin), {})]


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
    try:
        return retrying(lambda: _scan_once(slot))
    except OSError as error:
        return Scan(slot, None, (), f"it cannot be read ({error.strerror})", False, 0)


def _scan_once(slot: Slot) -> Scan:
    entries: list[Entry] = []
    origin: Origin | None = None
    size = offset = 0
    try:
        size = slot.path.stat().st_size
        with open(slot.path, "rb") as handle:
            origin, offset = _read_header(handle, size, slot)
            while offset < size:
                keep_alive()
                record = read_record(handle, size - offset)
                expected = origin.base_step + 1 + len(entries)
                if record.step != expected:
                    raise BadFrame(f"found step {record.step}, expected {expected}", cut=False)
                entries.append(_entry_from_record(record, slot.path, offset))
                offset += record.length
    except BadFrame as error:
        where = f"at byte {offset} of {size}" if offset else "at its beginning"
        return Scan(slot, origin, tuple(entries), f"{where}: {error}", error.cut, size)
    return Scan(slot, origin, tuple(entries), None, False, size)


def _read_header(handle: Any, size: int, slot: Slot) -> tuple[Origin, int]:
    magic = handle.read(len(SEGMENT_MAGIC))
    if magic != SEGMENT_MAGIC:
        raise BadFrame(f"found {magic!r}, expected {SEGMENT_MAGIC!r}", cut=SEGMENT_MAGIC.startswith(magic))
    record = read_record(handle, size - len(SEGMENT_MAGIC))
    try:
        origin = Origin(**record.head)
    except TypeError as error:
        raise BadFrame("its header is invalid", cut=False) from error
    if origin.version != VERSION:
        raise BadFrame(f"found format {origin.version}, expected {VERSION}", cut=False)
    from_file_name = (slot.rank, slot.first_step - 1, slot.attempt)
    if (origin.rank, origin.base_step, origin.attempt) != from_file_name:
        text = f"it is rank {origin.rank}'s from step {origin.base_step + 1} on, attempt {origin.attempt}"
        raise BadFrame(f"{text}, which does not match its file name", cut=False)
    return origin, len(SEGMENT_MAGIC) + record.length


def _entry_from_record(record: Record, path: Path, offset: int) -> Entry:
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
