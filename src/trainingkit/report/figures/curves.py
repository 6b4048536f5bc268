"""Plot the course of a run: its loss against steps and time, its tokens per second, and its bytes sent per step.

The loss plots mark interruptions with vertical lines, and other events with symbols along the bottom. The plot against
steps opens the report, and has a lane for each host below the curve.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from trainingkit.core.records import EXPERTS_EVENT, HOSTS_EVENT, LENGTH_EVENT, SPEED_EVENT, USAGE_EVENT, EventRecord
from trainingkit.report import steptable
from trainingkit.report.figures import style
from trainingkit.report.figures.style import Figure, axes, label, numbers
from trainingkit.report.host_lanes import Lane, host_lanes
from trainingkit.report.rundata import RunData
from trainingkit.report.steptable import MAX_POINTS, StepTable, elapsed_after
from trainingkit.report.summary import finite_or_none, validation_unit

MAX_MARKS = 300
MAX_MARK_KINDS = 3
"""With the training and validation curves, the legend has at most five entries."""
CURVE_PX = 260
FRAME_PX = 90
MIN_LANE_PX, MAX_LANE_PX = 13, 26
LANES_PX = 260
"""Lanes become thinner once they need more than this height together."""
LANE_NAME_LENGTH = 20
_SNAPSHOT = "snapshot"
_STYLES = {
    "leave": ("#d55e00", "triangle-down"),
    "join": ("#009e73", "triangle-up"),
    "error": ("#d55e00", "x"),
    "loss not finite": ("#d55e00", "cross"),
    "resume": ("#009e73", "diamond"),
    "abort": ("#cc79a7", "x"),
    "preempted": ("#e69f00", "square"),
    "early_stop": ("#56b4e9", "square"),
    "snapshot": ("#7f7f7f", "triangle-up"),
}
"""The kinds of marks that have their own color and symbol, most important first."""
_UNMARKED = (EXPERTS_EVENT, HOSTS_EVENT, LENGTH_EVENT, SPEED_EVENT, USAGE_EVENT, "batch", "catch_up")
"""Routine notices, which would repeat at every change of hosts."""
_LEGEND_NAMES = {"rung": "compression level", "join": "joined", "leave": "failed or left", "preempted": "stopped"}
_MARK_AXIS = {"overlaying": "y", "range": [0, 1], "visible": False, "fixedrange": True}


def loss_against_step(run: RunData, table: StepTable) -> Figure:
    """Plot the loss against the step number, above a lane for each host."""
    figure = _loss_figure(run, table, "loss-step", "Loss and hosts", "step", against_time=False)
    lanes = host_lanes(run, int(table.step[-1])) if len(table) else []
    if not (figure.data and lanes):
        return figure
    figure = _with_lanes(figure, lanes)
    if len(run.sampled_ranks) < len(run.ranks):
        return replace(figure, caption=f"{figure.caption} Only the hosts of the sampled ranks are drawn.")
    return figure


def loss_against_time(run: RunData, table: StepTable) -> Figure:
    """Plot the loss against training time, excluding pauses between attempts."""
    return _loss_figure(run, table, "loss-time", "Loss against time", "seconds of training", against_time=True)


def unit_scale(run: RunData) -> tuple[str, float]:
    """Return the unit of the loss axis and the factor that converts the training loss to it.

    Bits per byte are proportional to a language model's loss. The factor comes from evaluations, which record both.
    """
    ratios = []
    for record in run.evals:
        bits, loss = finite_or_none(record.metrics.get("bits_per_byte")), finite_or_none(record.metrics.get("loss"))
        if bits is not None and loss:
            ratios.append(bits / loss)
    return ("bits per byte", statistics.median(ratios)) if ratios else ("loss", 1.0)


def _loss_figure(run: RunData, table: StepTable, name: str, title: str, x_title: str, *, against_time: bool) -> Figure:
    unit, scale = unit_scale(run)
    x = table.elapsed_s if against_time else table.step.astype(np.float64)
    data = _training_loss_traces(x, table.loss * scale, unit) + _validation_loss_traces(run, table, unit, against_time)
    if data:
        data += mark_traces(event_marks(table, run.events), against_time=against_time)
    layout = axes(x_title, unit) | {"yaxis2": _MARK_AXIS}
    if not against_time:  # Evaluations and lanes begin at step 0, even if the step records begin later.
        layout["xaxis"] |= style.step_ticks(np.append(0, table.step))
    empty = "Every loss was NaN or Inf, so there is no curve to draw." if len(table) else style.NO_DATA
    return Figure(name, title, _loss_caption(table, unit, against_time), data, layout, empty)


def _training_loss_traces(x: np.ndarray, y: np.ndarray, unit: str) -> list[dict[str, Any]]:
    if not np.isfinite(y).any():
        return []
    rows = steptable.keep_extremes(y)
    raw = _loss_line(x[rows], y[rows], "training", f"training {unit}")
    if len(rows) < 20:
        return [raw | {"mode": "lines+markers", "line": {"color": style.TRAIN_COLOR, "width": 2}}]
    raw |= {"line": {"color": style.TRAIN_COLOR, "width": 1}, "opacity": 0.4, "name": "training, each step"}
    trend = steptable.smooth(y, max(5, len(y) // 40))
    shown = np.arange(0, len(y), -(-len(y) // MAX_POINTS))
    bold = _loss_line(x[shown], trend[shown], "training, trend", f"trend of training {unit}")
    return [
        raw | {"showlegend": False, "legendgroup": "training"},
        bold | {"legendgroup": "training", "line": {"color": style.TRAIN_COLOR, "width": 2.5}},
    ]


def _loss_line(x: np.ndarray, y: np.ndarray, name: str, hover: str) -> dict[str, Any]:
    template = f"{hover} %{{y}}<br>at %{{x}}<extra></extra>"
    shape = {"type": "scatter", "mode": "lines", "name": name, "hovertemplate": template}
    return shape | {"x": numbers(x, 7), "y": numbers(y)}


def _validation_loss_traces(run: RunData, table: StepTable, unit: str, against_time: bool) -> list[dict[str, Any]]:
    metric = validation_unit(run)
    if metric is None or all(finite_or_none(e.metrics.get(metric)) is None for e in run.evals):
        return []
    xs = [elapsed_after(table, e.step) if against_time else float(e.step) for e in run.evals]
    ys = [e.metrics.get(metric) for e in run.evals]
    finite = np.array([np.nan if finite_or_none(y) is None else y for y in ys], dtype=np.float64)
    trace = _loss_line(np.array(xs), finite, "validation", f"validation {unit}")
    marker = {"size": 9, "symbol": "circle", "line": {"width": 1, "color": "#ffffff"}}
    return [trace | {"mode": "lines+markers", "line": {"color": style.VALIDATION_COLOR, "width": 2}, "marker": marker}]


def _loss_caption(table: StepTable, unit: str, against_time: bool) -> str:
    text = "Lower is better. Training is the mean over ranks, weighted by their tokens; the trend is a moving mean."
    if against_time:
        text = "The loss against training time, excluding pauses between attempts."
    elif unit == "bits per byte":
        text += " Training loss is converted to the unit of validation, bits per byte."
    if len(table) > MAX_POINTS:
        rows = -(-len(table) // (MAX_POINTS // 2))
        text += f" The faint line shows the minimum and maximum of every {rows} {table.row_name}s."
    return text


def _with_lanes(figure: Figure, lanes: Sequence[Lane]) -> Figure:
    """Add a panel with one row per host below a figure, on the same step axis."""
    lane_px = min(MAX_LANE_PX, max(MIN_LANE_PX, LANES_PX // len(lanes)))
    lanes_px = lane_px * len(lanes)
    lanes_share = lanes_px / (lanes_px + CURVE_PX)
    lane_axis = {
        "domain": [0, lanes_share],
        "range": [len(lanes) - 0.5, -0.5],
        "tickvals": list(range(len(lanes))),
        "ticktext": [_lane_label(lane.name) for lane in lanes],
        "tickfont": {"size": min(13, lane_px - 3)},
        "automargin": True,
        "fixedrange": True,
        "showgrid": False,
        "zeroline": False,
    }
    layout = figure.layout | {
        "xaxis": figure.layout["xaxis"] | {"anchor": "y3"},
        "yaxis": figure.layout["yaxis"] | {"domain": [lanes_share, 1]},
        "yaxis3": lane_axis,
    }
    return replace(
        figure,
        caption=f"{figure.caption} Each bar shows when a host was training.",
        data=[*figure.data, _lane_bars(lanes)],
        layout=layout,
        height=FRAME_PX + CURVE_PX + lanes_px,
    )


def _lane_label(name: str) -> str:
    """Escape a host's name. A long one loses its middle, because names often differ only at one end."""
    if len(name) > LANE_NAME_LENGTH:
        kept = LANE_NAME_LENGTH // 2
        name = f"{name[:kept]}…{name[-kept:]}"
    return label(name)


