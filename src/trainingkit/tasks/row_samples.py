"""Datasets in which each row is one sample, padded per batch.

Rows that already hold token ids are validated and truncated, and keep their labels and masks.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from trainingkit.core.datainfo import DataInfo
from trainingkit.data.contract import IGNORED, LOSS_MASKS, Corpus, Padding, Sample
from trainingkit.data.dataset_files import DatasetFiles
from trainingkit.data.rows import Row
from trainingkit.tasks.encoding import CachedSplit, EncodedSplits, encode_for_model
from trainingkit.tasks.overview import Labels, format_line, overview_detail
from trainingkit.tasks.registry import TaskInput
from trainingkit.tasks.sample_cache import CLASS_KEY, DroppedRow, EncodedRow

TOKEN_LAYOUT = "token ids"
MODEL_INPUTS = ("attention_mask", "token_type_ids", "position_ids")


@dataclass(frozen=True, eq=False)
class RowSamples:
    """A source over cached rows. `class_ids` maps class names to labels, for classification."""

    selection: CachedSplit
    padding: Padding
    class_ids: Mapping[str, int]

    def __len__(self) -> int:
        return len(self.selection.rows)

    def sample(self, index: int) -> Sample:
        """Return `input_ids`, `attention_mask`, `labels` and any other stored sequence as int64."""
        cache, row = self.selection.cache, int(self.selection.rows[index])
        sample = {name: cache.sequence(name, row).astype(np.int64) for name in cache.stats.totals}
        if CLASS_KEY in sample:
            sample["labels"] = np.array(self.class_ids[cache.stats.labels[sample.pop(CLASS_KEY)[0]]], np.int64)
        sample.setdefault("attention_mask", np.ones_like(sample["input_ids"]))
        return sample

    def sample_size(self, index: int) -> tuple[int, int]:
        """Return the number of tokens in a sample, and how many of them have a label."""
        cache, row = self.selection.cache, int(self.selection.rows[index])
        tokens = len(cache.sequence("input_ids", row))
        if "labels" not in cache.stats.totals:
            return tokens, 1
        labels = cache.sequence("labels", row)
        decoded = len(labels) if len(labels) != tokens else 0  # An encoder-decoder model also reads its labels.
        return tokens + decoded, int(np.count_nonzero(labels != IGNORED))


def task_corpus(
    data: TaskInput,
    splits: EncodedSplits,
    layout: str,
    columns: Sequence[str],
    class_ids: Mapping[str, int] | None = None,
) -> Corpus:
    """Build a corpus from encoded rows, using the task's maximum length and padding settings."""
    return row_corpus(
        data.files,
        splits,
        layout,
        columns,
        seq_len=data.seq_len,
        context=data.model.context_length,
        pad_token_id=data.model.pad_token_id,
        fixed_length=data.fixed_length,
        class_ids=class_ids,
    )


def row_corpus(
    files: DatasetFiles,
    splits: EncodedSplits,
    layout: str,
    columns: Sequence[str],
    *,
    seq_len: int,
    context: int | None,
    pad_token_id: int,
    fixed_length: bool,
    class_ids: Mapping[str, int] | None = None,
) -> Corpus:
    """Build a corpus with one sample per row. `layout` and `columns` tell the user how the rows were read."""
    selections = (splits.train, splits.validation)
    longest = {name: max(int(each.cache.lengths(name).max()) for each in selections) for name in splits.stats[0].totals}
    padding = Padding(pad_token_id, lengths={**longest, "attention_mask": longest["input_ids"]} if fixed_length else {})
    train, validation = (RowSamples(selection, padding, class_ids or {}) for selection in selections)
    corpus = Corpus(train, validation, table_info(files, splits, layout, columns, seq_len, context))
    return corpus.with_info(seq_len=longest["input_ids"], variable_length=not fixed_length)


