"""A strict, streaming reader of rows from JSONL, JSON, CSV, TSV, Parquet and Arrow files.

    for row in read_rows(Path("chats.jsonl.gz")):
        print(row.location, row.values)

The extension selects the reader. Parquet and Arrow files are read with pyarrow. A malformed file raises `TableError`,
which names the line and the cause.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from trainingkit.core.textfile import LFS_PREFIX, LFS_REMEDY, is_lfs_pointer
from trainingkit.data.files import READ_ERRORS, open_decompressed
from trainingkit.data.rows.csv_rows import read_csv
from trainingkit.data.rows.json_rows import read_json
from trainingkit.data.rows.row import JsonText, Row, TableError, row_too_large, text_size

__all__ = ["Row", "TableError", "is_table", "open_arrow", "read_rows", "table_format"]

BATCH_ROWS = 1024
_JSON_TYPE = "extension<arrow.json>"

FORMATS = {
    ".jsonl": "JSONL",
    ".ndjson": "JSONL",
    ".json": "JSON",
    ".csv": "CSV",
    ".tsv": "TSV",
    ".parquet": "Parquet",
    ".arrow": "Arrow",
    ".feather": "Arrow",
}


def table_format(path: Path) -> str | None:
    """Return the format that the extension stands for, such as "JSONL" for `a.jsonl.gz`, or None if it is unknown."""
    suffixes = [suffix.lower() for suffix in path.suffixes[-2:]]
    return next((FORMATS[suffix] for suffix in reversed(suffixes) if suffix in FORMATS), None)


def is_table(path: Path) -> bool:
    """Return whether `read_rows` supports the file's extension."""
    return table_format(path) is not None


def read_rows(
    path: Path,
    *,
    encoding: str = "utf-8",
    columns: Collection[str] | None = None,
    warn: Callable[[str], None] = lambda message: None,
    max_chars: int | None = None,
) -> Iterator[Row]:
    """Yield the rows of a table file in order. Text formats may be compressed.

    Args:
        encoding: The encoding of a text format, unless the file has a byte-order mark.
        columns: The columns that the caller needs. Parquet and Arrow skip the others; text formats return all.
        warn: Called with one sentence for each irregularity that is tolerated, such as a title above a CSV header.
        max_chars: Refuse a row that holds more text than this.

    Raises:
        TableError: If the file is malformed or unreadable. Earlier rows may already have been yielded.
    """
    kind = table_format(path)
    if kind is None:
        raise _unreadable_error(path, "its extension is not that of a table", f"Use one of {', '.join(FORMATS)}.")
    try:
        with open_decompressed(path) as stream:
            if is_lfs_pointer(stream.read(len(LFS_PREFIX))):
                raise _unreadable_error(path, "it is a git-lfs pointer, not the data", LFS_REMEDY)
        if kind in ("JSON", "JSONL"):
            rows = read_json(path, encoding, json_lines=kind == "JSONL", max_chars=max_chars)
        elif kind in ("CSV", "TSV"):
            rows = read_csv(path, encoding, warn)
        else:
            rows = (_read_parquet if kind == "Parquet" else _read_arrow)(path, columns)
        for row in rows:
            if max_chars and text_size(row.values) > max_chars:
                raise row_too_large(path, row.line, max_chars, row.unit)
            yield row
    except ImportError as error:
        raise _unreadable_error(path, "this format needs pyarrow", "Run: pip install pyarrow") from error
    except (FileNotFoundError, PermissionError, IsADirectoryError) as error:
        raise _unreadable_error(path, str(error.strerror).lower(), "Check the path and its permissions.") from error
    except READ_ERRORS as error:
        raise _unreadable_error(path, f"the file is damaged ({error})", "Download or export the file again.") from error


def _unreadable_error(path: Path, cause: str, next_step: str) -> TableError:
    return TableError(
        f"{path.name} cannot be read: {cause}.", found=str(path), expected="a complete table file", next_step=next_step
    )


def _read_parquet(path: Path, columns: Collection[str] | None) -> Iterator[Row]:
    """Yield the rows of a Parquet file."""
    from pyarrow import parquet

    with parquet.ParquetFile(path) as file:
        yield from _arrow_rows(
            path, file.iter_batches(batch_size=BATCH_ROWS, columns=_select_columns(file.schema_arrow, columns))
        )


def open_arrow(source: Any) -> Any:
    """Return a pyarrow reader for a binary file in either Arrow IPC format: file (Feather) or stream."""
    from pyarrow import ipc

    is_file = source.read(6) == b"ARROW1"
    source.seek(0)
    return ipc.open_file(source) if is_file else ipc.open_stream(source)


def _read_arrow(path: Path, columns: Collection[str] | None) -> Iterator[Row]:
    """Yield the rows of an Arrow IPC file or stream."""
    import pyarrow

    with pyarrow.memory_map(str(path)) as source:
        opened = open_arrow(source)
        is_file = hasattr(opened, "get_batch")
        batches = (opened.get_batch(i) for i in range(opened.num_record_batches)) if is_file else opened
        yield from _arrow_rows(path, (batch.select(_select_columns(batch.schema, columns)) for batch in batches))


def _arrow_rows(path: Path, batches: Iterable[Any]) -> Iterator[Row]:
    slices = (batch.slice(start, BATCH_ROWS) for batch in batches for start in range(0, len(batch), BATCH_ROWS))
    for number, values in enumerate((values for part in slices for values in _batch_values(part)), 1):
        yield Row(values, path, number, "row")


def _batch_values(batch: Any) -> list[dict[str, Any]]:
    rows = batch.to_pylist()
    for field in batch.schema:
        if _JSON_TYPE in str(field.type):
            for row in rows:
                row[field.name] = _mark_json(row[field.name], field.type)
    return rows


def _mark_json(value: Any, kind: Any) -> Any:
    """Turn the strings whose Arrow type is JSON into `JsonText`."""
    if isinstance(value, str) and str(kind) == _JSON_TYPE:
        return JsonText(value)
    if isinstance(value, list) and hasattr(kind, "value_type"):
        return [_mark_json(each, kind.value_type) for each in value]
    if isinstance(value, dict) and kind.num_fields:
        return {field.name: _mark_json(value[field.name], field.type) for field in kind}
    return value


def _select_columns(schema: Any, columns: Collection[str] | None) -> list[str]:
    """Return the columns to load. By default, binary columns such as images and timestamps are skipped."""
    if columns is not None:
        return [name for name in schema.names if name in columns]
    types = {field.name: str(field.type) for field in schema}
    return [name for name, kind in types.items() if "binary" not in kind and not kind.startswith("timestamp")]
