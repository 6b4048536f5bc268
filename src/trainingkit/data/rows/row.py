"""The row type, the error type and the limits that all table formats share."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.core.errors import DataError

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
    """A row cannot be used, and there is a better remedy than to correct it. The caller adds the row's location."""

    def __init__(self, cause: str, next_step: str) -> None:
        super().__init__(cause)
        self.next_step = next_step


class TableError(DataError):
    """A table file is malformed or cannot be read."""


def malformed_row_error(path: Path, line: int, cause: str, *, found: str, expected: str, next_step: str) -> TableError:
    """Build the error for a fault on one line of a file."""
    return TableError(f"{path.name}, line {line}: {cause}.", found=found, expected=expected, next_step=next_step)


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
