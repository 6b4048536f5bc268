"""Read a table as text: choose its text column, turn each row into one document, and summarize what was read.

Identifiers, labels and other metadata are never chosen as the text.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from trainingkit.data import conversations, fields
from trainingkit.data.chat_rows import (
    MESSAGE_ROWS,
    OPENAI_LAYOUT,
    ChatRowConverter,
    as_messages,
    detect_layouts,
    row_layout,
)
from trainingkit.data.chats import ChatFormat, conversation_format, detect_format, is_conversation
from trainingkit.data.message_trees import GROUPED, group_messages
from trainingkit.data.rows import Row, TableError, read_rows, table_format
from trainingkit.data.rows.row import TEXT_NAMES, excerpt, fail_alike

SAMPLE_ROWS = 100
"""Number of leading rows from which the columns are chosen."""
_SENTENCE_WORDS = 6
_MAX_NAMES_SHOWN, _MAX_WARNINGS_SHOWN = 12, 10
_LOCAL_NUMBER = re.compile(r"[+\u2212-]?\d[\d.,'\u2019\s]*")
"""A number as spreadsheets write it, with a decimal comma or separated thousands."""
_METADATA_NAME = re.compile(
    r"(.*[ _.-])?(id|idx|uid|uuid|guid|index|key|hash|url|link|path|file|filename|source|dataset|split|label|class"
    r"|category|type|tag|lang|language|licen[cs]e|model|author|role|date|time|timestamp|version)",
    re.IGNORECASE,
)
_METADATA_VALUE = re.compile(
    r"[\w.-]*[_-]\d+|[A-Za-z]+\d+|(?=.*\d)[\da-f-]{8,}|https?://\S+|\d[\d/.:TZ +-]+|(?i:true|false)", re.ASCII
)

_FIRST_TEXT = " First text: "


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
    matches = [name for name in names if name.strip().lower() == (column or "text").strip().lower()]
    if column is not None and matches:
        return _with_synonyms(sample, column if column in matches else matches[0], matches)
    if matches:
        return _with_synonyms(sample, matches[0], [name for name in names if name.lower() in TEXT_NAMES])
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
    """Return the column `chosen` and its synonyms: columns that never occur in the same row, as in merged files."""
    in_same_rows = {name for row in sample if chosen in row.values for name in row.values}
    return (chosen, *(name for name in others if name not in in_same_rows))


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
        return not _LOCAL_NUMBER.fullmatch(value.strip()[:100])
    return False


def _is_metadata(name: str, cells: Sequence[str], nested_size: int) -> bool:
    """Return whether a column holds metadata rather than text, based on its name, values and relative size."""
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


def _quote_names(names: Sequence[str]) -> str:
    return ", ".join(excerpt(name, 40) for name in names[:_MAX_NAMES_SHOWN]) + ", ..." * (len(names) > _MAX_NAMES_SHOWN)


@dataclass
class TableSummary:
    """What was read from one table.

    Attributes:
        layout: The file format and the columns used, such as "CSV, column 'text'".
        rows: Number of rows read, including the dropped ones.
        dropped: Number of rows that had no text.
        first_dropped: Location of the first such row.
        unread: Number of dropped rows whose text is in another column, or nested in a list or an object.
        first_text: The quoted start of the first document.
        chats: Whether any row was a conversation.
        warnings: Irregularities that the reader tolerated.
    """

    layout: str = ""
    rows: int = 0
    dropped: int = 0
    first_dropped: str = ""
    unread: int = 0
    first_text: str = ""
    chats: bool = False
    warnings: list[str] = field(default_factory=list)


def table_texts(
    path: Path, column: str | None, summary: TableSummary, *, column_field: str, encoding: str
) -> Iterator[str]:
    """Yield the text of each row that has any, and fill in `summary`. Chats become "role: content" lines.

    Args:
        column: The column that the user named. None selects `text`, then a chat format, then the only text column.
        column_field: The setting that names the column, for messages.
        encoding: The encoding of a text format without a byte-order mark.

    Raises:
        TableError: If the file is malformed or has no clear text column.
    """
    sample = list(islice(read_rows(path, encoding=encoding), SAMPLE_ROWS))
    if not sample:
        raise NoTextColumn(
            f"{path.name} has no rows.", found=str(path), expected="at least one row", next_step="Export it again."
        )
    used: dict[str, None] = {}
    source: str | ChatFormat = "text"
    for row, source, text in _read_documents(sample, encoding, column, column_field, summary.warnings.append):
        summary.rows += 1
        if isinstance(text, str) and text:
            used[_describe_source(source)] = None
            summary.chats |= isinstance(source, ChatFormat)
            summary.first_text = summary.first_text or excerpt(text)
            yield text
        else:
            summary.dropped += 1
            summary.unread += isinstance(source, str) and _has_other_text(row, source, is_named=column is not None)
            summary.first_dropped = summary.first_dropped or row.location
    if not used:
        name = source if isinstance(source, str) else source.body[0]
        raise NoTextColumn(
            f"{path.name}: no row has text in column {excerpt(name)}.",
            field=column_field,
            found=f"{sample[0].location}: {excerpt(str(sample[0].values.get(name)))}",
            expected="strings, or lists of messages",
            next_step=f"Name another column with {column_field}.",
        )
    summary.layout = f"{table_format(path)}, {' and '.join(used)}"


def _has_other_text(row: Row, column: str, *, is_named: bool) -> bool:
    """Return whether a row without a string in `column` holds text that the user has not chosen to leave out."""
    if column in row.values or is_named:
        return _nested_text_size([row.values.get(column)]) > 0
    return _nested_text_size(row.values.values()) > 0


def _read_documents(
    sample: list[Row], encoding: str, column: str | None, column_field: str, warn: Callable[[str], None]
) -> Iterator[tuple[Row, str | ChatFormat, Any]]:
    """Yield (row, text column or chat format, text) for each row of a file, given its first rows as `sample`."""
    path, names = sample[0].path, {name.strip().lower() for row in sample for name in row.values}
    selectors = [column] if column and column.strip().lower() not in names and re.search(r"[{.\[]", column) else []
    for selector in selectors:
        fields.check_selector(selector, read_rows(path, encoding=encoding), column_field)
    sample = [fields.with_selected(selectors, row) for row in sample]
    layouts = [] if column else detect_layouts(sample)
    layouts = [each for each in layouts if each.name == MESSAGE_ROWS or not _has_text_column(sample)]
    columns = () if layouts else _document_columns(sample, column, column_field)
    # Lists of numbers, such as embeddings, are slow to load from Parquet and hold no text.
    cells = [cell for row in sample for cell in row.values.items()]
    numeric = {name for name, value in cells if isinstance(value, list) and value and type(value[0]) in (int, float)}
    wanted = None if selectors else {name for name, _ in cells} - numeric

    def read(warn: Callable[[str], None]) -> Iterator[Row]:
        rows = read_rows(path, encoding=encoding, columns=wanted, warn=warn)
        return map(partial(fields.with_selected, selectors), rows) if selectors else rows

    stats: dict[str, fields.FieldStats] = {}
    notes: dict[str, None] = {}
    for row in group_messages(read, warn) if any(each.name == MESSAGE_ROWS for each in layouts) else read(warn):
        source = _text_source(row, columns, detect=column is None)
        if isinstance(source, str) and column and isinstance(row.values.get(source), dict | list):
            source = conversation_format(source, []) if as_messages(row.values[source]) else source
        elif layouts:
            source = layouts[0] if GROUPED in row.values else row_layout(row.values, layouts) or source
        if isinstance(source, str):
            text, unused = (
                row.values.get(source),
                fields.unused_fields(row.values.items(), fields.selected_paths(source)),
            )
        else:
            render = partial(_render_converted, ChatRowConverter([source], named=True), notes)
            text, unused = _explain_failure(render, row, source, sample)
        fields.count_unused(stats, unused, row.location)
        yield row, source, text

    def advise(name: str) -> str:
        if "[]." in name or (layouts and (len(layouts[0].body) == 1 or layouts[0].name == MESSAGE_ROWS)):
            return f"Move it into a message, or select the text with a format string in {column_field}."
        selector = fields.join_selectors(*(columns[:1] or layouts[0].body), name)
        return f"To add it to the text, set {column_field} to {fields.toml_string(selector)}."

    report = fields.UnusedFieldReport(advise, bool(columns) and fields.may_be_questions(sample, columns[0]))
    for warning in (*report.warnings(stats), *notes):
        warn(warning)


def describe_tables(summaries: Sequence[TableSummary]) -> tuple[list[str], list[str]]:
    """Return one note per table layout that was read, and warnings about the data that was skipped."""
    by_layout: dict[str, list[TableSummary]] = {}
    for summary in summaries:
        by_layout.setdefault(summary.layout, []).append(summary)
    notes = [
        f"{layout}: {sum(each.rows for each in group):,} rows read, {sum(each.dropped for each in group):,} dropped."
        f"{_FIRST_TEXT}{group[0].first_text}"
        for layout, group in by_layout.items()
    ]
    warnings = [warning for summary in summaries for warning in summary.warnings]
    if len(warnings) > _MAX_WARNINGS_SHOWN:
        warnings[_MAX_WARNINGS_SHOWN:] = [f"There are {len(warnings) - _MAX_WARNINGS_SHOWN} more such warnings."]
    if dropped := sum(summary.dropped for summary in summaries):
        first = next(summary.first_dropped for summary in summaries if summary.dropped)
        warnings.append(f"Dropped {dropped:,} row(s) without text; the first is {first}.")
    if any(summary.chats for summary in summaries):
        warnings.append(
            'Chats are read as plain "role: content" lines, with the loss on all tokens. To use a chat template and '
            "train on the answers only, run: trainingkit train finetune --model MODEL --data FILE"
        )
    return notes, warnings


def without_excerpts(notes: Sequence[str]) -> tuple[str, ...]:
    """Remove the quoted user data from notes that go into a run's records, which people share."""
    return tuple(note.partition(_FIRST_TEXT)[0] for note in notes)


