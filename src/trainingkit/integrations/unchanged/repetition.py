"""Predict at a script's first call of `train()` that a second one follows, so that it can be refused at once.

The prediction reads the source and the variables of the calling frames. If they are inconclusive, training starts,
and the second call is refused when it happens.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import re
import traceback
from collections.abc import Mapping
from types import FrameType
from typing import Any


def will_train_again() -> bool:
    """Return whether the script plainly calls a trainer twice, or in a loop with several iterations."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        package = str(frame.f_globals.get("__package__")).partition(".")[0]
        if package not in ("trainingkit", "transformers") and _repeats(frame):
            return True
        if frame.f_globals.get("__name__") == "runpy":
            break
    return False


def _repeats(frame: FrameType) -> bool:
    try:
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
    except SyntaxError, ValueError:
        return False
    variables = {**frame.f_globals, **frame.f_locals}
    for node in ast.walk(tree):
        values = [each.value for each in ast.iter_child_nodes(node) if isinstance(each, ast.Expr | ast.Assign)]
        calls = sum(bool(re.match(r"(?i)\w*trainer\w*\.train\(", ast.unparse(each))) for each in values)
        if calls > 1 and not isinstance(node, ast.If):
            return True
        if isinstance(node, ast.For) and _always_reaches(node, frame.f_lineno) and _length(node.iter, variables) > 1:
            return True
    return False


def _always_reaches(loop: ast.For, line: int) -> bool:
    """Return whether every iteration runs a line, unlike a loop that retries or that selects one fold."""

    def contains_line(node: ast.stmt) -> bool:
        return node.lineno <= line <= (node.end_lineno or 0)

    nodes: list[ast.AST] = list(loop.body)
    for node in nodes:
        if isinstance(node, ast.Break | ast.Continue | ast.Return):
            return False
        if isinstance(node, ast.If | ast.Match) and contains_line(node):
            return False
        if not isinstance(node, ast.FunctionDef):
            nodes += ast.iter_child_nodes(node)
    return any(map(contains_line, loop.body))


def _length(node: ast.expr, variables: Mapping[str, Any]) -> int:
    """Return the length of an iterable, or 0 if only running the script's code would tell."""
    match node:
        case ast.List(elts=items) | ast.Tuple(elts=items):
            return sum(not isinstance(each, ast.Starred) for each in items)
        case ast.Call(func=ast.Name(id="enumerate" | "tqdm" | "list" | "sorted"), args=[inner, *_]):
            return _length(inner, variables)
        case ast.Call(func=ast.Name(id="range"), args=arguments):
            bounds = [_value(each, variables) for each in arguments]
            return len(range(*bounds)) if all(isinstance(each, int) for each in bounds) else 0
        case ast.Call(func=ast.Attribute(attr="split", value=ast.Call(func=kind))):
            return 2 if ast.unparse(kind).endswith("KFold") else 0  # It has at least two folds.
        case ast.Call(func=ast.Attribute(attr="split", value=splitter)):
            return _value(ast.Attribute(splitter, "n_splits"), variables) or 0
    value = _value(node, variables)
    return len(value) if isinstance(value, list | tuple | range | dict) else 0


def _value(node: ast.expr, variables: Mapping[str, Any]) -> Any:
    match node:
        case ast.Constant(value=value):
            return value
        case ast.Name(id=name):
            return variables.get(name)
        case ast.Attribute(value=owner, attr=name):
            return getattr(_value(owner, variables), "__dict__", {}).get(name)
    return None
