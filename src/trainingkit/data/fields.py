"""Select the fields of a row by path or format string, and report the fields that training leaves out.

A path such as `answers.text.0` selects keys and list elements. A format string such as `{context} {question}` replaces
each path in braces by its text. Nothing is evaluated.
"""

from __future__ import annotations

import json
import math
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from trainingkit.core.choices import nearest
from trainingkit.core.units import format_names
from trainingkit.data.conversations import decode_cell
from trainingkit.data.rows.row import TEXT_NAMES, Row, TableError, excerpt

_FORMAT_TOKEN = re.compile(r"\{\{|\}\}|\\\\n|\\n|\{([^{}]+)\}")
_NUMBER = re.compile(r"(?i)[-+$€£]?[\d.,]*\d(e[-+]?\d+)?%?|true|false|n/?a|nan|null|none")
_IDENTIFIER = re.compile(
    r"[\w.:/-]*[_:/#-]\d+|[A-Za-z]{1,3}\d+|(?=.*\d)[\da-fA-F-]{8,}|\w+://\S+|\d[\d/.:TZ +-]+|[\w./@-]+\.[a-z]{2,5}",
    re.ASCII,
)
# Scripts without spaces, such as Chinese, count two characters per word.
_WORD = re.compile(r"[\u0e00-\uffff]{1,2}|[^\W\d]\S*")
_NAME_KINDS = {
    "question": "prompt question query queries instruction problem",
    "answer": "answer response completion output reply replies solution target summary highlight translation assistant "
    "chosen rejected truth result tgt",
    "reasoning": "reasoning thinking thought rationale cot",
    "context": "input context passage document article paragraph sentence text content body message conversation "
    "dialog dialogue history system preamble persona choice option hint explanation background evidence title "
    "description note comment premise hypothesis example refusal",
    "metadata": "id idx uid uuid guid index key hash url link path file filename source dataset split subset label "
    "class category categories type kind tag lang language license licence model author role date time timestamp at "
    "version name topic domain subject genre difficulty level intent sentiment score rating star rank count length "
    "token year status state signature number no row unnamed emoji usage",
}
_KIND_OF_WORD = {word: kind for kind, words in _NAME_KINDS.items() for word in words.split()}
_SAMPLE_CHARS, _SAMPLE_VALUES = 200, 1000
_MAX_PATH_DEPTH, _MAX_PATHS = 6, 1000
_MAX_DETAILED, _MAX_NAMED = 6, 100


@lru_cache(maxsize=4096)
def snake_case(name: str) -> str:
    """Normalize a name, so that `systemInstruction` and `System Instruction` both become `system_instruction`."""
    return re.sub(r"[\W_]+|(?<=[a-z])(?=[A-Z])", "_", name).strip("_").lower()


def name_kind(path: str) -> str | None:
    """Classify a field by the last word of its name: "question", "answer", "reasoning", "context" or "metadata"."""
    if path in ("A", "B", "C", "D", "E"):  # The options of a multiple-choice question.
        return "context"
    if path in ("#", "column 1"):  # A spreadsheet's row numbers, and pandas' index.
        return "metadata"
    if path.endswith("review_result"):  # OpenAssistant's moderation flag.
        return "metadata"
    words = re.findall(r"[a-z]{2,}", snake_case(path[-100:])) or [""]
    word = words[-2] if words[-1] == "text" and len(words) > 1 else words[-1]
    kind = _KIND_OF_WORD.get(word) or _KIND_OF_WORD.get(word.removesuffix("s"))
    return "context" if words[-1] == "text" and kind in (None, "metadata") else kind


def _is_nan(value: Any) -> bool:
    return isinstance(value, float) and math.isnan(value)


def is_blank(value: Any) -> bool:
    """Return whether a value is null, NaN, whitespace, or an empty list or object."""
    return not value.strip() if isinstance(value, str) else value is None or _is_nan(value) or value in ([], {})


def format_paths(selector: str) -> list[str]:
    """Return the paths in a format string, or an empty list for the name of a column."""
    return [path.strip() for path in _FORMAT_TOKEN.findall(selector) if path]


@lru_cache(maxsize=256)
def selected_paths(*selectors: str) -> frozenset[str]:
    """Return the selectors and the field paths that they read, in both spellings (`a[0]` and `a.0`)."""
    paths = {path for selector in selectors for path in (selector, *format_paths(selector))}
    return frozenset({*paths, *map(_brackets_to_dots, paths)})


def lookup(value: Any, path: str) -> Any:
    """Return the value at a path, or None. A key that is applied to a list selects from each of its objects."""
    while path and value is not None:
        value = decode_cell(value)
        if isinstance(value, dict) and path in value:
            return value[path]
        key, _, path = _brackets_to_dots(path).partition(".")
        if isinstance(value, dict):
            value = value.get(key)
        elif not isinstance(value, list):
            return None
        elif re.fullmatch(r"-?\d{1,9}", key):
            value = value[int(key)] if -len(value) <= int(key) < len(value) else None
        else:
            items = (item for each in value for item in (each if isinstance(each, list) else [each]))
            value = [item[key] for item in items if isinstance(item, dict) and key in item] or None
    return value


