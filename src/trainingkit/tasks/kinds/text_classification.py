"""Text classification: predict one class for a text or a pair of texts."""

from __future__ import annotations

import dataclasses
import math
import re
import unicodedata
from collections.abc import Sequence

from trainingkit.core.errors import DataError
from trainingkit.core.units import format_names
from trainingkit.data.contract import Corpus
from trainingkit.data.dataset_files import cell
from trainingkit.data.fields import UnusedFieldReport, join_selectors, setting_advice
from trainingkit.data.rows import Row
from trainingkit.tasks.encoding import (
    EncodedSplits,
    encode_columns,
    encode_for_model,
    text_of,
    tokenize_truncated,
    without_text,
)
from trainingkit.tasks.overview import name_list, overview_line, with_sample_preview
from trainingkit.tasks.registry import TASKS, Task, TaskInput
from trainingkit.tasks.row_samples import TOKEN_LAYOUT, TokenRows, task_corpus
from trainingkit.tasks.sample_cache import DroppedRow, EncodedRow
from trainingkit.tasks.text_windows import find_text_columns

PAIR_COLUMNS = (
    ("sentence1", "sentence2"),
    ("text1", "text2"),
    ("text", "text_pair"),
    ("premise", "hypothesis"),
    ("question1", "question2"),
    ("question", "sentence"),
)


@TASKS.register("text_classification")
class TextClassification(Task):
    """Trains a classification head. Labels may be names or integers."""

    model_class = "AutoModelForSequenceClassification"
    architectures = ("ForSequenceClassification",)
    families = ("encoder", "decoder", "encoder-decoder")
    settings = ("text_column", "text_pair_column", "label_column")

    def priority(self, data: TaskInput) -> int:
        """Prefer this task if a label column is named, or if one exists and the model is an encoder or classifier."""
        is_classifier = any(name.endswith(self.architectures) for name in data.model.config.architectures or ())
        expects_labels = data.settings.label_column or is_classifier or data.model.family == "encoder"
        return 3 if expects_labels and data.label_column else 0

    def prepare(self, data: TaskInput) -> Corpus:
        """Build one sample per labeled row."""
        tokenizer, label = data.model.tokenizer, data.label_column
        if label is None:
            raise data.unsuitable_error(
                "text classification",
                "a table with a text column and a label column",
                "Use data.kind = 'auto' on the table, and name them with data.text_column and data.label_column.",
            )
        if tokenizer.pad_token is None:  # A decoder classifies the last token before the padding.
            tokenizer.pad_token = tokenizer.eos_token
        declared = data.files.features.get(label, {}).get("names", [])
        token_rows = TokenRows.for_table(data, "class") if data.is_tokenized else None
        inputs = {"ids": token_rows.columns} if token_rows else _text_inputs(data, label)

        def encode(rows: Sequence[Row]) -> list[EncodedRow | DroppedRow]:
            results = token_rows(rows) if token_rows else _tokenize(data, rows, inputs)
            return list(map(_attach_label, results, (_class_name(row, label, declared) for row in rows), strict=False))

        def advise(path: str) -> str:
            settings = {f"{argument}_column": columns[0] for argument, columns in inputs.items()}
            settings["text_column"] = join_selectors(settings["text_column"], path)
            return setting_advice("add it to the text", **settings)

        if token_rows:
            splits = encode_for_model(data, encode, "classes", inputs, label, declared)
        else:
            report = UnusedFieldReport(advise)
            splits = encode_columns(data, encode, [*inputs.values(), [label]], report, "classes", declared)
        class_ids, names = _classes(data, splits, declared)
        columns = [*(column for each in inputs.values() for column in each), label]
        corpus = task_corpus(data, splits, TOKEN_LAYOUT if token_rows else "labeled text", columns, class_ids)
        corpus = corpus.with_info(classes=len(names), label_names=tuple(names))
        corpus = corpus.with_warnings(*_spelling_warnings(names))
        return with_sample_preview(corpus.with_overview(overview_line("classes", name_list(names))), tokenizer, "class")


