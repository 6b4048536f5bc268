"""What all table formats share: the row type, the errors, the size limits, and strict streaming text decoding."""

from __future__ import annotations

import codecs
import io
import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.core.errors import DataError
from trainingkit.core.textfile import codec_for
from trainingkit.data.files import BLOCK_BYTES, open_decompressed

MAX_ROW_CHARS = 1 << 30
"""Size limit of one row, and of a JSON object that wraps a whole table."""
TEXT_NAMES = ("text", "content", "body", "document", "sentence")
"""Column names that commonly hold the text of a row."""
COMMON_NAMES = frozenset(
    (*TEXT_NAMES, "id", "label", "messages", "conversations", "prompt", "completion", "response")
) | {"instruction", "input", "output", "question", "answer", "review", "summary"}
"""Column names by which a header is told apart from a title or an index."""
ENCODING_ADVICE = (
    "Save the file as UTF-8, or name its encoding, as in --set data.encoding=cp1252 (`data build`: --encoding cp1252). "
    "Windows uses cp1252 for Western European languages, cp1250 for Central European ones, cp1251 for Cyrillic, cp1254 "
    "for Turkish, gbk for Chinese and cp932 for Japanese."
)
_WORKBOOK_MAGIC = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")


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
    """A table or a text file is malformed or cannot be read."""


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


def read_blocks(path: Path, encoding: str) -> Iterator[str]:
    """Yield the text of a file, which may be compressed, in blocks that never end between CR and LF.

    Args:
        encoding: The encoding of a file without a byte-order mark.

    Raises:
        TableError: If a byte is invalid in that encoding, or the first block has a NUL, as binary data do.
    """
    with open_decompressed(path) as stream:
        block = stream.read(BLOCK_BYTES)
        codec = codec_for(block, encoding)
        decoder = codecs.getincrementaldecoder(codec)()
        line = 1
        carry = ""
        for number in itertools.count():
            try:
                text = carry + decoder.decode(block, final=not block)
            except UnicodeDecodeError as error:
                raise _decoding_error(path, line, codec, error) from None
            if number == 0 and "\0" in text:
                raise _binary_error(path, 1 + text.count("\n", 0, text.index("\0")))
            carry = "\r" if block and text.endswith("\r") else ""
            yield text.removesuffix(carry)
            if not block:
                return
            line += text.count("\n")
            block = stream.read(BLOCK_BYTES)


def read_lines(path: Path, encoding: str, max_chars: int | None = None) -> Iterator[str]:
    """Yield the lines of a file with their original line endings.

    Args:
        max_chars: A limit on a row's text. A line that must exceed it, even if it is all escapes, raises TableError.
    """
    limit = max_chars * len(r"\u0000") if max_chars else MAX_ROW_CHARS
    parts: list[str] = []
    number, size = 1, 0
    for block in read_blocks(path, encoding):
        for part in io.StringIO(block, newline=""):
            parts.append(part)
            size += len(part)
            if size > limit:
                raise row_too_large(path, number, max_chars)
            if part[-1] in "\r\n":
                yield "".join(parts)
                parts, number, size = [], number + 1, 0
    if parts:
        yield "".join(parts)


def _decoding_error(path: Path, first_line: int, codec: str, error: UnicodeDecodeError) -> TableError:
    data = bytes(error.object)
    line = first_line + data.count(b"\n", 0, error.start)
    if data.startswith(_WORKBOOK_MAGIC) or (b"\0" in data and codec == "utf-8"):
        return _binary_error(path, line)
    name = codec.removesuffix("-sig").upper()
    advice = ENCODING_ADVICE
    if error.reason in ("unexpected end of data", "truncated data"):
        advice = f"If the file is cut off, download or export it again. Otherwise: {advice}"
    return TableError(
        f"{path.name}, line {line}: the text is not valid {name}.",
        field="data.encoding",
        found=f"byte 0x{data[error.start]:02x} in {path}",
        expected=f"text in {name}",
        next_step=advice,
    )


def _binary_error(path: Path, line: int) -> TableError:
    return TableError(
        f"{path.name}, line {line}: the file holds binary data, not text.",
        found=str(path),
        expected="text without NUL bytes",
        next_step="Export a workbook as CSV, and unpack an archive. For UTF-16 without a byte-order mark, use --set "
        "data.encoding=utf-16-le. From damaged text, `tr -d '\\000'` removes the NUL bytes.",
    )
