"""Mark events on a plot: vertical lines for interruptions, and triangles for snapshots."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from trainingkit.core.records import EventRecord
from trainingkit.report.figures.style import label
from trainingkit.report.steptable import StepTable, place

MAX_MARKS = 300
_SNAPSHOT = "snapshot"
_STYLES = {
    "snapshot": ("#7f7f7f", "triangle-up"),
    "resume": ("#009e73", "diamond"),
    "leave": ("#d55e00", "triangle-down"),
    "join": ("#009e73", "triangle-up"),
    "abort": ("#cc79a7", "x"),
    "preempted": ("#e69f00", "square"),
    "early_stop": ("#56b4e9", "square"),
    "error": ("#d55e00", "x"),
    "loss not finite": ("#d55e00", "cross"),
}


@dataclass(frozen=True)
class Mark:
    """An event's kind, its position on the step and time axes, and its hover text."""

    kind: str
    step: int
    elapsed_s: float
    text: str


def marks_of(table: StepTable, events: Sequence[EventRecord]) -> list[Mark]:
    """Return marks for events, for skipped steps without an event, and for steps with a NaN or Inf loss."""
    marks = [Mark(str(e.event), e.step, place(table, e.step), f"step {e.step}: {e.event}. {e.text}") for e in events]
    reported_steps = {e.step for e in events if e.event == "abort"}
    for row in (~table.committed).nonzero()[0]:
        step = int(table.step[row])
        if step not in reported_steps:
            marks.append(Mark("abort", step, float(table.elapsed_s[row]), f"step {step} was aborted"))
    for row in ((table.loss != table.loss) & table.committed).nonzero()[0]:
        step = int(table.step[row])
        marks.append(
            Mark("loss not finite", step, float(table.elapsed_s[row]), f"step {step}: the loss was not finite")
        )
    return marks


def mark_traces(marks: Sequence[Mark], *, against_time: bool) -> list[dict[str, Any]]:
    """Return one trace per kind, with up to `MAX_MARKS` marks, on a secondary y axis from 0 to 1."""
    kinds = list(dict.fromkeys(mark.kind for mark in marks))
    return [_trace(kind, [m for m in marks if m.kind == kind], against_time) for kind in kinds]


def _trace(kind: str, marks: list[Mark], against_time: bool) -> dict[str, Any]:
    colour, symbol = _STYLES.get(kind, ("#7f7f7f", "circle"))
    xs: list[float | None] = []
    ys: list[float | None] = []
    texts: list[str] = []
    for mark in marks[:MAX_MARKS]:
        x = round(mark.elapsed_s, 2) if against_time else mark.step
        xs += [x] if kind == _SNAPSHOT else [x, x, None]
        ys += [0.03] if kind == _SNAPSHOT else [0.03, 1.0, None]
        texts += [label(mark.text)] * (1 if kind == _SNAPSHOT else 3)
    return {
        "type": "scatter",
        "mode": "markers" if kind == _SNAPSHOT else "lines+markers",
        "name": f"{label(kind.replace('_', ' '), 24)} ({len(marks)})",
        "x": xs,
        "y": ys,
        "text": texts,
        "hoverinfo": "text",
        "yaxis": "y2",
        "line": {"color": colour, "width": 1.5, "dash": "dot"},
        "marker": {"color": colour, "symbol": symbol, "size": 8},
        "cliponaxis": False,
    }