def _text_inputs(data: TaskInput, label: str) -> dict[str, tuple[str, ...]]:
    """Return the columns for the tokenizer's `text` and, for pairs, `text_pair` arguments."""
    if pair := data.column("text_pair_column"):
        return {"text": find_text_columns(data, without=(label, pair)), "text_pair": (pair,)}
    for names in () if data.settings.text_column else PAIR_COLUMNS:
        first, second = map(data.files.find_column, names)
        if first and second:
            return {"text": (first,), "text_pair": (second,)}
    return {"text": find_text_columns(data, without=(label,))}


def _tokenize(
    data: TaskInput, rows: Sequence[Row], inputs: dict[str, tuple[str, ...]]
) -> list[EncodedRow | DroppedRow]:
    texts = {argument: [text_of(row, *columns) for row in rows] for argument, columns in inputs.items()}
    results = tokenize_truncated(data.model.tokenizer, data.seq_len, **texts)
    columns = inputs["text"]
    return [
        result if text_of(row, *columns) else without_text(row, *columns)
        for row, result in zip(rows, results, strict=True)
    ]


def _attach_label(result: EncodedRow | DroppedRow, name: str) -> EncodedRow | DroppedRow:
    if isinstance(result, DroppedRow):
        return result
    return dataclasses.replace(result, label=name) if name else DroppedRow("no label")


def _class_name(row: Row, column: str, declared: Sequence[str]) -> str:
    """Return a row's class, or "" if it has none. 1, "1" and 1.0 are the same class."""
    if isinstance(cell(row, column), list):
        raise ValueError("the row's label is a list; multi-label classification is not supported")
    name = text_of(row, column).strip()
    try:
        number = float(name)
    except ValueError:
        return name
    if math.isnan(number):
        return ""
    if not number.is_integer():
        raise ValueError(f"the row's label {name[:40]} is not a class; regression is not supported")
    if declared:  # The Hub marks unlabeled rows with -1.
        return declared[int(number)] if 0 <= number < len(declared) else ""
    return str(int(number))


def _spelling_warnings(names: Sequence[str]) -> list[str]:
    """Warn about classes that differ only in case, spacing, outer punctuation or Unicode form.

    They are not merged, because "a" and "A" can be meant as two classes.
    """
    spellings: dict[str, list[str]] = {}
    for name in names:
        folded = unicodedata.normalize("NFKC", name).casefold().rstrip(".,;:!\"' ").lstrip("\"' ")
        spellings.setdefault(re.sub(r"[\s_]+|\b-\b", " ", folded) or name, []).append(name)
    groups = [" / ".join(map(ascii, each)) for each in spellings.values() if len(each) > 1]
    if not groups:
        return []
    return [
        f"Some labels differ only in spelling, and are trained as separate classes: {format_names(groups, 10)}. "
        "If they mean the same, spell them the same way in the data."
    ]


def _classes(data: TaskInput, splits: EncodedSplits, declared: list[str]) -> tuple[dict[str, int], list[str]]:
    """Return the label id of each class, and the class names by id. A matching trained head determines the order."""
    classes, head_names = declared or splits.train.cache.stats.labels, data.model.label_names
    if unknown := sorted(set(splits.validation.cache.stats.labels) - set(classes)):
        raise DataError(
            "The validation data have classes that the training data lack.",
            field="data.validation_path",
            found=name_list(unknown),
            expected=name_list(sorted(classes)),
            next_step="Spell the labels the same way in both files.",
        )
    if len(classes) < 2:
        raise data.unsuitable_error(
            "text classification", f"at least two classes, not only {name_list(classes)}", "Check data.label_column."
        )
    if all(name.removeprefix("-").isdecimal() for name in classes):
        order = declared or sorted(classes, key=int)
        names = head_names if order == [str(label) for label in range(len(head_names))] else order
    else:
        positions = {name.lower(): label for label, name in enumerate(head_names)}
        same_classes = {name.lower() for name in classes} == positions.keys()
        names = order = (
            sorted(classes, key=lambda name: positions[name.lower()]) if same_classes else declared or sorted(classes)
        )
    return {name: label for label, name in enumerate(order)}, names
