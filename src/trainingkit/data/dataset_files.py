"""Find out what a path holds (tables, text, images or tokens) and which of its files belong to which split."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, Literal

from trainingkit.core.choices import nearest
from trainingkit.core.errors import DataError
from trainingkit.core.units import format_names
from trainingkit.data.files import DataFile, find_files, total_bytes, unused_files_error, without_files
from trainingkit.data.images.idx import find_idx_folder
from trainingkit.data.images.pixels import IMAGE_SUFFIXES
from trainingkit.data.images.webdataset import holds_image_shards
from trainingkit.data.rows import Row, is_table, open_arrow, read_rows, table_format
from trainingkit.data.splits import (
    TRAIN_NAMES,
    find_splits,
    is_held_out_split,
    is_split_name,
    is_test_split,
    unused_test_notes,
)
from trainingkit.data.text.token_folder import MANIFEST_NAME

HEAD_ROWS = 200
"""The number of rows from which the format and the columns are inferred."""
_DATA_SUFFIXES = {
    *(".bin", ".npy", ".npz", ".pt", ".pkl", ".h5", ".hdf5", ".tfrecord", ".avro", ".orc", ".db", ".sqlite"),
    *(".zip", ".tar", ".tgz", ".7z", ".rar", ".gz", ".bz2", ".xz", ".zst"),
}
_METADATA = re.compile(r"(dataset_infos?|dataset_dict|state)\.json|cache-\w+\.arrow|(readme|licen[sc]e)(\.\w+)?", re.I)


@dataclass(frozen=True)
class DatasetFiles:
    """The contents of `data.path`.

    Args:
        path: The local path.
        layout: What it holds.
        train, validation: The tables of each split. `validation` is empty if it must be drawn from `train`.
        warnings: Messages about files that are not read.
        joined: The first table of each further path, whose layout may differ from that of the first path.
        max_rows: The number of training rows to read, or None for all.
        max_row_chars: The size above which a row is refused.
        select: Adds the columns that the settings define by a path or a format string.
        encoding: The encoding of the text files that have no byte-order mark.
    """

    path: str
    layout: Literal["tables", "text", "images", "tokens"]
    train: Sequence[DataFile] = ()
    validation: Sequence[DataFile] = ()
    warnings: tuple[str, ...] = ()
    joined: Sequence[DataFile] = ()
    max_rows: int | None = None
    max_row_chars: int | None = None
    select: Callable[[Row], Row] | None = None
    encoding: str = "utf-8"

    @cached_property
    def head(self) -> list[Row]:
        """The first few training rows of each data path, or an empty list if the dataset does not consist of tables."""
        groups = [self.train, *([file] for file in self.joined)] if self.layout == "tables" else []
        count = min(HEAD_ROWS, self.max_rows or HEAD_ROWS)
        return [row for tables in groups for row in islice(self.rows(tables), count)]

    def rows(self, tables: Sequence[DataFile], warn: Callable[[str], None] = lambda _: None) -> Iterator[Row]:
        """Yield the rows of several tables in order."""
        for file in tables:
            rows = read_rows(file.path, encoding=self.encoding, warn=warn, max_chars=self.max_row_chars)
            yield from map(self.select, rows) if self.select else rows

    def join(self, other: DatasetFiles) -> DatasetFiles:
        """Combine two datasets' files. Raises DataError unless both hold tables, or both hold text files."""
        if self.layout != other.layout or self.layout not in ("tables", "text"):
            raise DataError(
                "These paths cannot be combined into one dataset.",
                field="data.extra_paths",
                found=f"{self.layout} in {self.path} and {other.layout} in {other.path}",
                expected="tables in all paths, or text files in all paths",
                next_step="Convert them to one kind, or train on one path.",
            )
        return replace(
            self,
            train=[*self.train, *other.train],
            validation=list(dict.fromkeys([*self.validation, *other.validation])),
            warnings=(*self.warnings, *other.warnings),
            joined=[*self.joined, *other.train[:1]],
        )

    @cached_property
    def columns(self) -> list[str]:
        """The column names that occur in the first training rows."""
        return list(dict.fromkeys(name for row in self.head for name in row.values))

    def find_column(self, *names: str) -> str | None:
        """Return the first of `names` that is a column, ignoring case."""
        columns = {column.strip().lower(): column for column in self.columns}
        return next((columns[name] for name in names if name in columns), None)

    def require_column(self, name: str, field: str) -> str:
        """Return `name` if it is a column or a path such as `translation.en`; otherwise raise a DataError."""
        if name in self.columns or any(cell(row, name) is not None for row in self.head):
            return name
        close = nearest(name, self.columns)
        raise DataError(
            f"There is no column {name!r}.",
            field=field,
            found=self.describe(),
            next_step=f"Did you mean {close!r}?" if close else "Name a column of the dataset.",
        )

    def describe(self) -> str:
        """Describe the contents for an error message."""
        columns = ", ".join(repr(name[:40]) for name in self.columns[:20]) or "none"
        return f"{self.path} ({f'columns: {columns}' if self.layout == 'tables' else self.layout})"

    @cached_property
    def features(self) -> dict[str, Any]:
        """The column types that `datasets` stored in a Parquet or Arrow file, including class names."""
        if not self.head or (kind := table_format(path := self.train[0].path)) not in ("Parquet", "Arrow"):
            return {}
        from pyarrow import parquet

        with contextlib.suppress(KeyError, ValueError, TypeError), open(path, "rb") as file:
            schema = parquet.read_schema(file) if kind == "Parquet" else open_arrow(file).schema
            stored = json.loads(schema.metadata[b"huggingface"])["info"]["features"]
            return {name: each if isinstance(each, dict) else {"feature": each} for name, each in stored.items()}
        return {}

    @property
    def image_column(self) -> str | None:
        """The first column that holds images."""
        return next((name for name, feature in self.features.items() if feature.get("_type") == "Image"), None)


