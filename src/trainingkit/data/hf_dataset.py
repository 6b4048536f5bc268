"""Open the splits of a Hugging Face dataset on disk, and read its columns as tokens or images.

The rows of a column of strings or token ids are concatenated into one token stream. The images of a column are all
validated up front, and decoded on access.
"""

from __future__ import annotations

import hashlib
import io
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import numpy as np

from trainingkit.core.choices import nearest
from trainingkit.core.datainfo import DataLoss
from trainingkit.core.errors import DataError
from trainingkit.core.files import cache_folder
from trainingkit.core.textfile import codec_for
from trainingkit.data.dataset_files import is_metadata
from trainingkit.data.files import DataFile, find_files, missing_path_error, unused_files_error
from trainingkit.data.images import pixels
from trainingkit.data.images.source import EncodedImages
from trainingkit.data.losses import MAX_LOST_SHARE
from trainingkit.data.read_files import note_read
from trainingkit.data.rows import is_table
from trainingkit.data.rows.row import ENCODING_ADVICE
from trainingkit.data.splits import (
    find_splits,
    is_held_out_split,
    is_split_name,
    is_test_split,
    split_rows,
    unused_test_notes,
)
from trainingkit.data.text.streams import JoinedRows, TokenStream

_SAVED_FILES = ("dataset_dict.json", "state.json", "dataset_info.json", "data-*.arrow")
"""What `load_from_disk` reads."""
BUILDERS = {
    ".parquet": "parquet",
    ".jsonl": "json",
    ".json": "json",
    ".csv": "csv",
    ".arrow": "arrow",
    ".feather": "arrow",
}
"""The `datasets` builder for each file extension."""
EXPECTED_FOLDER = "a folder that datasets' save_to_disk wrote"


@dataclass(frozen=True, eq=False)
class DatasetSplit:
    """A subset of a `datasets.Dataset`, given by int64 row indices."""

    table: Any
    rows: np.ndarray


def open_splits(
    path: str,
    share: float,
    validation_path: str | None = None,
    *,
    excluded: Sequence[DataFile] = (),
    encoding: str = "utf-8",
    skip_unusable: bool = False,
) -> tuple[DatasetSplit, DatasetSplit, tuple[str, ...]]:
    """Return (train, validation, notes). Without validation data, a fixed random fraction is held out.

    Args:
        excluded: Table files below `path` to skip, unless their split has no others.
        encoding, skip_unusable: The data settings of these names.

    Raises:
        DataError: If `datasets` is not installed, or the path is missing, is not a dataset, has no training split, or
            has other data that would not be read.
    """
    if validation_path is not None and not Path(validation_path).expanduser().exists():
        raise missing_path_error(validation_path, "data.validation_path", EXPECTED_FOLDER)
    if not skip_unusable:
        _require_one_format(path, excluded)
    splits = _load_splits(path, {file.path.resolve() for file in excluded}, encoding)
    train_name, validation_name = find_splits(splits)
    if train_name is None:
        raise _cannot_open_error(f"splits {', '.join(splits)} in {path}", "a split called 'train'")
    unread = sorted(set(splits) - {train_name, validation_name})
    if not skip_unusable and (lost := [name for name in unread if not is_held_out_split(name)]):
        advice = "To train on them, add their rows to the training split."
        raise unused_files_error("Training would not read some splits of the dataset.", lost, "data.path", advice)
    train = splits[train_name]
    if validation_path is not None:
        return _all_rows(train), _all_rows(_open_validation(validation_path, encoding)), ()
    notes = unused_test_notes(filter(is_test_split, unread))
    if others := [name for name in unread if not is_test_split(name)]:
        notes += (f"Splits that were not read: {', '.join(others)}.",)
    if validation_name:
        return _all_rows(train), _all_rows(splits[validation_name]), notes
    return *_hold_out_validation(train, share), (*notes, "Validation is a fixed random share of the rows.")


def _require_one_format(path: str, excluded: Sequence[DataFile]) -> None:
    """Raise DataError if a folder has a notable share of its tables in another format than the one that is read."""
    root = Path(path).expanduser()
    if not root.is_dir() or _is_saved_dataset(root) or not (read := _table_files(root)):
        return
    known = {each.resolve() for each in (*read, *(file.path for file in excluded))}
    tables = [file for file in find_files(path)[0] if is_table(file.path) and not is_metadata(file)]
    others = [file for file in tables if file.path.resolve() not in known]
    if sum(file.n_bytes for file in others) > MAX_LOST_SHARE * sum(file.n_bytes for file in tables):
        problem = f"Only the {read[0].suffix} files of this folder would be read."
        names = [file.name for file in others]
        raise unused_files_error(problem, names, "data.path", 'Use data.kind = "auto", which reads all formats.')


def _is_saved_dataset(folder: Path) -> bool:
    return any((folder / name).is_file() for name in ("dataset_dict.json", "state.json"))


