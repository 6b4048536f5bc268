"""Store text or rows from memory as a data file, so that a run can resume with them and share them with other hosts.

The file is named after its contents. The same rows therefore give the same recipe, and are stored once.
"""

from __future__ import annotations

import datetime
import decimal
import hashlib
import json
import math
import os
import shutil
import sys
import tempfile
import uuid
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import IO, Any

from trainingkit.config.local_settings import input_exists
from trainingkit.core.errors import DataError
from trainingkit.core.files import open_atomic, user_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.urls import as_url, is_url

MAX_DEPTH = 64
MAX_NAME_BYTES, MAX_PATH_BYTES = 255, 4096
EXPECTED = "a path, a list of paths, text, a list of dicts, a pandas DataFrame or a datasets.Dataset"


def data_paths(data: Any, folder: Path, *, field: str) -> list[str]:
    """Convert `data` to a list of paths or Hub names. In-memory text and rows are first written to `folder`.

    Raises:
        DataError: If `data` has an unsupported type, is empty, or holds a value that cannot be stored.
    """
    if data is None:
        return []
    if isinstance(data, str) and _is_text(data):
        return [str(_store(data, folder.absolute(), field, is_dataset=False))]
    if isinstance(data, str | os.PathLike):
        return [path_argument(data)]
    if isinstance(data, list | tuple) and data and _is_path(data[0]):
        return [path_argument(each) for each in data]
    is_dataset = _is_instance(data, "datasets", "Dataset")
    if not is_dataset and (isinstance(data, Mapping | bytes) or not isinstance(data, Collection)):
        advice = "Convert it to a list of rows, for example with list(...)."
        if isinstance(data, Mapping):
            advice = f'Pass one split, as in {field}=splits["train"], or convert columns with pandas.DataFrame(...).'
        problem = f"`{field}` has an unsupported type."
        raise DataError(problem, field=field, found=type(data).__name__, expected=EXPECTED, next_step=advice)
    if len(data) == 0:
        raise DataError(f"`{field}` has no rows.", field=field, expected=EXPECTED, next_step="Pass at least one row.")
    return [str(_store(data, folder.absolute(), field, is_dataset=is_dataset))]


def path_argument(path: str | os.PathLike[str]) -> str:
    """Return a path or Hub name as text. A path object becomes absolute, so that it is never taken for a Hub name."""
    if is_url(path):
        return as_url(path)
    return str(user_path(Path(path)).absolute()) if isinstance(path, os.PathLike) else str(path)


def _is_text(data: str) -> bool:
    """Return whether a string is the text itself, because it has several lines or is too long for a path."""
    encoded = data.strip().encode("utf-8", "replace")
    is_long = len(encoded) >= MAX_PATH_BYTES or max(map(len, encoded.split(b"/"))) > MAX_NAME_BYTES
    return is_long or ((b"\n" in encoded or b"\0" in encoded) and not os.path.exists(data))  # noqa: PTH110 - never raises


def _is_path(item: Any) -> bool:
    if isinstance(item, str):
        return bool(item) and item.isprintable() and input_exists(user_path(item).absolute())
    return isinstance(item, os.PathLike)


def _is_instance(value: Any, module: str, name: str) -> bool:
    """Check for a class of an optional library without importing it."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _store(data: Any, folder: Path, field: str, *, is_dataset: bool) -> Path:
    with RunFolder(folder).written():
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder) as content:  # The file is named after its content.
            if isinstance(data, str):
                content.write(data.encode("utf-8", "replace"))
            elif is_dataset:
                _write_parquet(data, content)
            else:
                is_frame = _is_instance(data, "pandas", "DataFrame")
                _write_json_lines(_frame_rows(data, field) if is_frame else data, content, field)
            content.seek(0)
            digest = hashlib.file_digest(content, "sha256").hexdigest()
            suffix = "txt" if isinstance(data, str) else "parquet" if is_dataset else "jsonl"
            path = folder / f"rows-{digest[:16]}.{suffix}"
            if not path.exists():  # A new modification time would invalidate the cached tokens.
                content.seek(0)
                with open_atomic(path) as file:
                    shutil.copyfileobj(content, file)
    return path


def _write_parquet(dataset: Any, file: IO[bytes]) -> None:
    """Write a `datasets.Dataset` with its class names, and with the contents of the image files that it refers to."""
    from datasets.table import embed_table_storage
    from pyarrow import parquet

    if dataset.format["type"] == "custom":
        raise DataError(
            "The dataset has a transform that runs on access, which cannot be stored.",
            next_step="Apply it with dataset.map(...) instead of with_transform or set_transform.",
        )
    with parquet.ParquetWriter(file, dataset.features.arrow_schema) as writer:
        for table in dataset.with_format("arrow").iter(batch_size=1000):
            writer.write_table(embed_table_storage(table))


def _frame_rows(frame: Any, field: str) -> Iterable[dict[Any, Any]]:
    if any(name is not None and name not in frame.columns for name in frame.index.names):  # a named index is data
        frame = frame.reset_index(allow_duplicates=True)
    if not frame.columns.is_unique:
        repeated = list(frame.columns[frame.columns.duplicated()])
        raise DataError("Several columns have the same name.", field=field, found=repeated, next_step="Rename them.")
    columns = list(frame.columns)
    return (dict(zip(columns, values, strict=True)) for values in frame.itertuples(index=False, name=None))


def _write_json_lines(rows: Iterable[Any], file: IO[bytes], field: str) -> None:
    for index, row in enumerate(rows):
        plain = _to_json(row, f"{field}[{index}]", MAX_DEPTH)
        if isinstance(plain, list) and plain and isinstance(plain[0], dict):
            plain = {"messages": plain}
        if not isinstance(plain, dict):
            raise DataError(
                "This item is neither a row nor an existing path.",
                field=f"{field}[{index}]",
                found=repr(row),
                expected=EXPECTED,
                next_step='Check the path, or write each row as a dict, such as {"text": ...}.',
            )
        file.write((json.dumps(plain, ensure_ascii=False) + "\n").encode("utf-8", "backslashreplace"))


def _to_json(value: Any, field: str, depth: int) -> Any:
    """Convert a value to JSON's types. The missing values of pandas and NumPy become None."""
    if depth == 0:
        problem = f"A row is nested more than {MAX_DEPTH} levels deep."
        raise DataError(problem, field=field, next_step="Flatten it, and check that it does not contain itself.")
    if hasattr(value, "tolist"):
        value = value.tolist()
    if type(value).__name__ in ("NAType", "NaTType") or (isinstance(value, float) and math.isnan(value)):
        return None
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, Mapping):
        return {str(key): _to_json(item, field, depth - 1) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(item, field, depth - 1) for item in value]
    if isinstance(value, datetime.date | datetime.time | datetime.timedelta | decimal.Decimal | uuid.UUID | Path):
        return str(value)
    raise DataError(
        "A row holds a value that cannot be stored.",
        field=field,
        found=type(value).__name__,
        expected="text, numbers, dates, lists and dicts",
        next_step="Convert or remove that value. For images, pass a datasets.Dataset with an Image column.",
    )