def cell(row: Row, column: str) -> Any:
    """Return a cell, or None if the row lacks it. `a.b` selects the key `b` of the column `a`."""
    if column in row.values:
        return row.values[column]
    outer, _, key = column.partition(".")
    nested = row.values.get(outer)
    return nested.get(key) if isinstance(nested, dict) else None


def find_dataset_files(
    path: str, validation_path: str | None = None, *, encoding: str = "utf-8", skip_unusable: bool = False
) -> DatasetFiles:
    """Find the files of a dataset (a file, folder or glob), and classify it by its predominant file type.

    If no split is named like "train", the validation split is held out and the other tables are trained on.

    Args:
        encoding, skip_unusable: The data settings of these names.

    Raises:
        DataError: If a path is missing or empty, holds several datasets, or has data files that would not be read.
    """
    root = Path(path).expanduser()
    if is_token_folder(path):
        return DatasetFiles(path, "tokens")
    if root.is_dir() and find_idx_folder(root) is not None:
        return DatasetFiles(path, "images")
    files = _data_files(path, "data.path", skip_unusable)
    if image_share(files) > 0.5 or holds_image_shards(files):
        return DatasetFiles(path, "images")
    tables = [file for file in files if is_table(file.path)]
    if 2 * total_bytes(tables) <= total_bytes(files):
        return DatasetFiles(path, "text")
    splits = _group_by_split(tables, infer_train=True)
    train, validation = splits.train, splits.validation
    if validation_path is not None:
        validation = _validation_tables(validation_path, skip_unusable)
        train = without_files(train, validation)
    used = {file.path.resolve() for file in (*train, *validation)}
    unread = [file for file in files if file.path.resolve() not in used]
    lost = [file.name for file in unread if file in splits.others or _is_other_data_format(file)]
    if lost and not skip_unusable:
        advice = "Instead of the folder, give each table its own --data. Convert other formats to JSONL or Parquet."
        raise unused_files_error("Some data files are not tables of the training split.", lost, "data.path", advice)
    warnings = unused_test_notes(file.name for file in unread if file in splits.test)
    if skipped := [repr(file.name) for file in unread if file not in splits.test]:
        kind = "are not tables of the training or validation split"
        warnings += (f"{len(skipped)} files {kind} and were skipped: {format_names(skipped, 5)}",)
    return DatasetFiles(path, "tables", train, validation, warnings, encoding=encoding)


