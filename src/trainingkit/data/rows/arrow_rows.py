"""Read rows from Parquet and Arrow files with pyarrow."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from trainingkit.data.rows.row import JsonText, Row

BATCH_ROWS = 1024
_JSON_TYPE = "extension<arrow.json>"


def read_parquet(path: Path, columns: Collection[str] | None) -> Iterator[Row]:
    """Yield the rows of a Parquet file."""
    from pyarrow import parquet

    with parquet.ParquetFile(path) as file:
        yield from _rows(path, file.iter_batches(batch_size=BATCH_ROWS, columns=_select(file.schema_arrow, columns)))


def read_arrow(path: Path, columns: Collection[str] | None) -> Iterator[Row]:
    """Yield the rows of an Arrow IPC file or stream."""
    import pyarrow

    with pyarrow.memory_map(str(path)) as source:
        is_file = source.read(6) == b"ARROW1"
        source.seek(0)
        opened: Any = pyarrow.ipc.open_file(source) if is_file else pyarrow.ipc.open_stream(source)
        batches = (opened.get_batch(i) for i in range(opened.num_record_batches)) if is_file else opened
        yield from _rows(path, (batch.select(_select(batch.schema, columns)) for batch in batches))


def _rows(path: Path, batches: Iterable[Any]) -> Iterator[Row]:
    slices = (batch.slice(start, BATCH_ROWS) for batch in batches for start in range(0, len(batch), BATCH_ROWS))
    for number, values in enumerate((values for part in slices for values in _values(part)), 1):
        yield Row(values, path, number, "row")


def _values(batch: Any) -> list[dict[str, Any]]:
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


def _select(schema: Any, columns: Collection[str] | None) -> list[str]:
    """Return the columns to load. By default, binary columns such as images and timestamps are skipped."""
    if columns is not None:
        return [name for name in schema.names if name in columns]
    types = {field.name: str(field.type) for field in schema}
    return [name for name, kind in types.items() if "binary" not in kind and not kind.startswith("timestamp")]
