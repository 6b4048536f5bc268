"""Recover lists and objects from table cells that hold them as text.

A CSV cell holds JSON if the writer encoded it, and otherwise the `repr` of a Python list or of a NumPy array, as
pandas and `datasets` write it. Parquet and Arrow files may declare a string to be JSON.
"""

from __future__ import annotations

import ast
import datetime
import json
import math
import re
import warnings
from typing import Any

from trainingkit.data.rows.row import JsonText

MAX_REPR_CHARS = 1 << 22
"""Python's parser needs several hundred bytes per value, so longer cells must be JSON."""
# NumPy separates the elements of an array by line breaks, which never occur inside the repr of a string.
_ARRAY_GAP = re.compile(r"""(?<=[}\])'"])\r?\n +(?=[{\['"]|array\(|list\()""")


def plain(value: Any) -> Any:
    """Return a value as JSON would hold it. Declared JSON is decoded, NaN is None, and dates are text."""
    if isinstance(value, str):
        return decoded(str(value), anything=True) if isinstance(value, JsonText) else value
    if isinstance(value, dict):
        return {key: plain(each) for key, each in value.items()}
    if isinstance(value, list):
        return [plain(each) for each in value]
    if isinstance(value, datetime.date):  # `datasets` reads a string such as "2024-05-01" as a timestamp.
        return value.isoformat().removesuffix("T00:00:00")
    return None if isinstance(value, float) and math.isnan(value) else value


def decoded(value: Any, *, anything: bool = False) -> Any:
    """Return the list or object that a string spells, or else `value`. With `anything`, decode any JSON value."""
    if not isinstance(value, str) or not (anything or value.lstrip().startswith(("[", "{"))):
        return value
    try:
        return json.loads(value)
    except (ValueError, RecursionError):
        if len(value) > MAX_REPR_CHARS:
            return value
    try:
        with warnings.catch_warnings(action="ignore"):  # Ordinary text may contain invalid escape sequences.
            return _literal(ast.parse(_ARRAY_GAP.sub(",", value.strip()), mode="eval").body)
    except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        return value


def without_nulls(value: Any, keep: tuple[str, ...] = ()) -> Any:
    """Remove, at any depth, the keys whose value is None. Arrow adds them to give all objects the same keys."""
    if isinstance(value, dict):
        return {key: without_nulls(each, keep) for key, each in value.items() if each is not None or key in keep}
    return [without_nulls(each, keep) for each in value] if isinstance(value, list) else value


def _literal(node: ast.expr | None) -> Any:
    """Evaluate a literal that may contain NumPy's `array(...)`. No code is run."""
    match node:
        case ast.Call(func=ast.Name("array" | "list") | ast.Attribute(value=ast.Name("np")), args=[inner]):
            return _literal(inner)
        case ast.List(items) | ast.Tuple(items):
            return [_literal(item) for item in items]
        case ast.Dict(keys, values):
            return {_literal(key): _literal(value) for key, value in zip(keys, values, strict=True)}
        case ast.Name("nan"):
            return None
        case ast.Constant(str() | int() | float() | None) | ast.UnaryOp():
            return ast.literal_eval(node)
    raise ValueError("not a literal")