def _lane_bars(lanes: Sequence[Lane]) -> dict[str, Any]:
    bars = [(row, begin, end) for row, lane in enumerate(lanes) for begin, end in lane.spans]
    return {
        "type": "bar",
        "orientation": "h",
        "name": "hosts",
        "yaxis": "y3",
        "y": [row for row, _, _ in bars],
        "base": [begin for _, begin, _ in bars],
        "x": [end - begin for _, begin, end in bars],
        "width": 0.7,
        "marker": {"color": style.HOST_COLOR},
        "hovertext": [f"{label(lanes[row].name)}: steps {begin + 1} to {end}" for row, begin, end in bars],
        "hoverinfo": "text",
        "showlegend": False,
    }


@dataclass(frozen=True)
class Mark:
    """An event's kind, its position on the step and time axes, and its hover text."""

    kind: str
    step: int
    elapsed_s: float
    text: str


def event_marks(table: StepTable, events: Sequence[EventRecord]) -> list[Mark]:
    """Return marks for events, for skipped steps without an event, and for steps with a NaN or Inf loss."""
    events = [e for e in events if e.event not in _UNMARKED]
    events = [e for e in events if e.step > 0 or e.event != "resume"]  # These precede the restored step.
    shown = [e for e in events if e.step > 0 or str(e.event) in _STYLES]  # Notices of the setup are only listed.
    marks = [
        Mark(str(e.event), e.step, elapsed_after(table, e.step), f"step {e.step}: {e.event}. {e.text}") for e in shown
    ]
    reported_steps = {e.step for e in events if e.event == "abort"}
    for row in (~table.committed).nonzero()[0]:
        step = int(table.step[row])
        if step not in reported_steps:
            marks.append(Mark("abort", step, float(table.elapsed_s[row]), f"step {step} was aborted"))
    for row in (np.isnan(table.loss) & table.committed).nonzero()[0]:
        step = int(table.step[row])
        marks.append(
            Mark("loss not finite", step, float(table.elapsed_s[row]), f"step {step}: the loss was not finite")
        )
    return marks


