"""The binary format of a journal record. Each has its own checksum, so a reader can find the last intact one.

bytes 0-3     the magic bytes TKJR
bytes 4-7     CRC-32 (zlib's polynomial) of everything after it, little-endian like all numbers here
bytes 8-15    step
bytes 16-19   length of the JSON head
bytes 20-27   total length of the blobs
then          the head, encoded by `recovery.jsonstate`; its `blobs` key lists each blob's name and length
then          the blobs, one after the other
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from io import RawIOBase
from typing import Any, BinaryIO

from trainingkit.core.errors import CheckpointError
from trainingkit.recovery import jsonstate

MAGIC = b"TKJR"
_FRONT = struct.Struct("<4sI")
_REST = struct.Struct("<QIQ")
FRAME_BYTES = _FRONT.size + _REST.size

Bytes = bytes | bytearray | memoryview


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


def pack(step: int, head: Mapping[str, Any], blobs: Mapping[str, Bytes]) -> list[Bytes]:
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
    return [_FRONT.pack(MAGIC, crc) + rest + text, *blobs.values()]


def read(handle: BinaryIO, left: int) -> Record:
    """Read and verify the record at the file's current position.

    Args:
        left: The number of bytes from that position to the end of the file.

    Raises:
        BadFrame: If no intact record starts there.
    """
    front = handle.read(FRAME_BYTES)
    if len(front) < FRAME_BYTES:
        raise BadFrame(f"it ends after {len(front)} of {FRAME_BYTES} bytes of a frame", cut=True)
    magic, crc = _FRONT.unpack_from(front)
    step, head_bytes, blob_bytes = _REST.unpack_from(front, _FRONT.size)
    if magic != MAGIC:
        raise BadFrame(f"found {magic!r}, expected {MAGIC!r}", cut=False)
    length = FRAME_BYTES + head_bytes + blob_bytes
    if length > left:
        raise BadFrame(f"it ends after {left} of {length} bytes of a record", cut=True)
    body = handle.read(length - FRAME_BYTES)
    found = zlib.crc32(body, zlib.crc32(front[_FRONT.size :]))
    if found != crc:
        raise BadFrame(f"found CRC-32 {found:08x}, expected {crc:08x}", cut=False)
    return _parse_record(step, memoryview(body), head_bytes, length)


def write(handle: RawIOBase, parts: Sequence[Bytes]) -> int:
    """Write all parts of a frame and return the number of bytes written. Raise OSError on failure."""
    for part in parts:
        view = memoryview(part)
        while view:
            view = view[handle.write(view) or 0 :]
    return sum(len(part) for part in parts)


def _parse_record(step: int, body: memoryview, head_bytes: int, length: int) -> Record:
    """Parse a record with a valid checksum. If its head is still unusable, another program must have written it."""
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
