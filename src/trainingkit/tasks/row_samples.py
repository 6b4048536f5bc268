"""Datasets in which each row is one sample, padded per batch."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from trainingkit.core.datainfo import DataInfo
from trainingkit.data.contract import Corpus
from trainingkit.data.dataset_files import DatasetFiles
from trainingkit.data.padding import Padding, Sample
from trainingkit.data.sample_cache import CLASS_KEY
from trainingkit.tasks.encoding import EncodedSplits, Selection
from trainingkit.tasks.overview import format_line, line
from trainingkit.tasks.task_input import TaskInput


@dataclass(frozen=True, eq=False)
class RowSamples:
    """A source over cached rows. `class_ids` maps class names to labels, for classification."""

    selection: Selection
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


def task_corpus(
    data: TaskInput,
    splits: EncodedSplits,
    layout: str,
    columns: Sequence[str],
    class_ids: Mapping[str, int] | None = None,
) -> Corpus:
    """Call `row_corpus` with the length limit and the padding of a task's input."""
    return row_corpus(
        data.files,
        splits,
        layout,
        columns,
        seq_len=data.seq_len,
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
    pad_token_id: int,
    fixed_length: bool,
    class_ids: Mapping[str, int] | None = None,
) -> Corpus:
    """Build a corpus with one sample per row. `layout` and `columns` tell the user how the rows were read."""
    both = (splits.train, splits.validation)
    longest = {name: max(int(each.cache.lengths(name).max()) for each in both) for name in splits.stats[0].totals}
    padding = Padding(pad_token_id, lengths={**longest, "attention_mask": longest["input_ids"]} if fixed_length else {})
    train, validation = (RowSamples(selection, padding, class_ids or {}) for selection in both)
    info = dataclasses.replace(
        table_info(files, splits, layout, columns, seq_len),
        seq_len=longest["input_ids"],
        variable_length=not fixed_length,
    )
    return Corpus(train, validation, info)


def table_info(
    files: DatasetFiles, splits: EncodedSplits, layout: str, columns: Sequence[str], seq_len: int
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
        notes=warnings,
        warnings=warnings,
        overview=(format_line(files, layout, columns), line("rows", splits.counts())),
    )