def _brackets_to_dots(path: str) -> str:
    return re.sub(r"\[(-?\d+)\]", r".\1", path)


def _as_text(value: Any) -> str:
    if is_blank(value):
        return ""
    if isinstance(value, list) and not any(isinstance(each, dict | list) for each in value):
        return "\n".join(map(_as_text, value))
    return json.dumps(value, ensure_ascii=False, default=str) if isinstance(value, dict | list) else str(value)


def select(values: Mapping[str, Any], selector: str) -> Any:
    """Return the value of a column, path or format string. A format whose fields are all blank gives None."""
    if selector in values or not (paths := format_paths(selector)):
        return lookup(values, selector)
    texts = {path: _as_text(lookup(values, path)) for path in paths}
    # A shell passes \n as two characters. A format that has real line breaks was already unescaped.
    escapes = {"{{": "{", "}}": "}"} | ({} if "\n" in selector else {r"\n": "\n", r"\\n": r"\n"})
    text = _FORMAT_TOKEN.sub(lambda m: texts[m[1].strip()] if m[1] else escapes.get(m[0], m[0]), selector)
    return text if any(texts.values()) else None


def with_selected(selectors: Sequence[str], row: Row) -> Row:
    """Add one column per selector to a row, and replace NaN, which pandas writes for a blank cell, by None."""
    values = {name: None if _is_nan(value) else value for name, value in row.values.items()}
    return Row(values | {selector: select(values, selector) for selector in selectors}, row.path, row.line, row.unit)


def check_selector(selector: str, rows: Iterable[Row], setting: str) -> None:
    """Raise a TableError unless each path of a selector occurs in some row. Reading stops once all have been seen."""
    missing, columns = format_paths(selector) or [selector], {}
    for row in rows:
        missing = [path for path in missing if path not in row.values and lookup(row.values, path) is None]
        if not missing or selector in row.values:
            return
        columns |= dict.fromkeys(row.values if len(columns) < _MAX_PATHS else ())
    close = nearest(missing[0], list(columns))
    braces = " Only names are substituted; write {{ and }} for literal braces." if format_paths(selector) else ""
    raise TableError(
        f"There is no column {excerpt(missing[0])}.",
        field=setting,
        found=f"columns: {format_names([excerpt(name, 40) for name in columns], 20)}",
        next_step=(f"Did you mean {close!r}?" if close else "Name a column of the dataset.") + braces,
    )


def unused_fields(values: Iterable[tuple[str, Any]], used: Collection[str] = ()) -> dict[str, str]:
    """Map each non-blank field path that is not in `used` to an excerpt of its longest value.

    Args:
        values: Pairs of a path and a value, which may be nested.
    """
    found: dict[str, str] = {}
    pending = [(path, value, 1) for path, value in values][::-1]
    while pending:
        path, value, depth = pending.pop()
        if path in used or is_blank(value := decode_cell(value) if depth == 1 else value):
            continue
        if isinstance(value, dict):
            for key, each in reversed(value.items()):
                pending.append((f"{path}.{str(key)[:100]}" if depth < _MAX_PATH_DEPTH else path, each, depth + 1))
        elif isinstance(value, list):
            items = value[:1] if set(map(type, value)) <= {int, float} else value
            named = {each[len(path) + 1 :].partition(".")[0] for each in used if each.startswith(f"{path}.")}
            for index, each in enumerate(items):
                key = min(named & {str(index), str(index - len(value))}, default=None) if named else None
                pending.append((f"{path}.{key}" if key else path, each, depth + 1))
        elif len(text := str(value).strip()[:_SAMPLE_CHARS]) > len(found.get(path, "")):
            found[path] = text
    return found


