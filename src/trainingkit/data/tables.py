"""Choose the column of a table that holds its text. Identifiers, labels and other metadata are never chosen."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from trainingkit.core.units import parse_number
from trainingkit.data.rows import Row, TableError
from trainingkit.data.rows.row import TEXT_NAMES, excerpt

SAMPLE_ROWS = 100
"""Number of leading rows from which the columns are chosen."""
_SENTENCE_WORDS = 6
_METADATA_NAME = re.compile(
    r"(.*[ _.-])?(id|idx|uid|uuid|guid|index|key|hash|url|link|path|file|filename|source|dataset|split|label|class"
    r"|category|type|tag|lang|language|licen[cs]e|model|author|role|date|time|timestamp|version)",
    re.IGNORECASE,
)
_METADATA_VALUE = re.compile(
    r"[\w.-]*[_-]\d+|[A-Za-z]+\d+|(?=.*\d)[\da-f-]{8,}|https?://\S+|\d[\d/.:TZ +-]+|(?i:true|false)", re.ASCII
)


class UnclearColumn(TableError):
    """The text column is missing, or several columns could hold the text."""


class NoTextColumn(UnclearColumn):
    """The table holds only numbers and metadata."""


def text_columns(sample: Sequence[Row], column: str | None, *, field: str = "data.text_column") -> tuple[str, ...]:
    """Return the column that holds the text, followed by the other names that some rows use for it.

    Args:
        sample: The first rows of the table.
        column: The name that the user gave. None selects `text`, or else the only column that holds text.
        field: The setting that names the column, for messages.

    Raises:
        UnclearColumn: If there is no such column, or several qualify.
    """
    names = list(dict.fromkeys(name for row in sample for name in row.values))
    wanted = [name for name in names if name.strip().lower() == (column or "text").strip().lower()]
    if column is not None and wanted:
        return _with_synonyms(sample, column if column in wanted else wanted[0], wanted)
    if wanted:
        return _with_synonyms(sample, wanted[0], [name for name in names if name.lower() in TEXT_NAMES])
    nested = _nested_text_size(cell for row in sample for cell in row.values.values() if not isinstance(cell, str))
    candidates = [name for name, cells in _text_cells(sample).items() if not _is_metadata(name, cells, nested)]
    next_step = f"Name the column with {field}."
    if column is not None:
        cause = f"there is no column {excerpt(column)}"
    elif any(len(name.split()) >= _SENTENCE_WORDS and not name.endswith(("?", ":", ")")) for name in candidates):
        cause, next_step = "the first row is data, not a header", "Add a header line that names the column `text`."
    elif candidates:
        chosen = _with_synonyms(sample, candidates[0], [name for name in candidates if name.lower() in TEXT_NAMES])
        if len(chosen) == len(candidates):
            return chosen
        cause = f"several columns hold text ({_quote_names(candidates)})"
    elif nested:
        cause = "the text is nested in lists or objects that are not a known chat format"
        next_step = "Write one row per document, with a `text` string or a `messages` list of roles and contents."
    else:
        cause = "the columns hold only numbers and metadata" if sample else "there are no rows"
        next_step = f"Check that this is the right file. To use a column anyway, name it with {field}."
    raise (UnclearColumn if candidates or (nested and column is None) else NoTextColumn)(
        f"{sample[0].path.name if sample else 'The table'}: {cause}.",
        field=field,
        found=f"columns: {_quote_names(names) or 'none'}",
        expected="one column of text, or a chat format",
        next_step=next_step,
    )


def _with_synonyms(sample: Sequence[Row], chosen: str, others: Sequence[str]) -> tuple[str, ...]:
    """Append the names that never share a row with `chosen`, as happens when files are concatenated."""
    taken = {name for row in sample if chosen in row.values for name in row.values}
    return (chosen, *(name for name in others if name not in taken))


def _text_cells(sample: Sequence[Row]) -> dict[str, list[str]]:
    """Collect the text in each column, except in numeric columns with an occasional "N/A"."""
    cells: dict[str, list[str]] = {}
    numbers: Counter[str] = Counter()
    for row in sample:
        for name, value in row.values.items():
            if _is_text(value):
                cells.setdefault(name, []).append(value)
            elif value:
                numbers[name] += 1
    return {name: texts for name, texts in cells.items() if len(texts) >= numbers[name]}


def _is_text(value: Any) -> bool:
    if not isinstance(value, str) or not value.strip():
        return False
    try:
        float(value)
    except ValueError:
        return parse_number(value[:100]) is None
    return False


def _is_metadata(name: str, cells: Sequence[str], nested_size: int) -> bool:
    """Judge a column by its name, its values, and its size relative to the text nested in other columns."""
    if name.lower() in TEXT_NAMES:
        return False
    # Scripts without spaces, such as Chinese, count two characters per word.
    words = sum(len(cell[:500].split()) + sum(char >= "\u0e00" for char in cell[:100]) // 2 for cell in cells)
    if words >= _SENTENCE_WORDS * len(cells) and (len(set(cells)) > 1 or not nested_size):
        return False
    if _METADATA_NAME.fullmatch(name[-100:]) or nested_size > sum(map(len, cells)):
        return True
    return all(_METADATA_VALUE.fullmatch(cell[:200].strip()) for cell in cells)


def _nested_text_size(values: Iterable[Any]) -> int:
    """Count the characters in nested strings, except in single words such as tags and tokens."""
    size, pending = 0, list(values)
    while pending:
        value = pending.pop()
        if isinstance(value, dict | list):
            pending.extend(value.values() if isinstance(value, dict) else value)
        elif isinstance(value, str) and (" " in value or not value.isascii()):
            size += len(value)
    return size


def _quote_names(names: Sequence[str], shown: int = 12) -> str:
    return ", ".join(excerpt(name, 40) for name in names[:shown]) + ", ..." * (len(names) > shown)
