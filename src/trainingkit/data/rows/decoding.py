"""Decode a text table strictly while streaming it."""

from __future__ import annotations

import codecs
import io
from collections.abc import Iterator
from pathlib import Path

from trainingkit.core.textfile import SAMPLE, detect_encoding, is_mostly_utf8, likely_encoding
from trainingkit.data.rows.row import MAX_ROW_CHARS, TableError, malformed_row_error, row_too_large
from trainingkit.data.streams import open_decompressed


def read_blocks(path: Path) -> Iterator[str]:
    """Yield the text of a file in blocks that never end between CR and LF.

    The encoding is detected at the first block that is not ASCII, however late in the file that is.

    Raises:
        TableError: If a byte is invalid in the detected encoding.
    """
    decoder: codecs.IncrementalDecoder | None = None
    line, carry, previous = 1, "", b""
    with open_decompressed(path) as stream:
        while True:
            block = stream.read(SAMPLE)
            if decoder is None and (not block.isascii() or b"\0" in block):
                block += stream.read(SAMPLE)
                decoder = codecs.getincrementaldecoder(_choose_encoding(previous + block))()
            try:
                text = carry + (decoder.decode(block, final=not block) if decoder else block.decode("ascii"))
            except UnicodeDecodeError as error:
                raise _decoding_error(path, line, error) from None
            carry = "\r" if block and text.endswith("\r") else ""
            yield text.removesuffix(carry)
            if not block:
                return
            line, previous = line + text.count("\n"), block


def read_lines(path: Path) -> Iterator[str]:
    """Yield the lines of a file with their original line endings."""
    parts: list[str] = []
    number, size = 1, 0
    for block in read_blocks(path):
        for part in io.StringIO(block, newline=""):
            parts.append(part)
            size += len(part)
            if size > MAX_ROW_CHARS:
                raise row_too_large(path, number)
            if part[-1] in "\r\n":
                yield "".join(parts)
                parts, number, size = [], number + 1, 0
    if parts:
        yield "".join(parts)


def _choose_encoding(sample: bytes) -> str:
    encoding = detect_encoding(sample)
    return "utf-8" if encoding is None or (encoding == "cp1252" and is_mostly_utf8(sample)) else encoding


def _decoding_error(path: Path, first_line: int, error: UnicodeDecodeError) -> TableError:
    data = bytes(error.object)
    cause, next_step = "the text is not valid UTF-8", "Correct that line, or save the file as UTF-8."
    if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        cause, next_step = "this is a workbook or a zip archive, not text", "Unpack it, or export it as CSV in UTF-8."
    elif error.reason in ("unexpected end of data", "truncated data"):
        cause, next_step = "the file is cut off in the middle of a character", "Download or export the file again."
    elif not is_mostly_utf8(data) and (likely := likely_encoding(data[max(0, error.start - 200) :])):
        cause, next_step = f"{cause} (it may be {likely})", "Save the file as UTF-8."
    line = first_line + data.count(b"\n", 0, error.start)
    found = f"byte 0x{data[error.start]:02x}"
    return malformed_row_error(
        path, line, cause, found=found, expected="UTF-8, UTF-16 or Windows-1252", next_step=next_step
    )