@dataclass
class FieldStats:
    """Statistics of an unused field's values, which distinguish real content from identifiers and categories.

    Args:
        first: The location of the first row that has the field.
        numbers: Whether any value is a number or a boolean.
        words: The number of words in the longest value.
        sentences: Whether any value ends like a sentence.
        checksums: One for each of the first values that are neither numbers nor identifiers.
    """

    first: str
    rows: int = 0
    numbers: bool = False
    words: int = 0
    sentences: bool = False
    checksums: list[int] = field(default_factory=list)

    def add(self, text: str) -> None:
        """Count one row's value."""
        self.rows += 1
        if self.rows > _SAMPLE_VALUES and text.isascii() and text.count(" ") < max(1, self.words):
            return
        if _NUMBER.fullmatch(text):
            self.numbers = True
        elif not _IDENTIFIER.fullmatch(text):
            words = len(_WORD.findall(text))
            self.words = max(self.words, words)
            self.sentences |= words > 1 and text[-1] in ".?!\u3002\uff1f"
            if len(self.checksums) < _SAMPLE_VALUES:
                self.checksums.append(zlib.crc32(text.encode(errors="replace")))

    def merged(self, other: FieldStats) -> FieldStats:
        """Return the combined statistics of `self` and `other`."""
        largest = {key: max(getattr(self, key), getattr(other, key)) for key in ("numbers", "words", "sentences")}
        return replace(self, rows=self.rows + other.rows, checksums=self.checksums + other.checksums, **largest)

    def is_content(self, path: str, *, lacks_answers: bool) -> bool:
        """Return whether the field could be part of a prompt or an answer."""
        kind, varies = name_kind(path), 2 * len(set(self.checksums)) > len(self.checksums)
        if kind == "metadata" or (not self.words and name_kind(path.rpartition(".")[0]) == "metadata"):
            return self.words >= (5 if varies else 12) or (self.sentences and self.words >= 3)
        may_be_answer = lacks_answers and (self.numbers or self.words > 0)
        return kind is not None or may_be_answer or varies or self.sentences or self.words >= 5


def count_unused(stats: dict[str, FieldStats], unused: Mapping[str, str], location: str) -> None:
    """Add one row's unused fields to `stats`. Beyond `_MAX_PATHS`, new fields count toward their top-level column."""
    for path, text in unused.items():
        name = path if path in stats or len(stats) < _MAX_PATHS else path.partition(".")[0]
        if name not in stats:
            stats[name] = FieldStats(location)
        stats[name].add(text)


@dataclass(frozen=True)
class UnusedFieldReport:
    """Writes the warnings about unused fields.

    Args:
        advise: Returns the sentence that tells how to use a field.
        lacks_answers: Whether the text in use may be questions, so that any number or category could be an answer.
    """

    advise: Callable[[str], str]
    lacks_answers: bool = False

    def warnings(self, *splits: Mapping[str, FieldStats]) -> list[str]:
        """Name each field that could be part of a prompt or an answer, starting with the likely answers."""
        stats: dict[str, FieldStats] = {}
        for split in splits:
            stats |= {path: stats[path].merged(each) if path in stats else each for path, each in split.items()}
        paths = [path for path, each in stats.items() if each.is_content(path, lacks_answers=self.lacks_answers)]
        paths.sort(key=lambda path: name_kind(path) != "answer")
        warnings = [
            f"The {'field' if '.' in path else 'column'} {excerpt(path)} is not shown to the model. "
            f"{self.advise(path)} This affects {stats[path].rows} row{'s' * (stats[path].rows > 1)} "
            f"(first: {stats[path].first})."
            for path in paths[:_MAX_DETAILED]
        ]
        if others := [excerpt(path) for path in paths[_MAX_DETAILED:]]:
            warnings.append(f"The same applies to {format_names(others, _MAX_NAMED)}.")
        return warnings


def may_be_questions(rows: Sequence[Row], column: str) -> bool:
    """Return whether a text column appears to hold the questions of a question-and-answer table."""
    asked = sum(str(row.values.get(column)).rstrip().endswith(("?", "\uff1f", "=")) for row in rows)
    is_pair = column.lower() not in TEXT_NAMES and all(len(row.values) == 2 for row in rows)
    return 2 * asked > len(rows) or is_pair or name_kind(column) == "question"


def join_selectors(*selectors: str) -> str:
    """Combine column names, field paths or format strings into one format string, with blank lines between them."""
    formats = [each if format_paths(each) else f"{{{each}}}" for each in selectors]
    return (r"\n\n" if any(r"\n" in each and "\n" not in each for each in formats) else "\n\n").join(formats)


def toml_string(text: str) -> str:
    """Quote text as it is written in a recipe, with control characters escaped."""
    return json.dumps(text, ensure_ascii=not text.replace("\n", "").isprintable())


def setting_advice(purpose: str, **settings: str) -> str:
    """Return a sentence that gives [data] settings in TOML syntax."""
    values = (f"data.{key} = {toml_string(value)}" for key, value in settings.items())
    return f"To {purpose}, set {' and '.join(values)}."


def pair_advice(prompts: Sequence[str], answer: str, path: str) -> str:
    """Suggest settings that use the field `path` as reasoning, as the answer or as part of the prompt."""
    prompt = join_selectors(*prompts) if len(prompts) > 1 else prompts[0]
    if name_kind(path) == "reasoning":
        target = f"<think>{{{path}}}</think>{join_selectors(answer)}"
        return setting_advice("train on it as reasoning", text_column=prompt, target_column=target)
    if name_kind(path) == "answer":
        return setting_advice("make it the answer", text_column=prompt, target_column=join_selectors(path))
    return setting_advice("add it to the prompt", text_column=join_selectors(*prompts, path), target_column=answer)
