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
from trainingkit.data.files import DataFile, find_files, total_bytes, without_files
from trainingkit.data.images.folders import IMAGE_SUFFIXES
from trainingkit.data.images.idx import find_idx_folder
from trainingkit.data.rows import Row, is_table, open_arrow, read_rows, table_format
from trainingkit.data.splits import TRAIN_NAMES, find_splits
from trainingkit.data.text.token_folder import MANIFEST_NAME

HEAD_ROWS = 200
"""The number of rows from which the format and the columns are inferred."""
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
            rows = read_rows(file.path, warn=warn, max_chars=self.max_row_chars)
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


def find_dataset_files(path: str, validation_path: str | None = None) -> DatasetFiles:
    """Find the files of a dataset (a file, folder or glob), and classify it by its predominant file type.

    If no split is named like "train", the validation split is held out and the other tables are trained on.

    Raises:
        DataError: If a path is missing or empty, or holds several datasets.
    """
    root = Path(path).expanduser()
    if is_token_folder(path):
        return DatasetFiles(path, "tokens")
    if root.is_dir() and find_idx_folder(root) is not None:
        return DatasetFiles(path, "images")
    files = _data_files(path, "data.path")
    if 2 * sum(file.path.suffix.lower() in IMAGE_SUFFIXES for file in files) > len(files):
        return DatasetFiles(path, "images")
    tables = [file for file in files if is_table(file.path)]
    if 2 * total_bytes(tables) <= total_bytes(files):
        return DatasetFiles(path, "text")
    train, validation = _group_by_split(tables, infer_train=True)
    if validation_path is not None:
        validation = _validation_tables(validation_path)
        train = without_files(train, validation)
    used = {file.path.resolve() for file in (*train, *validation)}
    unread = [file.name for file in files if file.path.resolve() not in used]
    names = ", ".join(map(repr, unread[:5])) + ", ..." * (len(unread) > 5)
    warning = f"{len(unread)} files are not tables of the training or validation split and were skipped: {names}"
    return DatasetFiles(path, "tables", train, validation, (warning,) if unread else ())


def is_token_folder(path: str) -> bool:
    """Return whether `trainingkit data build` wrote this folder."""
    root = Path(path).expanduser()
    return (root / MANIFEST_NAME).is_file() and (root / "tokenizer").is_dir()


def without_metadata(files: Sequence[DataFile]) -> list[DataFile]:
    """Remove READMEs, licenses and the metadata of `datasets`, unless there is nothing else."""
    return [file for file in files if not _METADATA.fullmatch(file.path.name)] or list(files)


def _data_files(path: str, field: str) -> list[DataFile]:
    return without_metadata(find_files(path, field=field)[0])


def _validation_tables(path: str) -> list[DataFile]:
    tables = [file for file in _data_files(path, "data.validation_path") if is_table(file.path)]
    if not tables:
        raise DataError(
            "The validation data are not in the format of the training data.",
            field="data.validation_path",
            found=path,
            expected="JSONL, JSON, CSV, TSV, Parquet or Arrow files",
            next_step="Use a file with the same columns as data.path.",
        )
    train, validation = _group_by_split(tables)
    return validation or train


def _group_by_split(tables: list[DataFile], *, infer_train: bool = False) -> tuple[list[DataFile], list[DataFile]]:
    """Return the training and validation tables. By default, all are training data if none is named like "train".

    Args:
        infer_train: Hold out a split named by one word, such as "validation", even without a training split.
    """
    splits: dict[str, list[DataFile]] = {}
    subsets: dict[str, set[str]] = {}
    for file in tables:
        *folders, name = file.name.split("/")
        parts = [*folders, re.sub(r"-\d+-of-\d+.*|[-_]?\d+$", "", name.partition(".")[0])]
        depth = next((depth for depth, part in enumerate(parts) if any(find_splits([part]))), len(folders))
        splits.setdefault(parts[depth], []).append(file)
        subsets.setdefault(parts[depth], set()).add("/".join(parts[:depth]) or ".")
    train, validation = find_splits(splits)
    if infer_train and train is None:
        names = [name for name in splits if name.isalpha() and find_splits([name])[1]]
        held_out = {file for name in names for file in splits[name]}
        if (chosen := find_splits(names)[1]) and (rest := [file for file in tables if file not in held_out]):
            return rest, splits[chosen]
    if train is None or (validation is None and train.lower() not in TRAIN_NAMES):
        return tables, []
    if len(subsets[train]) > 1:
        raise DataError(
            "The dataset has several subsets, each with its own training split.",
            field="data.subset",
            found=", ".join(sorted(subsets[train])[:20]),
            next_step="Choose one with data.subset, or point data.path at its folder.",
        )
    return splits[train], splits[validation] if validation else []