def _open_validation(path: str, encoding: str) -> Any:
    """Return the table that the user has named for validation: a dataset's held-out split, or else its only one."""
    splits = _load_splits(path, set(), encoding)
    train_name, validation_name = find_splits(splits)
    name = validation_name or next(filter(is_test_split, splits), train_name)
    if name is None:
        raise _cannot_open_error(f"splits {', '.join(splits)} in {path}", "a split called 'validation'")
    return splits[name]


def _load_splits(path: str, excluded: set[Path], encoding: str) -> dict[str, Any]:
    loaded = _load_dataset(path, excluded, encoding)
    return loaded if isinstance(loaded, dict) else {"train": loaded}


def _all_rows(table: Any) -> DatasetSplit:
    return DatasetSplit(table, np.arange(len(table)))


def _hold_out_validation(table: Any, share: float) -> tuple[DatasetSplit, DatasetSplit]:
    train_rows, validation_rows = split_rows(len(table), share)
    return DatasetSplit(table, train_rows), DatasetSplit(table, validation_rows)


def arrow_files(path: str) -> list[DataFile]:
    """Return the dataset's table files sorted by name, excluding cache files."""
    root = Path(path).expanduser()
    paths = sorted(root.rglob("data-*.arrow")) or _table_files(root)
    root = root if root.is_dir() else root.parent
    return [DataFile(each.relative_to(root).as_posix(), each, each.stat().st_size) for each in paths]


def typed_column(split: DatasetSplit, name: str, field: str, type_ok: Callable[[Any], bool], expected: str) -> Any:
    """Return the Arrow column `name`, after checking its type with `type_ok`.

    Raises:
        DataError: If the column is missing or has the wrong type.
    """
    require_column(split, name, field)
    values = split.table.data.column(name)
    if not type_ok(values.type):
        raise DataError(
            f"The column {name!r} has the wrong type.",
            field=field,
            found=str(values.type),
            expected=expected,
            next_step="Name another column.",
        )
    return values


def require_column(split: DatasetSplit, name: str, field: str) -> None:
    """Raise a DataError if the table has no column `name`."""
    names = split.table.column_names
    if name not in names:
        close = nearest(name, names)
        raise DataError(
            f"There is no column {name!r}.",
            field=field,
            found=repr(name),
            expected="one of " + ", ".join(names),
            next_step=f"Did you mean {close!r}?" if close else "Name a column of the dataset.",
        )


def _load_dataset(path: str, excluded: set[Path], encoding: str) -> Any:
    folder = Path(path).expanduser()
    if not folder.exists():
        raise missing_path_error(path, "data.path", EXPECTED_FOLDER)
    try:
        from datasets import load_dataset, load_from_disk
    except ImportError as error:
        raise DataError(
            "This kind of data needs the package datasets, which is not installed.",
            field="data.kind",
            found=str(error),
            expected="the package datasets",
            next_step="Run: pip install datasets",
        ) from error
    shards = [] if _is_saved_dataset(folder) else _table_files(folder)
    note_read(shards or (path for pattern in _SAVED_FILES for path in folder.rglob(pattern)))
    try:
        if not shards:
            return load_from_disk(str(folder))
        splits: dict[str, list[str]] = {}
        for shard in shards:
            splits.setdefault(_split_of(shard, folder), []).append(str(shard))
        for name, files in splits.items():
            splits[name] = [file for file in files if Path(file).resolve() not in excluded] or files
        builder = BUILDERS[shards[0].suffix]
        options: dict[str, Any] = {}
        if builder in ("csv", "json"):
            with open(shards[0], "rb") as file:
                options["encoding"] = codec_for(file.read(4), encoding)
        loaded = load_dataset(builder, data_files=splits, cache_dir=str(cache_folder("datasets")), **options)
        return loaded if len(splits) > 1 else next(iter(loaded.values()))  # pyright: ignore
    except Exception as error:
        if isinstance(error.__cause__ or error, UnicodeError) or "invalid UTF8" in str(error.__cause__):
            problem = f"A file in {path} is not valid {encoding.upper()}: {error.__cause__ or error}."
            raise DataError(problem, field="data.encoding", found=encoding, next_step=ENCODING_ADVICE) from error
        raise _cannot_open_error(f"{path}: {type(error).__name__}: {error}", EXPECTED_FOLDER) from error


def _table_files(root: Path) -> list[Path]:
    """Return `root` if it is a file, or else the files below it in the table format with the most bytes."""
    paths = [root] if root.is_file() else sorted(each for each in root.rglob("*") if each.is_file())
    by_kind = {kind: [each for each in paths if each.suffix == kind] for kind in BUILDERS}
    feather = by_kind.pop(".feather")  # Beside another format, these are usually a copy.
    return max(by_kind.values(), key=lambda files: sum(file.stat().st_size for file in files)) or feather


def _split_of(shard: Path, root: Path) -> str:
    """Return a shard's split name: `train` for train-00000-of-00001.parquet or train/0.parquet."""
    stem = re.sub(r"\W", "_", re.sub(r"-\d+-of-\d+.*", "", shard.stem))
    parent_name = re.sub(r"\W", "_", shard.parent.name)
    return parent_name if shard.parent != root and is_split_name(parent_name) else stem


