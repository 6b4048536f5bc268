"""Select the reader for a table file by its extension."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from trainingkit.core.textfile import NEXT_STEP, SAMPLE, is_pointer
from trainingkit.data.rows.arrow_rows import read_arrow, read_parquet
from trainingkit.data.rows.csv_rows import read_csv
from trainingkit.data.rows.json_rows import read_json
from trainingkit.data.rows.row import Row, TableError, row_too_large, text_size
from trainingkit.data.streams import ERRORS, open_decompressed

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
    columns: Collection[str] | None = None,
    warn: Callable[[str], None] = lambda message: None,
    max_chars: int | None = None,
) -> Iterator[Row]:
    """Yield the rows of a table file in order. Text formats may be compressed.

    Args:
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
            if is_pointer(stream.read(SAMPLE)):
                raise _unreadable_error(path, "it is a git-lfs pointer, not the data", NEXT_STEP)
        if kind in ("JSON", "JSONL"):
            rows = read_json(path, json_lines=kind == "JSONL", max_chars=max_chars)
        elif kind in ("CSV", "TSV"):
            rows = read_csv(path, warn)
        else:
            rows = (read_parquet if kind == "Parquet" else read_arrow)(path, columns)
        for row in rows:
            if max_chars and text_size(row.values) > max_chars:
                raise row_too_large(path, row.line, max_chars, row.unit)
            yield row
    except ImportError as error:
        raise _unreadable_error(path, "this format needs pyarrow", "Run: pip install pyarrow") from error
    except (FileNotFoundError, PermissionError, IsADirectoryError) as error:
        raise _unreadable_error(path, str(error.strerror).lower(), "Check the path and its permissions.") from error
    except ERRORS as error:
        raise _unreadable_error(path, f"the file is damaged ({error})", "Download or export the file again.") from error


def _unreadable_error(path: Path, cause: str, next_step: str) -> TableError:
    return TableError(
        f"{path.name} cannot be read: {cause}.", found=str(path), expected="a complete table file", next_step=next_step
    )
