"""Plot the time of each phase as bars: per step, per rank, and in the timeline of one step on all ranks."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Any

import numpy as np

from trainingkit.core.timeline import Span, Timeline
from trainingkit.core.units import format_names, format_seconds
from trainingkit.report.figures import style
from trainingkit.report.figures.style import Figure, axes, label, numbers, phase_marker
from trainingkit.report.steptable import StepTable, bin_edges, bin_mean, phase_names
from trainingkit.report.summary import Comparison, RankMeans

MAX_BARS = 120

ROW_PX = 30
FRAME_PX = 130

MAX_RANK_BARS = 64
EXTREME_RANKS = 16
"""With more ranks than bars, this many of the fastest and of the slowest are drawn."""
MAX_RANKS = 32
MAX_SPANS = 4000
TIMELINE_ROW_PX = 26
TIMELINE_FRAME_PX = 120
MERGE_GAP_S = 0.0005
"""Spans of the same kind that are less than this many seconds apart are merged."""


def phases_over_steps(table: StepTable) -> Figure:
    """Plot up to `MAX_BARS` bars, each the mean of its steps, and a line for the overlapped work."""
    edges = bin_edges(len(table), MAX_BARS)
    phases = {name: bin_mean(seconds, edges) for name, seconds in table.phases.items() if (seconds > 0).any()}
    data = [_step_bars(table, edges, name, means) for name, means in phases.items()]
    hidden = sum(table.hidden.values(), np.zeros(len(table)))
    if data and table.hidden:
        data.append(_overlap_trace(table, edges, bin_mean(hidden, edges), list(table.hidden)))
    layout = axes("step", "seconds per step") | {"barmode": "stack", "bargap": 0.08}
    layout["xaxis"] |= style.step_ticks(table.step)
    caption = "Mean over ranks; the height of a bar is the time of a step. Hatched segments are time spent waiting."
    if len(table) > MAX_BARS:
        caption += f" Each bar is the mean of {int(edges[1])} {table.row_name}s."
    heights = sum(phases.values(), np.zeros(len(edges) - 1))
    y_range = style.capped_range(heights)
    if y_range is not None:
        layout["yaxis"]["range"] = list(y_range)
        caption += f" The axis is truncated: the longest bar is {format_seconds(float(np.nanmax(heights)))}."
    if table.hidden:
        caption += " The dashed line is work that overlapped with backward; it is not part of the bars."
    return Figure("phases", "Where each step's time went", caption, data, layout, height=400)


def _step_bars(table: StepTable, edges: np.ndarray, name: str, means: np.ndarray) -> dict[str, Any]:
    first, last = table.step[edges[:-1]], table.step[edges[1:] - 1]
    spans = [str(a) if a == b else f"{a} to {b}" for a, b in zip(first.tolist(), last.tolist(), strict=True)]
    return {
        "type": "bar",
        "name": label(name, 24),
        "x": ((first + last) / 2).tolist(),
        "width": (last - first + 1).tolist(),
        "y": numbers(means),
        "marker": phase_marker(name),
        "customdata": spans,
        "hovertemplate": f"{label(name, 24)} %{{y:.3s}}s<br>step %{{customdata}}<extra></extra>",
    }


def _overlap_trace(table: StepTable, edges: np.ndarray, means: np.ndarray, names: list[str]) -> dict[str, Any]:
    return {
        "type": "scatter",
        "mode": "lines" if len(means) > 1 else "markers",
        "name": label(f"hidden {', '.join(names)}", 48),
        "x": ((table.step[edges[:-1]] + table.step[edges[1:] - 1]) / 2).tolist(),
        "y": numbers(means),
        "line": {"color": style.TEXT_COLOR, "width": 2, "dash": "dash"},
        "hovertemplate": "hidden %{y:.3s}s<extra></extra>",
    }


def phases_per_rank(comparison: Comparison) -> Figure:
    """Plot each rank's mean seconds per step by phase, with rank 0 at the top."""
    ranks = _select_ranks(comparison.ranks)
    names = phase_names([rank.phases for rank in ranks])
    labels = [rank_label(rank, comparison) for rank in ranks]
    data = [_rank_bars(ranks, labels, name) for name in names]
    layout = axes("seconds per step", "") | {"barmode": "stack", "bargap": 0.25}
    layout["yaxis"] |= {"autorange": "reversed", "type": "category", "dtick": 1}
    caption = "Mean over the steps that all of these ranks took. All ranks take a step together, so a rank that needs"
    caption += " less time by itself waits (stall) for the slowest."
    if comparison.slowest is not None:
        caption += f" Slowest: rank {comparison.slowest.rank}, marked with an arrow."
    if len(ranks) < len(comparison.ranks):
        caption += f" Of {len(comparison.ranks)} ranks, the slowest and the fastest {EXTREME_RANKS} are drawn."
    if comparison.left_out:
        earlier = format_names(list(map(str, comparison.left_out)), MAX_RANKS)
        caption += f" Not shown, because they ran only in earlier attempts: rank {earlier}."
    height = FRAME_PX + ROW_PX * max(2, len(ranks))
    return Figure("ranks", "Ranks side by side", caption, data, layout, height=height)