def _cannot_open_error(found: str, expected: str) -> DataError:
    return DataError(
        "This dataset cannot be opened.",
        field="data.path",
        found=found,
        expected=expected,
        next_step="Save it again with dataset.save_to_disk(path).",
    )


def column_stream(column: Any, rows: np.ndarray, separator: int | None) -> TokenStream:
    """Return a token stream over selected rows, which are read on demand from the memory-mapped table.

    Args:
        column: A pyarrow ChunkedArray of integer lists, or of strings whose UTF-8 bytes are the tokens.
        rows: The int64 indices of the rows in this split.
        separator: A token to append to each row, or None.
    """

    def read_row(number: int) -> np.ndarray:
        tokens = _row_tokens(column[int(rows[number])])
        return tokens if separator is None else np.append(tokens, separator)

    return JoinedRows(row_lengths(column)[rows] + (separator is not None), read_row)


def row_lengths(column: Any) -> np.ndarray:
    """Return the number of bytes or ids in each row as int64, with 0 for null."""
    import pyarrow.compute as pc

    is_list = hasattr(column.type, "value_type")
    lengths = pc.list_value_length(column) if is_list else pc.binary_length(column)  # pyright: ignore
    return pc.fill_null(lengths, 0).to_numpy().astype(np.int64)


def _row_tokens(scalar: Any) -> np.ndarray:
    """Return a string's bytes or a list's ids as int64. A null gives an empty array."""
    if not scalar.is_valid:
        return np.zeros(0, np.int64)
    if hasattr(scalar, "as_buffer"):
        return np.frombuffer(scalar.as_buffer(), dtype=np.uint8).astype(np.int64)
    return scalar.values.to_numpy(zero_copy_only=False).astype(np.int64)


@dataclass(frozen=True, eq=False)
class TableImage:
    """The image in one row of a table from `_undecoded_column`."""

    table: Any
    row: int

    def __str__(self) -> str:
        return f"row {self.row}"

    def open(self) -> IO[bytes]:
        """Open the image as a binary file, which is empty if the row has no image."""
        (cell,) = self.table[self.row].values()
        cell = cell or {}
        if cell.get("bytes") is None and cell.get("path"):
            return open(cell["path"], "rb")
        return io.BytesIO(cell.get("bytes") or b"")


def usable_images(
    splits: Sequence[DatasetSplit],
    name: str,
    labels: Sequence[Any],
    key: str,
    total_bytes: int,
    *,
    image_size: int | None,
    normalization: tuple[Sequence[float], Sequence[float]],
) -> tuple[list[EncodedImages], pixels.CommonShape, DataLoss]:
    """Drop unusable images, and return both splits' sources, their common shape, and the count of those dropped.

    Args:
        name: The name of the image column.
        labels: The Arrow column of class labels for each split.
        key: A cache key that changes whenever the data does.
        total_bytes: The approximate size of the data.
        image_size: The height and width to resize to. None selects the most common size.
        normalization: The mean and the standard deviation.

    Raises:
        DataError: If the column does not hold images, or a class has no usable image.
    """
    images: list[TableImage] = []
    for split in splits:
        table = _undecoded_column(split, name)
        images += [TableImage(table, row) for row in split.rows.tolist()]
    rows_digest = hashlib.sha256(np.array([image.row for image in images], dtype=np.int64).tobytes()).hexdigest()
    headers = pixels.scan_headers([image.open for image in images], f"{key} {name} {rows_digest}", total_bytes)
    pairs = zip(splits, labels, strict=True)
    classes = [int(each) for split, column in pairs for each in column.to_numpy()[split.rows]]
    names = list(map(str, images))
    pixels.require_usable(classes, names, headers, "data.image_column")
    usable = np.flatnonzero([not header.problem for header in headers])
    common = pixels.common_shape([headers[each] for each in usable], channels=None, image_size=image_size)
    normalizer = pixels.Normalizer(*normalization, common.shape[0])
    is_training = usable < len(splits[0].rows)
    sources = [
        EncodedImages([images[each] for each in part], [classes[each] for each in part], common.shape, normalizer)
        for part in (usable[is_training], usable[~is_training])
    ]
    return sources, common, pixels.unusable_images(names, headers)


def _undecoded_column(split: DatasetSplit, name: str) -> Any:
    """Return the image column with decoding disabled."""
    from datasets import Image

    feature = split.table.features[name]
    if not isinstance(feature, Image):
        raise DataError(
            f"The column {name!r} holds no images.",
            field="data.image_column",
            found=type(feature).__name__ if not hasattr(feature, "dtype") else str(feature.dtype),
            expected="a column with the feature datasets.Image()",
            next_step="Cast it: dataset.cast_column(name, datasets.Image()), then save it again.",
        )
    return split.table.select_columns([name]).cast_column(name, Image(decode=False))
