"""kind = "hf": text, token ids or labeled images from a column of a Hugging Face dataset."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from pydantic import Field

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.data.contract import LOSS_MASKS, Corpus
from trainingkit.data.files import DataFile, files_cache_key, sampled_digest_notes, total_bytes
from trainingkit.data.hf_dataset import (
    DatasetSplit,
    arrow_files,
    column_stream,
    open_splits,
    require_column,
    row_lengths,
    typed_column,
    usable_images,
)
from trainingkit.data.images.pixels import import_pillow
from trainingkit.data.images.settings import AugmentationSettings
from trainingkit.data.registry import SOURCES, HubDatasetSection
from trainingkit.data.text.streams import FILE_SEPARATOR, TokenStream, byte_corpus_info, language_corpus, language_info

Splits = tuple[DatasetSplit, DatasetSplit]


@SOURCES.register("hf")
class HfData(AugmentationSettings, HubDatasetSection):
    """Reads one of `text_column`, `input_ids_column`, or `image_column` together with `label_column`."""

    path: str = Field(min_length=1, description="a folder from datasets' save_to_disk, or OWNER/NAME on the Hub")
    text_column: str | None = Field(default=None, description="column with the text")
    input_ids_column: str | None = Field(
        default=None, description="column with token ids; rows are packed unless they have labels or padding"
    )
    image_column: str | None = Field(default=None, description="column with the images")
    image_size: int | None = Field(default=None, ge=1, description="resize images to this height and width")
    label_column: str = Field(default="label", description="column with the integer class of each image")
    vocab_size: int | None = Field(default=None, ge=1, description="number of token ids; default: the highest id + 1")
    seq_len: int | None = Field(
        default=None,
        ge=2,
        description="maximum tokens per sample; default: 256 for running text, and for rows what fits the model's "
        "context and the memory",
    )
    mean: list[float] = Field(
        default=[0.5], min_length=1, description="for image normalization: one value, or one per channel"
    )
    std: list[float] = Field(
        default=[0.5], min_length=1, description="for image normalization: one value, or one per channel"
    )
    validation_share: float = Field(default=0.05, gt=0, lt=1, description="fraction held out if there is no such split")

    def open(self) -> Corpus:
        """Memory-map the dataset and read the configured column.

        Raises:
            ConfigError: Unless exactly one of the three columns is set.
            DataError: If `datasets` is not installed, the dataset is unusable, or a column is missing or has the wrong
                type.
        """
        readers = {
            "text_column": self._open_text,
            "input_ids_column": self._open_token_ids,
            "image_column": self._open_images,
        }
        columns_set = [name for name in readers if getattr(self, name) is not None]
        if len(columns_set) != 1:
            raise ConfigError(
                "Exactly one data column must be set.",
                field="data",
                found=" and ".join(columns_set) or "no column",
                expected="exactly one of " + ", ".join(readers),
                next_step='Add one, for example text_column = "text".',
            )
        if self.image_column is None:
            self.refuse_image_settings()
        files, held_out = self._data_files()
        train, validation, notes = open_splits(
            self.local_path(),
            self.validation_share,
            self.local_validation_path(),
            excluded=held_out,
            encoding=self.encoding,
            skip_unusable=self.skip_unusable,
        )
        name = f"data set {Path(self.path).name}"
        read = readers[columns_set[0]]
        return read((train, validation), name, self.digest(files, held_out), (*notes, *sampled_digest_notes(files)))

    def has_loss_masks(self) -> bool:
        """Return whether the token rows have labels or padding, which packing them end to end would lose."""
        assert self.input_ids_column is not None
        train, _, _ = open_splits(
            self.local_path(), self.validation_share, encoding=self.encoding, skip_unusable=self.skip_unusable
        )
        typed_column(train, self.input_ids_column, "data.input_ids_column", _is_id_list, "lists of integers")
        table = train.table.data
        lists = {name: table.column(name) for name in table.column_names if _is_id_list(table.column(name).type)}
        if "labels" in lists and not _same_tokens(lists["labels"], lists[self.input_ids_column]):
            return True
        masks = [lists[name] for name in ("attention_mask", *LOSS_MASKS) if name in lists]
        return any(not chunk.flatten().to_numpy(zero_copy_only=False).all() for mask in masks for chunk in mask.chunks)

    def _data_files(self) -> tuple[list[DataFile], list[DataFile]]:
        validation = self.local_validation_path()
        return arrow_files(self.local_path()), arrow_files(validation) if validation else []

    def _open_text(self, splits: Splits, name: str, digest: str, notes: tuple[str, ...]) -> Corpus:
        assert self.text_column is not None
        columns = [typed_column(part, self.text_column, "data.text_column", _is_text, "strings") for part in splits]
        info = byte_corpus_info(name, digest, "not stated", (*notes, *_empty_row_notes(columns, splits)))
        return language_corpus(*_token_streams(columns, splits, FILE_SEPARATOR), self.window_len, info)

    def _open_token_ids(self, splits: Splits, name: str, digest: str, notes: tuple[str, ...]) -> Corpus:
        assert self.input_ids_column is not None
        field = "data.input_ids_column"
        columns = [
            typed_column(part, self.input_ids_column, field, _is_id_list, "lists of integers") for part in splits
        ]
        vocab_size = self.vocab_size or max(_max_value(each) for each in columns) + 1
        notes += _empty_row_notes(columns, splits)
        notes += ("Bits per byte are unknown: the dataset has token ids but no text.",)
        info = language_info(name, digest, "not stated", vocab_size=vocab_size, notes=notes)
        return language_corpus(*_token_streams(columns, splits, None), self.window_len, info)

    def _open_images(self, splits: Splits, name: str, digest: str, notes: tuple[str, ...]) -> Corpus:
        assert self.image_column is not None
        import_pillow()
        for part in splits:
            require_column(part, self.image_column, "data.image_column")
        labels = [
            typed_column(part, self.label_column, "data.label_column", _is_integer, "integers") for part in splits
        ]
        if not all(len(part.rows) for part in splits):
            raise DataError(
                "A split of the dataset is empty.",
                field="data.path",
                found=f"{len(splits[0].rows)} rows for train and {len(splits[1].rows)} for validation",
                expected="at least one row for each",
                next_step="Save a dataset with more rows.",
            )
        _check_labeled(labels, self.label_column)
        files = [file for group in self._data_files() for file in group]
        size, key = total_bytes(files), files_cache_key(files)  # a large dataset's digest can miss changes
        images, common, loss = usable_images(
            splits,
            self.image_column,
            labels,
            key,
            size,
            image_size=self.image_size,
            normalization=(self.mean, self.std),
        )
        warnings = (*loss.causes, *common.notes)
        classes = max(_max_value(each) for each in labels) + 1
        names = getattr(splits[0].table.features[self.label_column], "names", ())
        info = DataInfo(
            name,
            "images",
            digest,
            "not stated",
            len(images[0]),
            len(images[1]),
            classes=classes,
            label_names=tuple(names[:classes]),
            image_shape=common.shape,
            notes=(*warnings, *notes),
            warnings=warnings,
            loss=loss,
        )
        return self.augmented(Corpus(images[0], images[1], info))


def _token_streams(columns: list[Any], splits: Splits, separator: int | None) -> tuple[TokenStream, TokenStream]:
    train, validation = (column_stream(each, part.rows, separator) for each, part in zip(columns, splits, strict=True))
    return train, validation


def _empty_row_notes(columns: list[Any], splits: Splits) -> tuple[str, ...]:
    count = sum(int((row_lengths(c)[p.rows] == 0).sum()) for c, p in zip(columns, splits, strict=True))
    return (f"{count} rows are empty.",) if count else ()


def _max_value(values: Any) -> int:
    import pyarrow.compute as pc

    flat = pc.list_flatten(values) if _is_id_list(values.type) else values  # pyright: ignore
    return pc.max(flat).as_py() or 0  # pyright: ignore


def _same_tokens(left: Any, right: Any) -> bool:
    """Compare two list columns of one table chunk by chunk, whatever their integer types."""
    chunks = zip(left.chunks, right.chunks, strict=True)
    return all(np.array_equal(*(each.flatten().to_numpy(zero_copy_only=False) for each in pair)) for pair in chunks)


def _is_text(kind: Any) -> bool:
    return str(kind) in ("string", "large_string", "binary", "large_binary")


def _is_id_list(kind: Any) -> bool:
    return hasattr(kind, "value_type") and _is_integer(kind.value_type)


def _is_integer(kind: Any) -> bool:
    return str(kind).removeprefix("u").startswith("int")


def _check_labeled(labels: list[Any], name: str) -> None:
    """Reject negative labels, which test splits on the Hub use for unlabeled rows."""
    import pyarrow.compute as pc

    lowest = min(pc.min(each).as_py() or 0 for each in labels)  # pyright: ignore
    if lowest < 0:
        raise DataError(
            "Some images have no label.",
            field="data.label_column",
            found=f"{lowest} in the column {name!r}",
            expected="non-negative labels in the training and validation splits",
            next_step="Remove these rows, or save the dataset without the split that has no labels.",
        )
