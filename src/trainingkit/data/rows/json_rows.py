"""Read rows from JSON and JSONL. The content decides the layout, because the two extensions are often mixed up.

Arrays and sequences of objects are streamed. A single object that holds the whole table, as pandas writes it, is
loaded at once.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from trainingkit.data.rows.row import (
    COMMON_NAMES,
    MAX_ROW_CHARS,
    Row,
    TableError,
    excerpt,
    malformed_row_error,
    read_blocks,
    row_too_large,
)

_SPACE = re.compile(r"[\s\ufeff\x1a]*")  # concatenated Windows files have byte order marks and Ctrl-Z between rows
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")
_ESCAPE_CHARS = len(r"\u0000")
_LOOKAHEAD = 16
"""A number, literal or escape this close to the end of the buffer may continue in the next block."""


def read_json(path: Path, *, json_lines: bool, max_chars: int | None = None) -> Iterator[Row]:
    """Yield the rows of a JSON or JSONL file.

    Args:
        json_lines: Whether the extension says JSONL. If so, a lone object with a string field is a row, not a wrapper.
        max_chars: The caller's limit on a row's text. A row of JSONL that must exceed it is not read to its end.
    """
    scanner = _Scanner(path, max_chars if json_lines else None)
    first = True
    while start := scanner.peek():
        line = scanner.line
        if start == "[":
            yield from _array_rows(scanner, may_be_chat=json_lines)
        else:
            value, table = scanner.value(), None
            if first and isinstance(value, dict) and not scanner.peek():
                is_row = json_lines and any(isinstance(cell, str) for cell in value.values())
                table = None if is_row else _unwrap(value)
            if table is None:
                yield Row(_to_row_values(value), path, line)
            else:
                yield from (Row(_to_row_values(item), path, number, "row") for number, item in enumerate(table, 1))
        first = False


def _array_rows(scanner: _Scanner, *, may_be_chat: bool) -> Iterator[Row]:
    """Yield one row per element of a top-level array, or a single row if the array is one conversation."""
    elements = scanner.elements()
    for number, (line, value) in enumerate(elements):
        if may_be_chat and number == 0 and _is_message(value):
            yield Row({"messages": [value, *(turn for _, turn in elements)]}, scanner.path, line)
        else:
            yield Row(_to_row_values(value), scanner.path, line)


def _is_message(value: Any) -> bool:
    return isinstance(value, dict) and ({"role", "content"} <= value.keys() or {"from", "value"} <= value.keys())


def _to_row_values(value: Any) -> dict[str, Any]:
    if isinstance(value, dict):
        return value
    if not isinstance(value, list):
        return {"text": value}
    return {"messages": value} if value and _is_message(value[0]) else {str(i): cell for i, cell in enumerate(value)}


def _unwrap(document: dict[str, Any]) -> Iterable[Any] | None:
    """Return the rows of an object that holds a whole table, or None if the object is itself a row."""
    lists = {name: value for name, value in document.items() if isinstance(value, list)}
    if {"columns", "data"} <= lists.keys():  # pandas, orient="split"
        names = [str(name) for name in lists["columns"]]
        if all(isinstance(cells, list) and len(cells) == len(names) for cells in lists["data"]):
            return (dict(zip(names, cells, strict=True)) for cells in lists["data"])
    records = [value for value in lists.values() if value and isinstance(value[0], dict)]
    if records:  # {"data": [...]}; also pandas, orient="table"
        return records[0] if len(records) == 1 and not _is_message(records[0][0]) else None
    if len(lists) == len(document) and len({len(column) for column in lists.values()}) == 1:  # one list per column
        if not any(isinstance(cell, str | list) for column in lists.values() for cell in column):
            return None
        return (dict(zip(lists, cells, strict=True)) for cells in zip(*lists.values(), strict=True))
    return _unwrap_nested(document) if document and all(isinstance(v, dict) for v in document.values()) else None


def _unwrap_nested(document: dict[str, dict[str, Any]]) -> Iterable[Any] | None:
    """Return the rows of `{column: {index: cell}}`, which is pandas' default, or of `{index: {column: cell}}`."""
    inner = next(iter(document.values()))
    by_column = all(map(str.isdigit, inner)) or not COMMON_NAMES.isdisjoint(document)
    if by_column and all(column.keys() == inner.keys() for column in document.values()):
        return ({name: column[index] for name, column in document.items()} for index in inner)
    return document.values() if all(map(str.isdigit, document)) or not COMMON_NAMES.isdisjoint(inner) else None


