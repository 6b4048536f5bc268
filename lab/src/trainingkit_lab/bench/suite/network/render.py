"""Present the network result: a table of contenders, and plots of their speed, step time, bytes sent and loss."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from typing import Any

from trainingkit.core.units import format_bytes, format_seconds
from trainingkit.report.cards import Card
from trainingkit.report.figures.style import BYTES_COLOR, PHASE_COLORS, THROUGHPUT_COLOR, Figure, axes, label, numbers
from trainingkit.report.tables import Table
from trainingkit_lab.bench.render import Row, cell, make_table
from trainingkit_lab.bench.result import Result

ROW_PX, FRAME_PX = 44, 110
LABEL_COLUMNS = 22
LINE_COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#8c5a2b", "#999999")
GOAL_SHARE = 0.95


def tables(result: Result) -> list[Table]:
    """Build the table of contenders."""
    columns = {
        "contender": cell("label"),
        "step": cell("step_s", format_seconds),
        "ratio": cell("ratio", "{:.2f}".format),
        "speed kept": cell("kept_share", "{:.3f}".format),
        "sent per step": cell("wire_bytes", format_bytes),
        "reported": cell("said_bytes", format_bytes),
        "loss, equal steps": cell("loss_equal_steps", "{:.4f}".format),
        "loss, equal time": cell("loss_equal_time", "{:.4f}".format),
        "trials": cell("turns"),
    }
    note = "The ratio is the step time divided by the step time without communication in the same round (median over "
    note += "rounds)."
    if (steps := result.facts.get("equal_steps")) is not None:
        note += f" Equal steps: {steps}."
    if (time_s := result.facts.get("equal_time_s")) is not None:
        note += f" Equal time: {format_seconds(time_s)}."
    return [make_table("Contenders", columns, result.rows, note)]


def cards(result: Result) -> list[Card]:
    """Build the summary cards for the bytes sent and for plain DDP's ratio of communication to compute time."""
    sent, built = {row["contender"]: row["wire_bytes"] for row in result.rows}, []
    if (ours := sent.get("squeezed")) and (plain := sent.get("plain")):
        sentence = f"Plain DDP sends {format_bytes(plain)}: {plain / ours:.1f} times as much."
        built.append(Card("What does a host send?", format_bytes(ours), (sentence,), unit="per step"))
    if (rho := result.facts.get("rho")) is not None:
        meaning = "Seconds that plain DDP adds to a step, divided by the seconds of the step without communication."
        built.append(Card("How slow is the network?", f"{rho:.2f}", (meaning,), unit="rho"))
    return built


def plots(result: Result) -> list[Figure]:
    """Build all plots."""
    return [plot(result.rows) for plot in (_relative_speeds, _step_times, _sent_bytes, _loss_by_step, _loss_by_time)]


def _relative_speeds(rows: Sequence[Row]) -> Figure:
    """Plot each contender's speed relative to no communication, with its 90 % interval."""
    shown = [row for row in rows if row.get("kept_share") is not None]
    above = numbers([0.0 if row["kept_high"] is None else row["kept_high"] - row["kept_share"] for row in shown])
    below = numbers([0.0 if row["kept_low"] is None else row["kept_share"] - row["kept_low"] for row in shown])
    whiskers = {"type": "data", "symmetric": False, "array": above, "arrayminus": below, "thickness": 2}
    bars = _bar_trace(shown, [row["kept_share"] for row in shown], "relative speed", THROUGHPUT_COLOR, "%{x:.3f}")
    data = [bars | {"showlegend": False, "error_x": whiskers}] if shown else []
    layout: dict[str, Any] = _bar_layout("speed relative to no communication")
    layout["xaxis"] |= {"range": [0, 1.15], "tickformat": ".0%"}
    line = {"color": "#d55e00", "width": 2, "dash": "dash"}
    layout["shapes"] = [
        {"type": "line", "x0": GOAL_SHARE, "x1": GOAL_SHARE, "y0": 0, "y1": 1, "yref": "paper", "line": line}
    ]
    caption = "Longer is better; 100 % is the speed without any communication. The whiskers are the 90 % interval, the"
    caption += f" dashed line is the goal, {GOAL_SHARE:.0%}. A bar without whiskers has too few trials for an interval."
    return Figure("kept", "How much of the speed is kept", caption, data, layout, height=_plot_height(shown))


