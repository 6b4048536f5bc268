"""Warn if a language model trains on the text of a table whose labels the user may have meant to predict."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice

from trainingkit.data.fields import name_kind, selected_paths
from trainingkit.data.rows import Row
from trainingkit.tasks.registry import TaskInput
from trainingkit.tasks.text_windows import find_text_columns

MAX_LABEL_CHARS = 80
MAX_DISTINCT_SHARE = 0.7
MAX_SCANNED_ROWS = 50_000
"""A table may be sorted by its labels, so a column that starts with one value is read this far."""


def ignored_label_warnings(data: TaskInput) -> list[str]:
    """Return a warning if an unused column has the name of a label, or few distinct values."""
    label = data.label_column
    if label and label.lower() != "category" and label not in selected_paths(data.settings.text_column or ""):
        return [
            f"The column {label!r} is ignored. To predict it, set data.kind = 'auto' and "
            "data.task = 'text_classification'."
        ]
    columns = _find_class_columns(data)
    if not columns:
        return []
    options = " or ".join(f"data.label_column = {column!r}" for column in columns[:5])
    return [
        f"This run trains a language model, and ignores the column {columns[0]!r}, which looks like class labels. "
        f"To train a classifier, set {options}. To keep the language model without this warning, set data.task."
    ]


def _find_class_columns(data: TaskInput) -> list[str]:
    """Return the unused columns that could hold classes, unless the user has chosen the task."""
    if data.settings.task.lower() != "auto" or data.files.layout != "tables":
        return []
    used = () if data.is_tokenized else selected_paths(*find_text_columns(data))
    unused = [column for column in data.files.columns if column not in used]
    # Decoders usually train on corpora with metadata, such as a source or a language.
    if data.model.family != "encoder" and (len(unused) != 1 or name_kind(unused[0]) == "metadata"):
        return []
    head = data.files.head
    counts = _count_classes(head, unused)
    columns = [column for column in unused if 1 < counts[column] <= MAX_DISTINCT_SHARE * len(head)]
    if constant := [column for column in unused if counts[column] == 1]:
        limit = min(MAX_SCANNED_ROWS, data.settings.max_rows or MAX_SCANNED_ROWS)
        counts = _count_classes(islice(data.files.rows(data.files.train), limit), constant)
        columns += [column for column in constant if counts[column] > 1]
    return columns


def _count_classes(rows: Iterable[Row], columns: Sequence[str]) -> dict[str, int]:
    """Count each column's distinct values. A column with a list or a long text has no classes."""
    classes: dict[str, set[str]] = {column: set() for column in columns}
    unsuitable: set[str] = set()
    for row in rows:
        for column in columns:
            value = row.values.get(column)
            if value is None or value == "":
                continue
            if isinstance(value, str | int | float) and len(str(value)) <= MAX_LABEL_CHARS:
                classes[column].add(str(value))
            else:
                unsuitable.add(column)
    return {column: 0 if column in unsuitable else len(values) for column, values in classes.items()}