def _has_text_column(sample: Sequence[Row]) -> bool:
    return any(name.lower() == "text" and value for row in sample for name, value in row.values.items())


def _document_columns(sample: Sequence[Row], column: str | None, column_field: str) -> tuple[str, ...]:
    if column is None and len(sample) == 1 and table_format(sample[0].path) == "JSON":
        _check_single_object(sample[0])
    return text_columns(sample, column, field=column_field)


def _check_single_object(row: Row) -> None:
    """Reject a JSON file that describes a dataset, such as `dataset_info.json`, or that holds several splits."""
    if any(name.lower() in TEXT_NAMES for name in row.values):
        return
    raise (UnclearColumn if isinstance(row.values.get("train"), list) else NoTextColumn)(
        f"{row.path.name}: this is a single JSON object, not a list of rows.",
        found=f"keys: {excerpt(', '.join(row.values))}",
        expected="an array of objects, or one object per line",
        next_step="Save each list of rows in a file of its own.",
    )


def _text_source(row: Row, columns: Sequence[str], *, detect: bool) -> str | ChatFormat:
    """Return the column or chat format that holds a row's text. Layouts can change within a concatenated file."""
    for name in columns:
        if name in row.values:
            value = row.values[name]
            return conversation_format(name, value) if is_conversation(value) else name
    synonyms = (name for name in row.values if name.lower() in TEXT_NAMES)
    return (detect_format(row.values) or next(synonyms, "text")) if detect else columns[0]


