"""Read rows from JSON and JSONL. The content decides the layout, because the two extensions are often mixed up.

Lines and large arrays are streamed. Any other document, such as an object that holds the whole table, is
loaded at once.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice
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
    read_lines,
    row_too_large,
)

_DECODER = json.JSONDecoder()
_TOKEN = re.compile(r"[^\s\ufeff\x1a]")  # Joined Windows files have byte-order marks and Ctrl-Z between rows.
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")
_EXPECTED = "one JSON object per line, or a JSON array of objects"
MAX_LOADED_CHARS = 1 << 24
"""A longer array is streamed with ijson, whose errors name no line."""

Located = tuple[int, Any]
"""A JSON value at the top level of a file, after the number of its first line."""


def read_json(path: Path, encoding: str, *, json_lines: bool, max_chars: int | None = None) -> Iterator[Row]:
    """Yield the rows of a JSON or JSONL file.

    Args:
        json_lines: Whether the extension says JSONL. If so, a lone object with a string field is a row, not a wrapper.
        max_chars: The caller's limit on a row's text. A row of JSONL that must exceed it is not read to its end.
    """
    if _is_large_array(path, encoding):
        yield from _numbered_rows(path, _stream_array(path, encoding))
        return
    values = _read_values(path, encoding, max_chars if json_lines else None)
    first = list(islice(values, 2))
    if len(first) == 1 and isinstance(document := first[0][1], dict):
        is_row = json_lines and any(isinstance(cell, str) for cell in document.values())
        if not is_row and (table := _unwrap(document)) is not None:
            yield from _numbered_rows(path, table)
            return
    for line, value in chain(first, values):
        if not isinstance(value, list) or (json_lines and value and _is_message(value[0])):
            yield Row(_to_row_values(value), path, line)
        elif len(first) == 1:
            yield from _numbered_rows(path, value)
        else:
            yield from (Row(_to_row_values(item), path, line) for item in value)


def _numbered_rows(path: Path, items: Iterable[Any]) -> Iterator[Row]:
    return (Row(_to_row_values(item), path, number, "row") for number, item in enumerate(items, 1))


def _is_large_array(path: Path, encoding: str) -> bool:
    """Return whether a file is one array of more than `MAX_LOADED_CHARS`, as opposed to one array per line."""
    blocks: list[str] = []
    size = 0
    for block in read_blocks(path, encoding):
        blocks.append(block)
        size += len(block)
        if not blocks[0].lstrip().startswith("["):
            return False
        if size > MAX_LOADED_CHARS:
            first_line, _, rest = "".join(blocks).strip().partition("\n")
            return not (rest.lstrip().startswith("[") and first_line.rstrip().endswith("]"))
    return False


def _stream_array(path: Path, encoding: str) -> Iterator[Any]:
    import ijson

    source = ijson.from_iter(block.encode() for block in read_blocks(path, encoding) if block)
    count = 0
    try:
        for item in ijson.items(source, "item", use_float=True, multiple_values=True):
            count += 1
            yield item
    except (ijson.JSONError, UnicodeDecodeError) as error:
        cause, _, context = str(error).partition("\n")
        raise TableError(
            f"{path.name}, after row {count}: the JSON is invalid or cut off ({cause.rstrip('.')}).",
            found=excerpt(context.strip().partition("\n")[0]),
            expected=f"{_EXPECTED}; in a large array, null instead of NaN, and integers of up to 64 bits",
            next_step="Correct that place, or save the rows as JSONL, with one object per line.",
        ) from None


def _read_values(path: Path, encoding: str, max_chars: int | None) -> Iterator[Located]:
    """Parse each line by itself. If the first line is only the start of a value, parse the whole file at once."""
    lines = read_lines(path, encoding, max_chars)
    is_first = True
    for number, line in enumerate(lines, 1):
        if is_first and _is_unfinished(line):
            yield from _parse(path, _join_document(path, chain([line], lines)), number)
            return
        is_first = is_first and not line.strip()
        yield from _parse(path, line, number)


def _is_unfinished(line: str) -> bool:
    try:
        json.loads(line)
    except json.JSONDecodeError as error:
        return bool(line.strip()) and error.pos == len(line)
    except ValueError, RecursionError:  # `_parse` explains these.
        pass
    return False


def _join_document(path: Path, lines: Iterable[str]) -> str:
    document = io.StringIO(newline="")
    for line in lines:
        document.write(line)
        if document.tell() > MAX_ROW_CHARS:
            raise row_too_large(path, 1)
    return document.getvalue()


def _parse(path: Path, text: str, line: int) -> Iterator[Located]:
    """Yield the values in `text`, which starts on `line`. Files that were joined may have several on a line."""
    start = end = 0
    while token := _TOKEN.search(text, end):
        line += text.count("\n", start, token.start())
        start = token.start()
        try:
            value, end = _DECODER.raw_decode(text, start)
            if _SURROGATE.search(text, start, end):
                # Half an emoji cannot be encoded or tokenized, so it becomes "?".
                value = json.loads(json.dumps(value, ensure_ascii=False).encode("utf-8", "replace"))
        except (ValueError, RecursionError) as error:
            position = min(getattr(error, "pos", start), len(text.rstrip()))
            cause, next_step = _explain(error, text)
            context = text[max(text.rfind("\n", 0, position) + 1, position - 50) : position + 50].partition("\n")[0]
            line += text.count("\n", start, position)
            raise malformed_row_error(
                path, line, cause, found=excerpt(context), expected=_EXPECTED, next_step=next_step
            ) from None
        yield line, value


def _explain(error: ValueError | RecursionError, text: str) -> tuple[str, str]:
    """Return the cause of a parser's error, and its remedy."""
    if isinstance(error, json.JSONDecodeError):
        return _explain_syntax(error, text)
    if isinstance(error, RecursionError):
        return "the JSON is nested too deeply", "Flatten that row."
    return "a number has too many digits", "Write it as a string."


def _explain_syntax(error: json.JSONDecodeError, text: str) -> tuple[str, str]:
    rest = text[error.pos :].lstrip()
    if not rest or error.msg.startswith("Unterminated"):
        return "the JSON is cut off", "Download or export the file again, or remove the incomplete row."
    if error.msg.startswith("Invalid control"):
        advice = r"Complete the row. Inside a string, write line breaks as \n and tabs as \t."
        return "a string is cut off, or contains a raw line break or tab", advice
    if rest.startswith(("#", "//", "/*", "```")):
        return "JSON does not allow comments or code fences", "Remove it."
    if rest.startswith(",") or (rest.startswith(("]", "}")) and text[: error.pos].rstrip().endswith(",")):
        return "JSON does not allow a trailing comma", "Remove the comma."
    if rest.startswith(("'", "\u201c", "True", "False", "None")):
        advice = "In Python, write rows with json.dumps(), not with str() or print()."
        return "JSON needs straight double quotes and lowercase true, false and null", advice
    return f"the JSON is invalid ({error.msg})", "Correct or remove that row."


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