def _step_times(rows: Sequence[Row]) -> Figure:
    """Plot the median step time, split into compute and communication."""
    shown = [row for row in rows if row.get("step_s") is not None]
    limit_s, data = next((row["step_s"] for row in shown if row["contender"] == "none"), None), []
    if limit_s is not None:
        parts = (("computing", PHASE_COLORS["backward"]), ("communication overhead", PHASE_COLORS["stall"]))
        seconds = [[min(row["step_s"], limit_s) for row in shown], [max(0.0, row["step_s"] - limit_s) for row in shown]]
        for (name, color), values in zip(parts, seconds, strict=True):
            data.append(_bar_trace(shown, values, name, color, "%{x:.3s}s"))
    layout = _bar_layout("seconds per step", barmode="stack")
    caption = "Shorter is better. Each bar shows the step without communication, then the communication overhead."
    return Figure("step", "Step time breakdown", caption, data, layout, height=_plot_height(shown))


def _sent_bytes(rows: Sequence[Row]) -> Figure:
    """Plot the bytes sent per host and step, as counted by the network interface and as reported by each contender."""
    shown = [row for row in rows if row.get("said_bytes")]
    data = []
    for name, key, color in (("interface counters", "wire_bytes", BYTES_COLOR), ("said", "said_bytes", "#999999")):
        if any(row.get(key) for row in shown):
            data.append(_bar_trace(shown, [row.get(key) or 0.0 for row in shown], name, color, "%{x:.3s}B"))
    layout = _bar_layout("bytes per step", barmode="group")
    layout["xaxis"] |= {"type": "log", "tickformat": "~s", "dtick": "D2"}
    caption = "Shorter is better; the axis is logarithmic. Counters include headers and acknowledgements."
    return Figure("bytes", "Bytes sent per host", caption, data, layout, height=_plot_height(shown) + 20 * len(shown))


def _loss_by_step(rows: Sequence[Row]) -> Figure:
    """Plot validation loss against steps."""
    shown = [row for row in rows if row["curve"]]
    data = [loss_trace(label(row["label"], 40), row["curve"], n, "at step %{x}") for n, row in enumerate(shown)]
    caption = "Lower is better. All contenders saw the same batches and differ only in how gradients were synchronized."
    return Figure("loss-steps", "Loss after equal steps", caption, data, axes("step", "validation loss"))


def _loss_by_time(rows: Sequence[Row]) -> Figure:
    """Plot validation loss against time, using each contender's median step time on the rate-limited links."""
    shown = [row for row in rows if row["curve"] and row.get("step_s") is not None]
    curves = [[(step * row["step_s"], loss) for step, loss in row["curve"]] for row in shown]
    data = [loss_trace(label(row["label"], 40), curves[n], n, "at second %{x}") for n, row in enumerate(shown)]
    times = [curve[-1][0] for curve in curves]
    layout = axes("seconds of training", "validation loss")
    caption = (
        "Lower and further left is better. These are the same losses, plotted against time on the rate-limited links."
    )
    if times and max(times) > 3 * sorted(times)[len(times) // 2]:
        layout["xaxis"]["range"] = [0, 3 * sorted(times)[len(times) // 2]]
        caption += f" The axis is truncated: the slowest curve ends after {format_seconds(max(times))}."
    return Figure("loss-time", "Loss after equal time", caption, data, layout)


def _bar_trace(rows: Sequence[Row], values: Sequence[float], name: str, color: str, hover: str) -> dict[str, Any]:
    wrapped = [textwrap.wrap(str(row["label"]), LABEL_COLUMNS) for row in rows]
    return {
        "type": "bar",
        "orientation": "h",
        "name": name,
        "x": numbers(values),
        "y": ["<br>".join(label(line, 2 * LABEL_COLUMNS) for line in lines) for lines in wrapped],
        "marker": {"color": color, "line": {"width": 0}},
        "hovertemplate": f"{name} {hover}<extra></extra>",
    }


def _bar_layout(x_title: str, **more: Any) -> dict[str, Any]:
    layout = {**axes(x_title, ""), "bargap": 0.3, **more}
    layout["yaxis"] |= {"autorange": "reversed", "type": "category", "dtick": 1}
    return layout


def _plot_height(rows: Sequence[Row]) -> int:
    return FRAME_PX + ROW_PX * max(2, len(rows))


def loss_trace(name: str, points: Sequence[Sequence[float]], number: int, where: str, **line: Any) -> dict[str, Any]:
    """Draw the `number`th loss curve of a plot. `where` describes the x value in the tooltip."""
    return {
        "type": "scatter",
        "mode": "lines+markers",
        "name": name,
        "x": numbers([x for x, _ in points]),
        "y": numbers([loss for _, loss in points]),
        "line": {"color": LINE_COLORS[number % len(LINE_COLORS)], "width": 2, **line},
        "hovertemplate": f"{name}<br>%{{y:.4f}} {where}<extra></extra>",
    }
