"""The lenient table reader that older runs were trained with, selected by `data.legacy_tables`.

Their data position is valid only for exactly the same text, so this reader must keep its behavior, including its
faults. New runs use `trainingkit.data.rows`.
"""

from __future__ import annotations

import csv
import io
import itertools
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from trainingkit.core.textfile import SAMPLE_BYTES, detect_encoding
from trainingkit.core.units import parse_number
from trainingkit.data.files import open_decompressed

Row = dict[str, Any]
SAMPLE_ROWS = 100
"""The number of rows from which the text column is detected."""
MAX_CELL_CHARS = 1 << 30


class UnclearColumn(ValueError):
    """Raised when a table's text column is missing or ambiguous."""


def is_table(path: Path) -> bool:
    """Return whether the file has a table extension, ignoring any compression suffix."""
    return _select_reader(path) is not None


def texts(path: Path, column: str | None) -> Iterator[str]:
    """Return an iterator over the non-empty cells of the text column.

    Args:
        column: The column name. None selects `text`, or else the only column that holds text.

    Raises:
        UnclearColumn: If there is no such column, or several qualify.
        ValueError, OSError, ImportError: If the file is damaged, or pyarrow is missing.
    """
    reader = _select_reader(path)
    assert reader is not None
    rows = reader(path)
    first = list(itertools.islice(rows, SAMPLE_ROWS))
    name = _choose_column(first, column)
    return (row[name] for row in itertools.chain(first, rows) if isinstance(row.get(name), str) and row[name])


def _choose_column(rows: Sequence[Row], column: str | None) -> str:
    names = list(dict.fromkeys(name for row in rows for name in row))
    wanted = [name for name in names if name and name.lower() == (column or "text").lower()]
    if wanted:
        return wanted[0]
    text_names = [name for name in names if any(_is_text(row.get(name)) for row in rows)]
    if column is None and len(text_names) == 1:
        return text_names[0]
    raise UnclearColumn(f"columns of text: {', '.join(map(str, text_names)) or 'none'}")


def _is_text(value: Any) -> bool:
    if not isinstance(value, str) or not value.strip():
        return False
    try:
        float(value)
    except ValueError:
        return parse_number(value) is None
    return False


def _select_reader(path: Path) -> Callable[[Path], Iterator[Row]] | None:
    endings = [ending.lower() for ending in path.suffixes[-2:]]
    return next((READERS[ending] for ending in reversed(endings) if ending in READERS), None)


def _open_as_text(path: Path) -> io.TextIOWrapper:
    with open_decompressed(path) as handle:
        encoding = detect_encoding(handle.read(SAMPLE_BYTES)) or "utf-8"
    return io.TextIOWrapper(open_decompressed(path), encoding=encoding, errors="replace", newline="")


def _json_rows(path: Path) -> Iterator[Row]:
    with _open_as_text(path) as lines:
        for line in lines:
            if line.strip():
                yield _as_row(_parse_json(line))


def _parse_json(text: str) -> Any:
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("nested too deeply") from None


def _json_list(path: Path) -> Iterator[Row]:
    """Read a JSON list of objects, an object that contains one such list, or JSON Lines."""
    with _open_as_text(path) as lines:
        first, second = lines.readline(), lines.readline()
        by_line = first.rstrip().endswith("}") and second.startswith("{")  # JSON Lines need not be loaded whole.
        text = "" if by_line else first + second + lines.read()
    try:
        document = _parse_json(text)
    except ValueError:
        yield from _json_rows(path)
        return
    if isinstance(document, dict):
        lists = [value for value in document.values() if isinstance(value, list)]
        document = lists[0] if len(lists) == 1 else []
    if not isinstance(document, list) or not all(isinstance(each, dict) for each in document[:SAMPLE_ROWS]):
        raise ValueError("no list of objects")
    yield from map(_as_row, document)


def _as_row(value: Any) -> Row:
    return value if isinstance(value, dict) else {"text": value}


def _csv_rows(path: Path) -> Iterator[Row]:
    csv.field_size_limit(MAX_CELL_CHARS)
    with _open_as_text(path) as lines:
        head = next(lines, "")
        separator = max("\t;,|", key=head.count)
        yield from csv.DictReader(itertools.chain([head], lines), delimiter=separator)


def _parquet_rows(path: Path) -> Iterator[Row]:
    from pyarrow import parquet

    with parquet.ParquetFile(path) as file:
        for batch in file.iter_batches(batch_size=1024, columns=_string_columns(file.schema_arrow)):
            yield from batch.to_pylist()


def _arrow_rows(path: Path) -> Iterator[Row]:
    import pyarrow

    with pyarrow.memory_map(str(path)) as source:
        is_file = source.read(6) == b"ARROW1"
        source.seek(0)
        opened: Any = pyarrow.ipc.open_file(source) if is_file else pyarrow.ipc.open_stream(source)
        batches = (opened.get_batch(i) for i in range(opened.num_record_batches)) if is_file else opened
        for batch in batches:
            yield from batch.select(_string_columns(batch.schema)).to_pylist()


def _string_columns(schema: Any) -> list[str]:
    """Return the names of the string columns."""
    return [field.name for field in schema if str(field.type) in ("string", "large_string", "string_view")]


READERS: dict[str, Callable[[Path], Iterator[Row]]] = {
    ".jsonl": _json_rows,
    ".ndjson": _json_rows,
    ".json": _json_list,
    ".csv": _csv_rows,
    ".tsv": _csv_rows,
    ".parquet": _parquet_rows,
    ".arrow": _arrow_rows,
    ".feather": _arrow_rows,
}
