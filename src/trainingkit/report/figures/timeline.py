"""Plot the timeline of one step on all ranks."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Any

from trainingkit.core.timeline import Span, Timeline
from trainingkit.report.figures.style import PHASE_COLOURS, Figure, axes, label, numbers, phase_marker

MAX_RANKS = 32
MAX_BARS = 4000
ROW_PX = 26
FRAME_PX = 120
MERGE_GAP_S = 0.0005
"""Spans of the same kind that are less than this many seconds apart are merged."""


def step_timeline(timelines: Sequence[Timeline]) -> Figure:
    """Plot one row per rank for compute, and another for its concurrent communication."""
    drawn = timelines[:MAX_RANKS]
    bars: dict[str, list[tuple[str, Span]]] = {}
    begin = min((span.begin_s for each in drawn for span in each.spans), default=0.0)
    for each in drawn:
        for row, span in _rows(each):
            bars.setdefault(kind_of(span.name), []).append((row, span))
    known = [kind for kind in PHASE_COLOURS if kind in bars]
    data = [_bars(kind, bars[kind][:MAX_BARS], begin) for kind in known]
    layout = axes("milliseconds", "") | {"barmode": "overlay", "bargap": 0.2}
    rows = list(dict.fromkeys(row for each in drawn for row, _ in _rows(each)))
    layout["yaxis"] |= {"autorange": "reversed", "type": "category", "categoryarray": rows, "dtick": 1}
    step = timelines[0].step
    staged = any(span.row == "stages" for each in drawn for span in each.spans)
    caption = f"Step {step}, measured with each rank's own clock."
    caption += " A bar is a micro-batch in a stage; white is waiting for other stages." if staged else ""
    if len(timelines) > MAX_RANKS:
        caption += f" The first {MAX_RANKS} of {len(timelines)} ranks are drawn; the trace has all."
    height = FRAME_PX + ROW_PX * max(2, len(rows))
    return Figure("timeline", "Timeline by rank", caption, data, layout, height=height)


def kind_of(name: str) -> str:
    """Return the phase that determines a span's color. "weights" is the second part of a split backward."""
    first = name.partition(" ")[0]
    return "backward" if first == "weights" else first


def _rows(timeline: Timeline) -> list[tuple[str, Span]]:
    """Assign spans to rows. Timed micro-batches replace the phases that enclose them."""
    stages = [span for span in timeline.spans if span.row == "stages"]
    own = [span for span in timeline.spans if span.row == "step"]
    if stages:
        begin, end = min(s.begin_s for s in stages), max(s.begin_s + s.seconds for s in stages)
        own = [span for span in own if span.begin_s >= end or span.begin_s + span.seconds <= begin]
    rank = f"rank {timeline.rank}"
    found = [(rank, span) for span in sorted([*stages, *own], key=lambda span: span.begin_s)]
    exchange = [span for span in timeline.spans if span.row == "exchange"]
    return found + [(f"{rank}, exchange", span) for span in _merge_spans(exchange)]


def _merge_spans(spans: Sequence[Span]) -> list[Span]:
    """Merge adjacent or overlapping spans of the same kind."""
    merged: list[Span] = []
    ordered = sorted(spans, key=lambda span: (span.name, span.begin_s))
    for name, group in groupby(ordered, key=lambda span: span.name):
        begin, end = 0.0, float("-inf")
        for span in group:
            if span.begin_s > end + MERGE_GAP_S:
                if end > begin:
                    merged.append(Span("exchange", name, begin, end - begin))
                begin, end = span.begin_s, span.begin_s
            end = max(end, span.begin_s + span.seconds)
        merged.append(Span("exchange", name, begin, end - begin))
    return merged


def _bars(kind: str, found: Sequence[tuple[str, Span]], begin_s: float) -> dict[str, Any]:
    return {
        "type": "bar",
        "orientation": "h",
        "name": kind,
        "y": [row for row, _ in found],
        "base": numbers((1e3 * (span.begin_s - begin_s) for _, span in found), digits=7),
        "x": numbers(1e3 * span.seconds for _, span in found),
        "marker": phase_marker(kind) | {"line": {"width": 0.5, "color": "#ffffff"}},
        "text": [label(span.name, 40) for _, span in found],
        "textposition": "none",
        "hovertemplate": "%{text}<br>%{x:.3g} ms<extra>%{y}</extra>",
    }
