"""Store hollow tensors as holes in sparse files, and read them back without using the disk or the page cache."""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from torch import Tensor

from trainingkit.core.files import CRC_BLOCK_BYTES
from trainingkit.recovery import manifest, store
from trainingkit_lab.bench.suite.scale.rehearsal.meter import Meter
from trainingkit_lab.bench.suite.scale.rehearsal.operators import MIN_HOLLOW_BYTES

_ZEROS = bytes(max(store.CHUNK_BYTES, CRC_BLOCK_BYTES))


def use_sparse_files(meter: Meter) -> None:
    """Patch this process for good. The bytes of a hole still count as read."""
    host_bytes = store.view_host_bytes
    pwrite = os.pwrite
    preadv = os.preadv

    def view_chunk(chunk: Tensor) -> memoryview:
        size = len(chunk)  # Reading a hollow tensor would take a fault for every page.
        return memoryview(_ZEROS)[:size] if MIN_HOLLOW_BYTES <= size <= len(_ZEROS) else host_bytes(chunk)

    def write(descriptor: int, data: Any, offset: int, /) -> int:
        if not _ZEROS.startswith(data) or os.fstat(descriptor).st_size > offset:
            return pwrite(descriptor, data, offset)
        os.ftruncate(descriptor, offset + len(data))
        return len(data)

    def read(descriptor: int, buffers: Sequence[Any], offset: int, /) -> int:
        (buffer,) = buffers
        size = len(buffer)
        if size > len(_ZEROS) or _find_data(descriptor, offset) < offset + size:
            return preadv(descriptor, buffers, offset)
        buffer[:] = memoryview(_ZEROS)[:size]
        meter.add("read_bytes", size)
        return size

    def checksum(path: Path, after_block: Callable[[], object] = bool) -> int:
        block = memoryview(bytearray(CRC_BLOCK_BYTES))
        crc = 0
        offset = 0
        with open(path, "rb", buffering=0) as file:
            while size := os.preadv(file.fileno(), [block], offset):
                crc = zlib.crc32(block[:size], crc)
                offset += size
                after_block()
        return crc

    store.view_host_bytes = view_chunk
    manifest.crc32_of = checksum
    os.pwrite = write
    os.preadv = read


def _find_data(descriptor: int, offset: int) -> int:
    """Return where the next data or the file's end is."""
    try:
        return os.lseek(descriptor, offset, os.SEEK_DATA)
    except OSError:
        return os.fstat(descriptor).st_size