class _Scanner:
    """Feeds a file to the standard JSON decoder one value at a time, and tracks the line number."""

    def __init__(self, path: Path, max_chars: int | None = None) -> None:
        self.path = path
        self._max_chars = max_chars
        self.line = 1
        self._blocks = read_blocks(path)
        self._decode = json.JSONDecoder().raw_decode
        self._text = ""
        self._position = 0

    def peek(self) -> str:
        """Skip whitespace and return the next character, or "" at the end of the file."""
        while True:
            space = _SPACE.match(self._text, self._position)
            assert space is not None
            self._advance(space.end())
            if self._position < len(self._text) or not self._refill():
                return self._text[self._position : self._position + 1]

    def value(self) -> Any:
        """Parse and return the value at the current position."""
        while True:
            try:
                value, end = self._decode(self._text, self._position)
                if _SURROGATE.search(self._text, self._position, end):
                    # Half an emoji cannot be encoded or tokenized, so it becomes "?".
                    value = json.loads(json.dumps(value, ensure_ascii=False).encode("utf-8", "replace"))
            except json.JSONDecodeError as error:
                position = len(self._text) if error.msg.startswith("Unterminated") else error.pos
                if position + _LOOKAHEAD < len(self._text) or not self._refill():
                    raise self._syntax_error(position, error.msg) from None
            except RecursionError:
                raise self._row_error(self._position, "the JSON is nested too deeply", "Flatten that row.") from None
            except ValueError:
                raise self._row_error(self._position, "a number has too many digits", "Write it as a string.") from None
            else:
                if not isinstance(value, int | float) or end + _LOOKAHEAD < len(self._text) or not self._refill():
                    self._advance(end)
                    return value

    def elements(self) -> Iterator[tuple[int, Any]]:
        """Yield the line and value of each element of the array at the current position."""
        self._position += 1
        more = self.peek() != "]"
        while more:
            yield self.line, self.value()
            if self.peek() not in (",", "]"):
                raise self._syntax_error(self._position, "Expecting ',' or ']'")
            if more := self.peek() == ",":
                self._position += 1
                self.peek()
        self._position += 1

    def _advance(self, position: int) -> None:
        self.line += self._text.count("\n", self._position, position)
        self._position = position

    def _refill(self) -> bool:
        """Read enough to double the unparsed buffer, so that parsing takes linear time. Return False at EOF."""
        unread = len(self._text) - self._position
        limit = self._max_chars * _ESCAPE_CHARS if self._max_chars else MAX_ROW_CHARS
        if unread > limit:
            raise row_too_large(self.path, self.line, self._max_chars)
        parts, added = [], 0
        for block in self._blocks:
            parts.append(block)
            added += len(block)
            if added > min(unread, limit - unread):
                break
        if added:
            self._text, self._position = "".join([self._text[self._position :], *parts]), 0
        return added > 0

    def _syntax_error(self, position: int, message: str) -> TableError:
        rest = self._text[position : position + 2 * _LOOKAHEAD]
        before = self._text[max(0, position - 200) : position].rstrip()
        if not rest.strip() and len(rest) < _LOOKAHEAD:
            cause = "the file is cut off in the middle of the JSON"
            fix = "Download or export the file again, or remove the incomplete row."
            position = max(0, position - 200) + len(before)
        elif message.startswith("Invalid control"):
            cause = "a string is cut off, or contains a raw line break or tab"
            fix = r"Complete the row. Inside a string, write line breaks as \n and tabs as \t."
        elif rest.startswith(("#", "//", "/*", "```")):
            cause, fix = "JSON does not allow comments or code fences", "Remove it."
        elif rest.startswith(",") or (rest.startswith(("]", "}")) and before.endswith(",")):
            cause, fix = "JSON does not allow a trailing comma", "Remove the comma."
        elif rest.startswith(("'", "\u201c", "True", "False", "None")):
            cause = "JSON needs straight double quotes and lowercase true, false and null"
            fix = "In Python, write rows with json.dumps(), not with str() or print()."
        else:
            cause, fix = f"the JSON is invalid ({message})", "Correct or remove that row."
        return self._row_error(position, cause, fix)

    def _row_error(self, position: int, cause: str, next_step: str) -> TableError:
        line = self.line + self._text.count("\n", self._position, position)
        start = max(self._text.rfind("\n", 0, position) + 1, position - 50)
        context = excerpt(self._text[start : start + 100].partition("\n")[0])
        if line != self.line:
            context += f", in the row that starts on line {self.line}"
        expected = "one JSON object per line, or a JSON array of objects"
        return malformed_row_error(self.path, line, cause, found=context, expected=expected, next_step=next_step)
