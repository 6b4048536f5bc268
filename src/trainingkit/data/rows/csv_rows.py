"""Read rows from CSV and TSV, and reject quoting faults that would silently cut or merge them.

The header and the delimiter are found below titles, comments and Excel's `sep=` line.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from trainingkit.data.rows.row import (
    COMMON_NAMES,
    MAX_ROW_CHARS,
    Row,
    excerpt,
    malformed_row_error,
    read_lines,
    row_too_large,
)

_DELIMITERS = "\t;,|"  # tab wins a tie, so that commas in a single-column file stay part of the text
_DECLARATION = re.compile(r'"?sep=([^"\r\n])[\s",;]*', re.IGNORECASE)
_NAME = re.compile(r"[^\W\d][^\s.!?]{0,40}( [^\s.!?]{1,20}){0,2}")
_MAX_TITLES = 5

HEADER_LINES = 100
"""The header must be within this many lines of the start."""
_HOW_TO_QUOTE = 'Put the whole cell in double quotes, and write a quote inside it as "".'


def read_csv(path: Path, encoding: str, warn: Callable[[str], None]) -> Iterator[Row]:
    """Yield the rows below the header. Rows may omit trailing cells, but may not have more cells than the header."""
    csv.field_size_limit(MAX_ROW_CHARS)
    head = list(islice(read_lines(path, encoding), HEADER_LINES))
    header = _find_header(head)
    if header is None:
        return
    if any(line.strip() for line in head[: header.index]):
        warn(f"{path.name}: the header is on line {header.index + 1}; the lines above it were skipped.")
    records = _records(path, encoding, header, _detect_dialect(path, encoding, header, head))
    _, titles = next(records)
    names = _column_names(titles)
    short_rows, first_short = 0, 0
    for line, cells in records:
        is_filler = len(cells) <= 1 and "".join(cells).strip() in ("", "```", "\x1a")
        if is_filler or (len(cells) > 1 and cells == titles):  # joined files repeat the header
            continue
        if any(cell.strip() for cell in cells[len(names) :]):
            raise malformed_row_error(
                path,
                line,
                f"the row has {len(cells)} cells, but the header has {len(names)}",
                found=excerpt(header.delimiter.join(cells)),
                expected=f"quotes around text that contains {header.delimiter!r}",
                next_step=_HOW_TO_QUOTE,
            )
        if len(cells) < len(header.names):
            short_rows, first_short = short_rows + 1, first_short or line
        yield Row(dict(zip(names, cells, strict=False)), path, line)
    if short_rows:
        warn(
            f"{path.name}: {short_rows:,} row(s) have fewer cells than the header, first on line {first_short}. "
            "Text that contains a line break must be in quotes."
        )


@dataclass(frozen=True)
class Header:
    """A line that may be the header: its zero-based index, its delimiter and its cells."""

    index: int
    delimiter: str
    cells: list[str]

    @property
    def names(self) -> list[str]:
        """The cells that are not blank."""
        return [cell.strip() for cell in self.cells if cell.strip()]

    @property
    def common_name_count(self) -> int:
        """The number of cells that are well-known column names."""
        return sum(name.lower() in COMMON_NAMES for name in self.names)


def _find_header(lines: Sequence[str]) -> Header | None:
    """Return the header among the first lines of a file, or None if they are all blank or comments."""
    candidates = list(_header_candidates(lines))
    for position, candidate in enumerate(candidates):
        if candidate.common_name_count:
            # A data row can hold a word such as "text" too, but then the line above it has the same shape.
            above = candidates[position - 1]
            groups_columns = len(above.names) < len(candidate.names) and _is_all_names(candidate)
            same_shape = len(above.cells) >= len(candidate.cells) and len(above.names) > 1 and not groups_columns
            all_common = candidate.common_name_count == len(candidate.names)
            set_apart = above.index < candidate.index - 1 and _is_all_names(candidate)
            is_word_list = len(candidate.cells) == 1 and candidate.names[0].lower() != "text"
            if position == 0 or (not is_word_list and (not same_shape or all_common or set_apart)):
                return candidate
            break
    wide = next((candidate for candidate in candidates[: _MAX_TITLES + 1] if len(candidate.names) > 1), None)
    if wide and _is_all_names(wide) and all(len(c.cells) >= len(wide.cells) for c in candidates[_MAX_TITLES:][:-1]):
        return wide
    return candidates[0] if candidates else None


def _is_all_names(candidate: Header) -> bool:
    return all(_NAME.fullmatch(cell) for cell in candidate.cells if cell)


def _header_candidates(lines: Sequence[str]) -> Iterator[Header]:
    declared = None
    for index, line in enumerate(lines):
        if match := _DECLARATION.fullmatch(line):
            declared = match[1]
            continue
        delimiter = declared or max(_DELIMITERS, key=re.sub(r'"[^"]*"', "", line).count)
        header = Header(index, delimiter, next(csv.reader([line], delimiter=delimiter), []))
        is_comment = line.startswith(("# ", "##", "//", "```")) or (line.startswith("#") and len(header.names) < 2)
        if header.names and (not is_comment or (header.common_name_count and ":" not in line)):
            yield header
            if line.count('"') % 2:  # the following lines are inside a quoted cell
                return


def _column_names(titles: list[str]) -> list[str]:
    """Make the names unique. As in `csv.DictReader`, a repeated name refers to its last column."""
    names = [title.strip() for title in titles]
    last = {name: index for index, name in enumerate(names)}
    return [name if name and last[name] == index else f"column {index + 1}" for index, name in enumerate(names)]


def _detect_dialect(path: Path, encoding: str, header: Header, head: list[str]) -> dict[str, Any]:
    padded = all(cell.startswith(" ") for cell in header.cells[1:])
    literal = header.delimiter == "\t" and len(header.cells) > 1 and _quotes_are_literal(path, encoding, header)
    return {
        "delimiter": header.delimiter,
        "skipinitialspace": padded and any(f'{header.delimiter} "' in line for line in head),
        "quoting": csv.QUOTE_NONE if literal else csv.QUOTE_MINIMAL,
    }


def _quotes_are_literal(path: Path, encoding: str, header: Header) -> bool:
    """Return whether a TSV file was written without quoting: every line is a full row, and some quote is unpaired."""
    unpaired = False
    for line in islice(read_lines(path, encoding), header.index + 1, None):
        cells = line.split("\t")
        if line.strip() and len(cells) != len(header.cells):
            return False
        for cell in (cell.rstrip() for cell in cells if cell.startswith('"')):
            inside = cell[1:].replace('""', "")
            if '"' not in inside and line[-1] not in "\r\n":  # the file may be cut off inside a quoted cell
                continue
            unpaired |= not inside.endswith('"') or '"' in inside[:-1]
        if not cells[0] and line.rstrip().endswith('"'):  # the end of a quoted cell with tab-indented lines
            return False
    return unpaired


def _records(path: Path, encoding: str, header: Header, dialect: dict[str, Any]) -> Iterator[tuple[int, list[str]]]:
    """Yield the starting line number and the cells of each CSV record, beginning with the header."""
    raw: list[str] = []

    def lines() -> Iterator[str]:
        for text in islice(read_lines(path, encoding), header.index, None):
            raw.append(text)
            yield text

    # Strict parsing is a separate check because it would also reject harmless blanks after a closing quote.
    padding = re.compile(r'" +(?=[\t\r\n]|$)' if header.delimiter == "\t" else r'"[ \t\x1a]+(?=[,;|\r\n]|$)')
    line = header.index + 1
    try:
        for cells in csv.reader(lines(), **dialect):
            if '"' in raw[0] and (fault := _quoting_fault([padding.sub('"', text) for text in raw], dialect)):
                start = excerpt(raw[0].rstrip())
                raise malformed_row_error(
                    path, line, fault, found=start, expected="paired quotes", next_step=_HOW_TO_QUOTE
                )
            yield line, cells
            line += len(raw)
            raw.clear()
    except csv.Error:
        raise row_too_large(path, line) from None


def _quoting_fault(lines: list[str], dialect: dict[str, Any]) -> str | None:
    """Describe what is wrong with the quotes in the lines of one record, or return None."""
    try:
        next(csv.reader(lines, strict=True, **dialect))
    except csv.Error as error:
        if "end of data" in str(error):
            return "a quote is never closed, or the file is cut off"
        return "a quoted cell is not closed, or contains a quote that is not doubled"
    ids = [line.partition(dialect["delimiter"])[0] for line in lines]
    numbered = len(ids) > 2 and all(text.isdecimal() and len(text) < 20 for text in ids)
    if numbered and all(int(text) == int(ids[0]) + offset for offset, text in enumerate(ids)):
        return f"an unclosed quote joins this row with the next {len(lines) - 1} rows"
    return None
