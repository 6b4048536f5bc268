"""Open the splits and columns of a Hugging Face dataset on disk."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from trainingkit.core.choices import nearest
from trainingkit.core.errors import DataError
from trainingkit.core.files import cache_folder
from trainingkit.data import split
from trainingkit.data.files import DataFile, missing_path_error
from trainingkit.data.split_names import find_splits

BUILDERS = {".parquet": "parquet", ".jsonl": "json", ".json": "json", ".csv": "csv", ".arrow": "arrow"}
"""The `datasets` builder for each file extension."""
SAVED = "a folder that datasets' save_to_disk wrote"


@dataclass(frozen=True, eq=False)
class Part:
    """A subset of a `datasets.Dataset`, given by int64 row indices."""

    table: Any
    rows: np.ndarray


def open_saved(path: str, share: float, validation_path: str | None = None) -> tuple[Part, Part, tuple[str, ...]]:
    """Return (train, validation, notes). Without validation data, a fixed random fraction is held out.

    Raises:
        DataError: If `datasets` is not installed, or the path is missing, is not a dataset or has no training split.
    """
    if validation_path is not None:
        if not Path(validation_path).expanduser().exists():
            raise missing_path_error(validation_path, "data.validation_path", SAVED)
        train, validation = open_saved(path, share)[0].table, open_saved(validation_path, share)[1].table
        return Part(train, np.arange(len(train))), Part(validation, np.arange(len(validation))), ()
    loaded = _load(path)
    if not isinstance(loaded, dict):
        train, validation = split.rows(len(loaded), share)
        return Part(loaded, train), Part(loaded, validation), ("Validation is a fixed random share of the rows.",)
    train_name, validation_name = find_splits(loaded)
    if train_name is None:
        raise _open_error(f"splits {', '.join(loaded)} in {path}", "a split called 'train'")
    train = loaded[train_name]
    unread = sorted(set(loaded) - {train_name, validation_name})
    notes = (f"Splits that were not read: {', '.join(unread)}.",) if unread else ()
    if validation_name:
        validation = loaded[validation_name]
        return Part(train, np.arange(len(train))), Part(validation, np.arange(len(validation))), notes
    train_rows, validation_rows = split.rows(len(train), share)
    return (
        Part(train, train_rows),
        Part(train, validation_rows),
        (*notes, "Validation is a fixed random share of the rows of train."),
    )


def arrow_files(path: str) -> list[DataFile]:
    """Return the dataset's table files sorted by name, excluding cache files."""
    root = Path(path).expanduser()
    found = sorted(root.rglob("data-*.arrow")) or _table_files(root)
    root = root if root.is_dir() else root.parent
    return [DataFile(each.relative_to(root).as_posix(), each, each.stat().st_size) for each in found]


def column(part: Part, name: str, field: str, fits: Callable[[Any], bool], expected: str) -> Any:
    """Return the Arrow column `name`, after checking its type with `fits`.

    Raises:
        DataError: If the column is missing or has the wrong type.
    """
    require_column(part, name, field)
    values = part.table.data.column(name)
    if not fits(values.type):
        raise DataError(
            f"The column {name!r} has the wrong type.",
            field=field,
            found=str(values.type),
            expected=expected,
            next_step="Name another column.",
        )
    return values


def require_column(part: Part, name: str, field: str) -> None:
    """Raise a DataError if the table has no column `name`."""
    names = part.table.column_names
    if name not in names:
        close = nearest(name, names)
        raise DataError(
            f"There is no column {name!r}.",
            field=field,
            found=repr(name),
            expected="one of " + ", ".join(names),
            next_step=f"Did you mean {close!r}?" if close else "Name a column of the dataset.",
        )


def _load(path: str) -> Any:
    folder = Path(path).expanduser()
    if not folder.exists():
        raise missing_path_error(path, "data.path", SAVED)
    try:
        from datasets import load_dataset, load_from_disk
    except ImportError as error:
        raise DataError(
            "This kind of data needs the package datasets, which is not installed.",
            field="data.kind",
            found=str(error),
            expected="the package datasets",
            next_step="Run: pip install 'trainingkit[datasets]'",
        ) from error
    saved = any((folder / name).is_file() for name in ("dataset_dict.json", "state.json"))
    shards = [] if saved else _table_files(folder)
    try:
        if not shards:
            return load_from_disk(str(folder))
        splits: dict[str, list[str]] = {}
        for shard in shards:
            splits.setdefault(_split_of(shard, folder), []).append(str(shard))
        loaded = load_dataset(BUILDERS[shards[0].suffix], data_files=splits, cache_dir=str(cache_folder("datasets")))
        return loaded if len(splits) > 1 else next(iter(loaded.values()))  # pyright: ignore
    except Exception as error:
        raise _open_error(f"{path}: {type(error).__name__}: {error}", SAVED) from error


def _table_files(root: Path) -> list[Path]:
    """Return the file itself, or all files in a folder that have its dominant table format by size."""
    every = [root] if root.is_file() else sorted(each for each in root.rglob("*") if each.is_file())
    by_kind = {kind: [each for each in every if each.suffix == kind] for kind in BUILDERS}
    return max(by_kind.values(), key=lambda files: sum(file.stat().st_size for file in files))


def _split_of(shard: Path, root: Path) -> str:
    """Return a shard's split name: `train` for train-00000-of-00001.parquet or train/0.parquet."""
    stem = re.sub(r"\W", "_", re.sub(r"-\d+-of-\d+.*", "", shard.stem))
    parent_name = re.sub(r"\W", "_", shard.parent.name)
    return parent_name if shard.parent != root and any(find_splits([parent_name])) else stem


def _open_error(found: str, expected: str) -> DataError:
    return DataError(
        "This dataset cannot be opened.",
        field="data.path",
        found=found,
        expected=expected,
        next_step="Save it again with dataset.save_to_disk(path).",
    )