def table_info(
    files: DatasetFiles, splits: EncodedSplits, layout: str, columns: Sequence[str], seq_len: int, context: int | None
) -> DataInfo:
    """Describe tokenized tables: their digest, format, row counts and warnings."""
    warnings = (*files.warnings, *splits.warnings(seq_len))
    return DataInfo(
        " + ".join([Path(files.path).name, *(file.name for file in files.joined)]),
        "language",
        splits.sha256,
        "not stated",
        len(splits.train.rows),
        len(splits.validation.rows),
        rows_read=splits.rows_read,
        rows_dropped=splits.rows_dropped,
        loss=splits.loss(seq_len, context),
        notes=warnings,
        warnings=warnings,
        overview=(format_line(files, layout, columns), overview_detail("rows", splits.counts())),
    )


@dataclass(frozen=True)
class TokenRows:
    """Validates and truncates pre-tokenized rows. `columns` are the columns to read, starting with the token ids."""

    columns: tuple[str, ...]
    labels: Labels
    seq_len: int

    @classmethod
    def for_table(cls, data: TaskInput, labels: Labels) -> TokenRows:
        """Select the columns of a task's input that the model or the loss needs."""
        return cls(token_columns(data.files.head[0], "input_ids"), labels, data.seq_len)

    def __call__(self, rows: Sequence[Row]) -> list[EncodedRow | DroppedRow]:
        """Encode a batch of rows."""
        return [self._encode_row(row) for row in rows]

    def _encode_row(self, row: Row) -> EncodedRow | DroppedRow:
        ids = _read_integer_list(row, self.columns[0])
        if not len(ids):
            return DroppedRow("no tokens", "blank")
        for name in ("labels", "attention_mask", *LOSS_MASKS):
            if name not in self.columns and _holds_list(row, name):
                raise ValueError(f"the row has {name!r}, but the first training row does not")
        values = {"input_ids": ids} | {name: _read_integer_list(row, name) for name in self.columns[1:]}
        for name, sequence in values.items():
            if len(sequence) != len(ids) and (name, self.labels) != ("labels", "separate"):
                raise ValueError(f"{name!r} has {len(sequence)} values for {len(ids)} tokens")
        if self.labels in ("next", "same"):
            values.setdefault("labels", ids.copy())
            for name in values.keys() & {"attention_mask", *LOSS_MASKS}:
                values["labels"][values[name] == 0] = IGNORED
        sequences = {name: sequence[: self.seq_len] for name, sequence in values.items() if name not in LOSS_MASKS}
        truncated = any(len(sequence) > self.seq_len for sequence in values.values())
        if "labels" not in sequences or (sequences["labels"][1 if self.labels == "next" else 0 :] != IGNORED).any():
            return EncodedRow(sequences, truncated)
        if truncated:
            return DroppedRow(f"no label within the first {self.seq_len} tokens", "too long")
        return DroppedRow("no label")


def token_columns(row: Row, ids_column: str) -> tuple[str, ...]:
    """Return `ids_column` and the columns of `row` that hold labels or masks per token."""
    others = ("labels", *MODEL_INPUTS, *LOSS_MASKS)
    return ids_column, *(name for name in others if _holds_list(row, name))


def _holds_list(row: Row, column: str) -> bool:
    value = row.values.get(column)
    return isinstance(value, list) or (isinstance(value, str) and value.lstrip().startswith("["))


def pretokenized_corpus(data: TaskInput, labels: Labels) -> Corpus:
    """Build a corpus with one sample per pre-tokenized row."""
    encode = TokenRows.for_table(data, labels)
    return task_corpus(data, encode_for_model(data, encode, repr(encode)), TOKEN_LAYOUT, encode.columns)


def _read_integer_list(row: Row, column: str) -> np.ndarray:
    value = row.values.get(column) or []
    try:
        array = np.array(json.loads(value) if isinstance(value, str) else value)
    except ValueError, RecursionError:
        array = None
    if array is None or array.ndim != 1 or (array.size and array.dtype.kind not in "ib"):
        raise ValueError(f"{column!r} is not a list of integers")
    array = array.astype(np.int64)
    invalid = array[((array < 0) | (array >= 2**31)) & ((array != IGNORED) | (column != "labels"))]
    if invalid.size:
        raise ValueError(f"{column!r} contains the invalid value {invalid[0]}")
    return array