def mark_traces(marks: Sequence[Mark], *, against_time: bool) -> list[dict[str, Any]]:
    """Return one trace per kind on a secondary y axis from 0 to 1. The least important kinds share one trace."""
    kinds = list(dict.fromkeys(mark.kind for mark in marks))
    styled = [kind for kind in _STYLES if kind in kinds]
    if len(kinds) > min(MAX_MARK_KINDS, len(styled) + 1):
        kinds = styled[: MAX_MARK_KINDS - 1]
    traces = [_mark_trace(kind, [mark for mark in marks if mark.kind == kind], against_time) for kind in kinds]
    others = sorted((mark for mark in marks if mark.kind not in kinds), key=lambda mark: mark.kind == _SNAPSHOT)
    return [*traces, _mark_trace("other events", others, against_time)] if others else traces


def _mark_trace(kind: str, marks: list[Mark], against_time: bool) -> dict[str, Any]:
    color, symbol = _STYLES.get(kind, ("#7f7f7f", "circle"))
    has_line = kind in _STYLES and kind != _SNAPSHOT
    xs: list[float | None] = []
    ys: list[float | None] = []
    texts: list[str] = []
    for mark in marks[:MAX_MARKS]:
        x = round(mark.elapsed_s, 2) if against_time else mark.step
        xs += [x, x, None] if has_line else [x]
        ys += [0.03, 1.0, None] if has_line else [0.03]
        texts += [label(mark.text)] * (3 if has_line else 1)
    return {
        "type": "scatter",
        "mode": "lines+markers" if has_line else "markers",
        "name": f"{label(_LEGEND_NAMES.get(kind, kind.replace('_', ' ')), 24)} ({len({mark.step for mark in marks})})",
        "x": xs,
        "y": ys,
        "text": texts,
        "hoverinfo": "text",
        "yaxis": "y2",
        "line": {"color": color, "width": 1.5, "dash": "dot"},
        "marker": {"color": color, "symbol": symbol, "size": 8},
        "cliponaxis": False,
    }