def _select_ranks(ranks: tuple[RankMeans, ...]) -> tuple[RankMeans, ...]:
    """Return all ranks if they fit into the plot, and otherwise the fastest and the slowest."""
    if len(ranks) <= MAX_RANK_BARS:
        return ranks
    by_time = sorted(ranks, key=lambda rank: rank.own_s)
    extremes = [*by_time[:EXTREME_RANKS], *by_time[-EXTREME_RANKS:]]
    return tuple(sorted(extremes, key=lambda rank: rank.rank))


def rank_label(rank: RankMeans, comparison: Comparison) -> str:
    """Return a rank's axis label with its host, and an arrow if it is the slowest."""
    slowest = comparison.slowest is not None and comparison.slowest.rank == rank.rank
    name = f"<b>▶ rank {rank.rank}</b>" if slowest else f"rank {rank.rank}"
    if not rank.host:
        return name
    return f"{name} · {label(rank.host, 14)}" if len(comparison.ranks) > 12 else f"{name}<br>{label(rank.host, 18)}"


def _rank_bars(ranks: tuple[RankMeans, ...], labels: list[str], name: str) -> dict[str, Any]:
    return {
        "type": "bar",
        "orientation": "h",
        "name": label(name, 24),
        "x": numbers(rank.phases.get(name, 0.0) for rank in ranks),
        "y": labels,
        "marker": phase_marker(name),
        "hovertemplate": f"{label(name, 24)} %{{x:.3s}}s<br>%{{y}}<extra></extra>",
    }


def step_timeline(timelines: Sequence[Timeline]) -> Figure:
    """Plot one row per rank for compute, and another for its concurrent communication."""
    drawn = timelines[:MAX_RANKS]
    bars: dict[str, list[tuple[str, Span]]] = {}
    begin = min((span.begin_s for each in drawn for span in each.spans), default=0.0)
    for each in drawn:
        for row, span in _rows(each):
            bars.setdefault(span_phase(span.name), []).append((row, span))
    known = [kind for kind in style.PHASE_COLORS if kind in bars]
    data = [_span_bars(kind, bars[kind][:MAX_SPANS], begin) for kind in known]
    layout = axes("milliseconds", "") | {"barmode": "overlay", "bargap": 0.2}
    rows = list(dict.fromkeys(row for each in drawn for row, _ in _rows(each)))
    layout["yaxis"] |= {"autorange": "reversed", "type": "category", "categoryarray": rows, "dtick": 1}
    step = timelines[0].step
    staged = any(span.row == "stages" for each in drawn for span in each.spans)
    caption = f"Step {step}, measured with each rank's own clock."
    caption += " A bar is a micro-batch in a stage; white is waiting for other stages." if staged else ""
    if len(timelines) > MAX_RANKS:
        caption += f" The first {MAX_RANKS} of {len(timelines)} ranks in the trace are drawn."
    height = TIMELINE_FRAME_PX + TIMELINE_ROW_PX * max(2, len(rows))
    return Figure("timeline", "Timeline by rank", caption, data, layout, height=height)


def span_phase(name: str) -> str:
    """Return the phase that determines a span's color. "weights" is the second part of a split backward."""
    first = name.partition(" ")[0]
    return "backward" if first == "weights" else first


def _rows(timeline: Timeline) -> list[tuple[str, Span]]:
    """Return (plot row label, span) pairs for one rank. Micro-batch spans replace the phases that enclose them."""
    stages = [span for span in timeline.spans if span.row == "stages"]
    own = [span for span in timeline.spans if span.row == "step"]
    if stages:
        begin, end = min(s.begin_s for s in stages), max(s.begin_s + s.seconds for s in stages)
        own = [span for span in own if span.begin_s >= end or span.begin_s + span.seconds <= begin]
    rank = f"rank {timeline.rank}"
    rows = [(rank, span) for span in sorted([*stages, *own], key=lambda span: span.begin_s)]
    exchange = [span for span in timeline.spans if span.row == "exchange"]
    return rows + [(f"{rank}, exchange", span) for span in _merge_spans(exchange)]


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


def _span_bars(kind: str, spans: Sequence[tuple[str, Span]], begin_s: float) -> dict[str, Any]:
    return {
        "type": "bar",
        "orientation": "h",
        "name": kind,
        "y": [row for row, _ in spans],
        "base": numbers((1e3 * (span.begin_s - begin_s) for _, span in spans), digits=7),
        "x": numbers(1e3 * span.seconds for _, span in spans),
        "marker": phase_marker(kind) | {"line": {"width": 0.5, "color": "#ffffff"}},
        "text": [label(span.name, 40) for _, span in spans],
        "textposition": "none",
        "hovertemplate": "%{text}<br>%{x:.3g} ms<extra>%{y}</extra>",
    }
