"""Rows that already hold token ids. Their labels and masks are kept."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from trainingkit.data.contract import Corpus
from trainingkit.data.padding import IGNORED, LOSS_MASKS
from trainingkit.data.rows import Row
from trainingkit.data.sample_cache import DroppedRow, EncodedRow
from trainingkit.tasks.encoding import encode_for_model
from trainingkit.tasks.overview import Labels
from trainingkit.tasks.row_samples import task_corpus
from trainingkit.tasks.task_input import TaskInput

LAYOUT = "token ids"
MODEL_INPUTS = ("attention_mask", "token_type_ids", "position_ids")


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
        return [self._encode(row) for row in rows]

    def _encode(self, row: Row) -> EncodedRow | DroppedRow:
        ids = _integers(row, self.columns[0])
        if not len(ids):
            return DroppedRow("no tokens")
        for name in ("labels", "attention_mask", *LOSS_MASKS):
            if name not in self.columns and _holds_list(row, name):
                raise ValueError(f"it has {name!r}, but the first training row does not")
        values = {"input_ids": ids} | {name: _integers(row, name) for name in self.columns[1:]}
        for name, sequence in values.items():
            if len(sequence) != len(ids) and (name, self.labels) != ("labels", "separate"):
                raise ValueError(f"{name!r} has {len(sequence)} values for {len(ids)} tokens")
        if self.labels in ("next", "same"):
            values.setdefault("labels", ids.copy())
            for name in values.keys() & {"attention_mask", *LOSS_MASKS}:
                values["labels"][values[name] == 0] = IGNORED
        kept = {name: sequence[: self.seq_len] for name, sequence in values.items() if name not in LOSS_MASKS}
        if "labels" in kept and (kept["labels"][1 if self.labels == "next" else 0 :] == IGNORED).all():
            return DroppedRow(f"no label within the first {self.seq_len} tokens")
        return EncodedRow(kept, truncated=any(len(sequence) > self.seq_len for sequence in values.values()))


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
    return task_corpus(data, encode_for_model(data, encode, repr(encode)), LAYOUT, encode.columns)


def _integers(row: Row, column: str) -> np.ndarray:
    value = row.values.get(column) or []
    try:
        array = np.array(json.loads(value) if isinstance(value, str) else value)
    except (ValueError, RecursionError):
        array = None
    if array is None or array.ndim != 1 or (array.size and array.dtype.kind not in "ib"):
        raise ValueError(f"{column!r} is not a list of integers")
    array = array.astype(np.int64)
    invalid = array[((array < 0) | (array >= 2**31)) & ((array != IGNORED) | (column != "labels"))]
    if invalid.size:
        raise ValueError(f"{column!r} contains the invalid value {invalid[0]}")
    return array