def tokens_per_second(table: StepTable, changes: Sequence[EventRecord] = (), *, word: str = "tokens") -> Figure:
    """Plot tokens or samples per second, summed over ranks, and mark the `changes` in which workers left or joined."""
    caption = f"{word.capitalize()} of all ranks, divided by the slowest rank's step time. Higher is better."
    data, more = _binned_line(table, table.tokens_per_s, color=style.THROUGHPUT_COLOR, unit=f" {word} per second")
    layout = axes("step", f"{word} per second", rangemode="tozero", tickformat=_format(table.tokens_per_s))
    marks = [mark for mark in event_marks(table, changes) if mark.kind in ("join", "leave")]
    layout["xaxis"] |= style.step_ticks(np.sort(np.append(table.step, [mark.step for mark in marks])))
    if data and marks:
        data += mark_traces(marks, against_time=False)
        layout |= {"yaxis2": _MARK_AXIS, "showlegend": True}
    return Figure("throughput", "Throughput", caption + more, data, layout, height=280)


def bytes_per_step(table: StepTable, plain: Mapping[str, float] | None = None) -> Figure:
    """Plot the mean bytes sent per rank and step, with dashed lines for plain DDP's bytes by dtype (`plain`)."""
    caption = "Bytes sent per rank and step, mean over ranks. Lower is better on a slow network."
    data, more = _binned_line(table, table.wire_bytes, color=style.BYTES_COLOR, unit="B")
    levels = {name: level for name, level in (plain or {}).items() if data and level > 0}
    if levels:
        more += " Dashed: what plain DDP would send."
    data += [_reference_line(table, name, level) for name, level in levels.items()]
    span = _range_from_zero(table.wire_bytes, list(levels.values()))
    layout = axes(
        "step", "sent per rank and step", range=span, tickformat=style.amount_format(span[1], 4), ticksuffix="B"
    )
    layout["xaxis"] |= style.step_ticks(table.step)
    return Figure("bytes", "Bytes on the wire", caption + more, data, layout, height=280)


def _format(values: np.ndarray) -> str:
    return style.amount_format(float(np.max(values[np.isfinite(values)], initial=0.0)), 4)


def _range_from_zero(values: np.ndarray, levels: Sequence[float]) -> list[float]:
    """Return an axis range that starts at zero and leaves a margin above the data."""
    return [0.0, 1.1 * max(float(np.max(values, initial=0.0)), *levels, 10.0)]


def _reference_line(table: StepTable, name: str, level: float) -> dict[str, Any]:
    """Return a labeled, dashed horizontal line."""
    return {
        "type": "scatter",
        "mode": "lines+text",
        "x": [int(table.step[0]), int(table.step[-1])],
        "y": [level, level],
        "text": ["", f"plain {name}"],
        "textposition": "bottom left",
        "line": {"color": style.REFERENCE_COLOR, "width": 1, "dash": "dash"},
        "showlegend": False,
        "hovertemplate": f"plain DDP, {name} wire<br>%{{y:.4s}}B<extra></extra>",
    }


def _binned_line(table: StepTable, values: np.ndarray, *, color: str, unit: str) -> tuple[list[dict[str, Any]], str]:
    if not np.isfinite(values).any():
        return [], ""
    edges = steptable.bin_edges(len(values), MAX_POINTS)
    size = int(edges[1])
    trace = {
        "type": "scatter",
        "mode": "lines" if len(values) > 20 else "lines+markers",
        "x": table.step[edges[:-1]].tolist(),
        "y": numbers(steptable.bin_mean(values, edges)),
        "line": {"color": color, "width": 2},
        "showlegend": False,
        "hovertemplate": f"step %{{x}}<br>%{{y:{_format(values)}}}{unit}<extra></extra>",
    }
    return [trace], f" Each point is the mean of {size} {table.row_name}s." if size > 1 else ""
