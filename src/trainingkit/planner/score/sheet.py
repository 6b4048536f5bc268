"""Parse spreadsheet exports, allowing any delimiter, a `sep=` line, title lines and header aliases."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Collection

from trainingkit.core.units import parse_number
from trainingkit.planner.score.headers import read_headers, report_headers

SEPARATORS = ",;\t|"
TITLES = 10
"""The maximum number of title lines above the header."""


def read_sheet(text: str, known: Collection[str]) -> tuple[list[str], list[dict[str, str]], str]:
    """Return the columns, the rows and the decimal separator.

    Args:
        known: The column names that identify the header line.
    """
    lines = text.lstrip("\ufeff").splitlines(keepends=True)
    best: tuple[int, int, str] = (-1, 0, ",")
    for place, line in enumerate(lines[:TITLES]):
        for separator in SEPARATORS:
            cells = next(csv.reader([line], delimiter=separator), [])
            found = len({column for column, _ in read_headers(cells)} & set(known))
            best = max(best, (found, -place, separator), key=lambda x: x[:2])
    _, start, separator = best
    table = list(csv.reader(io.StringIO("".join(lines[-start:]), newline=""), delimiter=separator))
    headers = read_headers(table[0]) if table else []
    report_headers(table[0] if table else [])
    rows = [
        {column: _with_unit(cell, unit) for (column, unit), cell in zip(headers, line, strict=False)}
        for line in table[1:]
        if any(cell.strip() for cell in line)
    ]
    commas = any(re.fullmatch(r"\d+,\d{1,2}( \D+)?", cell.strip()) for row in rows for cell in row.values())
    return [column for column, _ in headers], rows, "," if commas and separator != "," else "."


def _with_unit(cell: str, unit: str) -> str:
    """Append the header's unit to a bare number: '6600' under "Step time (ms)" becomes '6600 ms'."""
    return f"{cell} {unit}" if unit and parse_number(cell) is not None else cell