def _describe_source(source: str | ChatFormat) -> str:
    if isinstance(source, str):
        return f"column {excerpt(source)}"
    return f"{source.name} format in {', '.join(map(excerpt, source.columns))}"


def _render_converted(convert: ChatRowConverter, notes: dict[str, None], row: Row) -> tuple[str, dict[str, str]]:
    """Return a row's chats as "role: content" lines, and its unused fields. Warnings are added to `notes`."""
    converted, lines = convert(row), []
    notes |= dict.fromkeys(converted.notes)
    for messages in converted.chats:
        branch = Row({"messages": messages, **converted.options}, row.path, row.line)
        chat = conversations.read_conversation(branch, OPENAI_LAYOUT)
        lines += [f"tools: {json.dumps(chat.tools, ensure_ascii=False, default=str)}"] if chat.tools else []
        for message in chat.messages:
            reasoning = f"<think>{message['reasoning_content']}</think>" if "reasoning_content" in message else ""
            calls = (
                json.dumps(each["function"], ensure_ascii=False, default=str) for each in message.get("tool_calls", ())
            )
            if text := reasoning + message["content"] + "".join(calls):
                lines.append(f"{message['role']}: {text}")
            if message["role"] == "user" and not text.strip():
                notes[f"{row.path.name} has blank questions, whose answers are read without them."] = None
    return "\n".join(lines), converted.unused


def _explain_failure(render: Callable[[Row], Any], row: Row, chat: ChatFormat, sample: Sequence[Row]) -> Any:
    """Return `render(row)`, or raise a TableError that names the row, or the file if all `sample` rows fail alike."""
    try:
        return render(row)
    except ValueError as error:
        is_file = fail_alike(sample, render)
        place = f"{row.path.name}, in each of the first {len(sample)} rows" if is_file else row.location
        raise TableError(
            f"{place}: {error}.",
            found=excerpt(str(row.values.get(chat.body[0]))),
            expected=f"a conversation in the {chat.name} format",
            next_step="Convert the file to a layout in docs/guides/data.md."
            if is_file
            else "Correct or remove that row.",
        ) from None
