"""Read the software features of a measured run from their columns.

Files without these columns may name the features in `notes` or `precision`. Every feature inferred from a note is
reported to the user.
"""

from __future__ import annotations

import re

from trainingkit.core.choices import match_choice, parse_bool
from trainingkit.core.units import report_reading
from trainingkit.planner.layout import Fp8Scaling
from trainingkit.planner.score.rows import Row
from trainingkit.planner.stack import FP8_SCALINGS, Stack

SWITCHES = {
    "flash": "flash",
    "compile": "compile",
    "sequence_parallel": r"sequence[ _-]parallel",
    "tp_overlap": r"async[ _-]?tp|tp[ _-]overlap",
    "fused_loss": r"fused[ _-]loss",
}
"""The yes/no columns, with the pattern that names each feature in a note."""

_CLAUSE_END = re.compile(r"[,;+]|\.\s|\b(?:but|with|and)\b")
_NEGATED_BEFORE = re.compile(
    r"(?<![a-z])(no|not|non|never|neither|without|w/o|cannot|disabled?|failed)(?![a-z])|n't|un$"
)
_NEGATED_AFTER = re.compile(r"\b(off|disabled|false|no|not|none|unused|failed|fails|broken)\b|n't|[=:]\s*0\b")


def uses_feature(row: Row, word: str) -> bool | None:
    """Return whether the run used the feature `word`, such as "compile", or None if the row does not say."""
    stated = parse_bool(row.text(word))
    if stated is not None:
        return stated
    for clause in _CLAUSE_END.split(row.text("notes").lower()):
        if found := re.search(SWITCHES.get(word, word), clause):
            before, after = clause[: found.start()], clause[found.end() :]
            used = not (_NEGATED_BEFORE.search(before) or _NEGATED_AFTER.search(after))
            report_reading(f"note {clause.strip()[:60]!r}", f"{word} = {'yes' if used else 'no'}")
            return used
    return None


def stack_of(row: Row, precision: str) -> Stack:
    """Return the features that a row states. `compile` and `flash` select the framework's profile instead."""
    sequence_parallel = uses_feature(row, "sequence_parallel")
    if parse_bool(row.text("tp_overlap")):
        sequence_parallel = True
    return Stack(
        sequence_parallel=sequence_parallel,
        tp_overlap=False if sequence_parallel is False else uses_feature(row, "tp_overlap"),
        fp8_scaling=_fp8_scaling(row) if precision == "fp8" else None,
        fused_loss=uses_feature(row, "fused_loss"),
    )


def with_stack(row: Row, stack: Stack) -> Row:
    """Fill a row's empty feature cells from `stack`."""
    return Row({**row.cells, **{name: row.text(name) or str(value) for name, value in stack.stated().items()}})


def invalid_feature(row: Row) -> str:
    """Describe the first feature column whose value is invalid, or return ""."""
    for column in ("sequence_parallel", "tp_overlap", "fused_loss"):
        if row.text(column) and parse_bool(row.text(column)) is None:
            return f"{column} is {row.text(column)!r}, not yes or no"
    if row.text("fp8_scaling") and not match_choice(row.text("fp8_scaling"), FP8_SCALINGS):
        return f"fp8_scaling is {row.text('fp8_scaling')!r}, not one of {', '.join(FP8_SCALINGS)}"
    if parse_bool(row.text("tp_overlap")) and parse_bool(row.text("sequence_parallel")) is False:
        return "tp_overlap needs sequence_parallel"
    return ""


def _fp8_scaling(row: Row) -> Fp8Scaling | None:
    stated = match_choice(row.text("fp8_scaling"), FP8_SCALINGS) or row.text("precision").lower()
    for scaling in FP8_SCALINGS:
        if scaling in stated.replace("current scaling", "tensorwise"):
            return scaling
    return next((scaling for scaling in FP8_SCALINGS if uses_feature(row, scaling)), None)