def image_share(files: Sequence[DataFile]) -> float:
    """Return the share of images among the files, not counting the annotations that are named after an image."""
    stems = [file.path.stem for file in files if file.path.suffix.lower() in IMAGE_SUFFIXES]
    named = set(stems)
    annotations = sum(file.path.suffix.lower() == ".xml" and file.path.stem in named for file in files)
    return len(stems) / (len(files) - annotations)


def _is_other_data_format(file: DataFile) -> bool:
    """Tell more data beside a dataset's tables from the documents, pictures and scripts that accompany them."""
    return not is_table(file.path) and file.path.suffix.lower() in _DATA_SUFFIXES


def is_token_folder(path: str) -> bool:
    """Return whether `trainingkit data build` wrote this folder."""
    root = Path(path).expanduser()
    return (root / MANIFEST_NAME).is_file() and (root / "tokenizer").is_dir()


def is_metadata(file: DataFile) -> bool:
    """Return whether a file describes a dataset: a README, a license or the metadata of `datasets`."""
    return bool(_METADATA.fullmatch(file.path.name))


def without_metadata(files: Sequence[DataFile]) -> list[DataFile]:
    """Remove the files that describe a dataset, unless there is nothing else."""
    return [file for file in files if not is_metadata(file)] or list(files)


def _data_files(path: str, field: str, skip_unusable: bool) -> list[DataFile]:
    return without_metadata(find_files(path, field=field, refuse_broken_links=not skip_unusable)[0])


def _validation_tables(path: str, skip_unusable: bool) -> list[DataFile]:
    tables = [file for file in _data_files(path, "data.validation_path", skip_unusable) if is_table(file.path)]
    if not tables:
        raise DataError(
            "The validation data are not in the format of the training data.",
            field="data.validation_path",
            found=path,
            expected="JSONL, JSON, CSV, TSV, Parquet or Arrow files",
            next_step="Use a file with the same columns as data.path.",
        )
    splits = _group_by_split(tables)
    return splits.validation or splits.test or splits.train


@dataclass(frozen=True)
class _SplitTables:
    """The tables of a dataset by split. `others` are named neither for the training split nor as held-out data."""

    train: list[DataFile]
    validation: list[DataFile]
    test: list[DataFile]
    others: Sequence[DataFile] = ()


def _group_by_split(tables: list[DataFile], *, infer_train: bool = False) -> _SplitTables:
    """Assign tables to splits by their names. By default, all are training data if none is named like "train".

    Args:
        infer_train: Hold out a split named by one word, such as "validation", even without a training split.
    """
    splits: dict[str, list[DataFile]] = {}
    subsets: dict[str, set[str]] = {}
    for file in tables:
        *folders, name = file.name.split("/")
        parts = [*folders, re.sub(r"-\d+-of-\d+.*|[-_]?\d+$", "", name.partition(".")[0])]
        depth = next((depth for depth, part in enumerate(parts) if is_split_name(part)), len(folders))
        splits.setdefault(parts[depth], []).append(file)
        subsets.setdefault(parts[depth], set()).add("/".join(parts[:depth]) or ".")
    train, validation = find_splits(splits)
    if train is None:
        names = [name for name in splits if infer_train and name.isalpha() and is_held_out_split(name)]
        held_out = {file for name in names for file in splits[name]}
        if not (rest := [file for file in tables if file not in held_out]):
            return _SplitTables(tables, [], [])
        test = [file for name in filter(is_test_split, names) for file in splits[name]]
        return _SplitTables(rest, splits.get(find_splits(names)[1] or "", []), test)
    test = [file for name in filter(is_test_split, splits) for file in splits[name]]
    if validation is None and train.lower() not in TRAIN_NAMES:
        return _SplitTables([file for file in tables if file not in test], [], test)
    if len(subsets[train]) > 1:
        raise DataError(
            "The dataset has several subsets, each with its own training split.",
            field="data.subset",
            found=", ".join(sorted(subsets[train])[:20]),
            next_step="Choose one with data.subset, or point data.path at its folder.",
        )
    others = [file for name in splits if name != train and not is_held_out_split(name) for file in splits[name]]
    return _SplitTables(splits[train], splits[validation] if validation else [], test, others)
