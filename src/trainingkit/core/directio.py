"""Write large files with O_DIRECT, bypassing the page cache.

For a file that will not be read soon, allocating cache pages costs more CPU time than copying the data, and several
times more on a virtual machine with memory ballooning. It also evicts useful pages such as the training data. File
systems without O_DIRECT fall back to buffered writes.
"""

from __future__ import annotations

import errno
import fcntl
import io
import mmap
import os
import zlib
from collections.abc import Callable
from pathlib import Path

BLOCK_BYTES = 1 << 20
SECTOR_BYTES = 4096
"""O_DIRECT needs addresses, offsets and lengths aligned to the device's block size of 512 to 4096 bytes."""
_DIRECT: int = getattr(os, "O_DIRECT", 0)
_UNSUPPORTED_ERRNOS = {errno.EINVAL, errno.EOPNOTSUPP}


class DirectWriter(io.RawIOBase):
    """Creates or truncates a file and writes it sequentially.

    Data reaches the file on `flush` or `fileno`. Flushing again without new data rewrites nothing, so an fsync stays
    valid.

    Attributes:
        crc32: The zlib CRC-32 of the bytes written so far.
    """

    def __init__(self, path: Path) -> None:
        self.crc32 = 0
        self._fd = -1
        self._block_offset = self._filled = self._flushed = 0
        self._fd = _open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        self._block = mmap.mmap(-1, BLOCK_BYTES)

    def writable(self) -> bool:
        """Return True."""
        return True

    def write(self, data: bytes | bytearray | memoryview, /) -> int:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Write all of `data` and return its size in bytes."""
        remaining = memoryview(data).cast("B")
        size = len(remaining)
        self.crc32 = zlib.crc32(remaining, self.crc32)
        while remaining:
            taken = min(BLOCK_BYTES - self._filled, len(remaining))
            self._block[self._filled : self._filled + taken] = remaining[:taken]
            self._filled += taken
            remaining = remaining[taken:]
            if self._filled == BLOCK_BYTES:
                self._write_block(BLOCK_BYTES)
                self._block_offset += BLOCK_BYTES
                self._filled = 0
        return size

    def tell(self) -> int:
        """Return the number of bytes written so far."""
        return self._block_offset + self._filled

    def flush(self) -> None:
        """Write the last block with padding, then truncate the file to its true length."""
        if self.closed or self.tell() == self._flushed:
            return
        if self._filled:
            self._write_block(-(-self._filled // SECTOR_BYTES) * SECTOR_BYTES)
            os.ftruncate(self._fd, self.tell())
        self._flushed = self.tell()

    def fileno(self) -> int:
        """Flush and return the file descriptor."""
        self.flush()
        return self._fd

    def close(self) -> None:
        """Flush, and close. Safe to call twice."""
        if self.closed:
            return
        try:
            self.flush()
        finally:
            self._block_offset, self._filled = self._flushed, 0  # the inherited close flushes again
            if self._fd >= 0:
                os.close(self._fd)
            super().close()

    def _write_block(self, size: int) -> None:
        with memoryview(self._block) as block:
            done = 0
            while done < size:
                done += _run_with_buffered_fallback(
                    self._fd, lambda done=done: os.pwrite(self._fd, block[done:size], self._block_offset + done)
                )


def _open(path: Path, flags: int) -> int:
    try:
        return os.open(path, flags | _DIRECT, 0o666)
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise
        return os.open(path, flags, 0o666)


def _run_with_buffered_fallback(fd: int, transfer: Callable[[], int]) -> int:
    """Run an I/O operation, and switch to buffered I/O for good if the file system rejects its alignment."""
    try:
        return transfer()
    except OSError as error:
        flags = fcntl.fcntl(fd, fcntl.F_GETFL)
        if error.errno not in _UNSUPPORTED_ERRNOS or not flags & _DIRECT:
            raise
        fcntl.fcntl(fd, fcntl.F_SETFL, flags & ~_DIRECT)
        return transfer()
