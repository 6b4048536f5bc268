"""What all table formats share: the row type, the errors, the size limits, and strict streaming text decoding."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.core.errors import DataError
from trainingkit.core.textfile import SAMPLE_BYTES, detect_encoding, is_mostly_utf8, likely_encoding
from trainingkit.data.files import open_decompressed

MAX_ROW_CHARS = 1 << 30
"""Size limit of one row, and of a JSON object that wraps a whole table."""
TEXT_NAMES = ("text", "content", "body", "document", "sentence")
"""Column names that commonly hold the text of a row."""
COMMON_NAMES = frozenset(
    (*TEXT_NAMES, "id", "label", "messages", "conversations", "prompt", "completion", "response")
) | {"instruction", "input", "output", "question", "answer", "review", "summary"}
"""Column names by which a header is told apart from a title or an index."""


@dataclass(frozen=True)
class Row:
    """One row of a table.

    Attributes:
        values: Cells by column name. CSV and TSV cells are always strings.
        path: The file that holds the row.
        line: The line on which the row starts, or its row number, counted from 1.
        unit: What `line` counts: "line", or "row" in formats that do not store rows line by line.
    """

    values: dict[str, Any]
    path: Path
    line: int
    unit: str = "line"

    @property
    def location(self) -> str:
        """The position for messages, such as "chats.jsonl, line 24"."""
        return f"{self.path.name}, {self.unit} {self.line}"


class JsonText(str):
    """A value that a Parquet or Arrow file declares to be JSON, as `datasets` does for values of mixed types."""

    __slots__ = ()


def text_size(value: Any) -> int:
    """Count the characters in a nested value. Every other value, such as a token id, counts as one."""
    size, pending = 0, [value]
    while pending:
        value = pending.pop()
        size += len(value) if isinstance(value, str) else 1
        if isinstance(value, dict):
            pending.extend(value.values())
        elif isinstance(value, list) and value and isinstance(value[0], int):
            size += len(value)
        elif isinstance(value, list):
            pending.extend(value)
    return size


class RowError(ValueError):
    """An error for an unusable row that carries its own advice to the user. The caller adds the row's location."""

    def __init__(self, cause: str, next_step: str) -> None:
        super().__init__(cause)
        self.next_step = next_step


class TableError(DataError):
    """A table file is malformed or cannot be read."""


def malformed_row_error(path: Path, line: int, cause: str, *, found: str, expected: str, next_step: str) -> TableError:
    """Build the error for a fault on one line of a file."""
    return TableError(f"{path.name}, line {line}: {cause}.", found=found, expected=expected, next_step=next_step)


def fail_alike(rows: Sequence[Row], read: Callable[[Row], Any]) -> bool:
    """Return whether `read` raises the same ValueError (ignoring digits) on every row. False for under two rows."""
    causes = set()
    for row in rows:
        try:
            read(row)
        except ValueError as error:
            causes.add(re.sub(r"\d+", "", str(error)))
        else:
            return False
    return len(rows) > 1 and len(causes) == 1


def row_too_large(path: Path, line: int, limit: int | None = None, unit: str = "line") -> TableError:
    """Build the error for a row that exceeds `limit`, which defaults to `MAX_ROW_CHARS`."""
    return TableError(
        f"{path.name}, {unit} {line}: the row is too large.",
        found=f"more than {limit or MAX_ROW_CHARS:,} characters",
        expected="rows below that size",
        next_step="Split or remove this row. If it should be several rows, check for an unclosed quote, or save the "
        "data as JSONL with one row per line.",
    )


def excerpt(text: str, length: int = 80) -> str:
    """Quote the start of `text` on one line, with control characters escaped."""
    return repr(text[:length]) + ("..." if len(text) > length else "")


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
            block = stream.read(SAMPLE_BYTES)
            if decoder is None and (not block.isascii() or b"\0" in block):
                block += stream.read(SAMPLE_BYTES)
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
    byte = f"byte 0x{data[error.start]:02x}"
    return malformed_row_error(
        path, line, cause, found=byte, expected="UTF-8, UTF-16 or Windows-1252", next_step=next_step
    )
