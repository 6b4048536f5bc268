"""Open files as byte streams with transparent decompression."""

from __future__ import annotations

import bz2
import gzip
import lzma
import zlib
from pathlib import Path
from typing import IO, Any

COMPRESSION_MAGIC = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ\0": "xz", b"\x28\xb5\x2f\xfd": "zstd"}
"""Magic bytes of the supported compression formats."""
ERRORS = (OSError, EOFError, lzma.LZMAError, zlib.error, ImportError, ValueError)
"""The exceptions that reading a damaged file can raise."""


def packing(head: bytes) -> str | None:
    """Return the compression format of a file that starts with `head`, or None."""
    return next((name for mark, name in COMPRESSION_MAGIC.items() if head.startswith(mark)), None)


def open_decompressed(path: Path) -> IO[bytes]:
    """Open a file for reading, decompressing it if necessary.

    Raises:
        OSError: If the file cannot be read.
        ImportError: If the file is compressed with zstd and pyarrow is not installed.
    """
    with open(path, "rb") as handle:
        kind = packing(handle.read(8))
    openers: dict[str | None, Any] = {"gzip": gzip.open, "bz2": bz2.open, "xz": lzma.open, "zstd": _open_zstd}
    return openers.get(kind, open)(path, "rb")


def _open_zstd(path: Path, mode: str) -> Any:
    import pyarrow

    return pyarrow.CompressedInputStream(pyarrow.OSFile(str(path), mode), "zstd")
