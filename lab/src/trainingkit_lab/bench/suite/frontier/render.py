"""Show the frontier benchmark's result: for each task, a table and a plot of model quality against bits sent.

The plot exists as a figure for the HTML report and as a static SVG file for Markdown pages.
"""

from __future__ import annotations

import html
import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from trainingkit.report.figures.style import TEXT_COLOR, Figure, axes, capped_range, label, numbers
from trainingkit.report.tables import Table
from trainingkit_lab.bench.render import Cell, Row, bounds_cell, cell, make_table, markdown_table, svg_document
from trainingkit_lab.bench.result import Result

ToPixels = Callable[[float, float], tuple[float, float]]

SIDES = {"gradient": ("#0072b2", "circle"), "update": ("#d55e00", "diamond")}
PRESET_COLOR = "#009e73"
"""Marker outline of published presets."""

# The geometry of the SVG plot, in pixels.
WIDTH, HEIGHT = 820, 440
LEFT, RIGHT, TOP, BOTTOM = 60, 20, 40, 50
MAX_GAP_OVER_MEDIAN = 3.0
"""The axis extends to at most this multiple of the median gap. Larger gaps are drawn at the top edge."""
TICKS_X = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 4, 8, 16, 32)
TICKS_Y = 6
LABEL_SIZE = 10
LETTER_WIDTH = 0.6
"""Approximate upper bound of a letter's width, relative to the font size."""
LABEL_FLIP = 0.8
"""Fraction of the plot width beyond which labels go to the left of their dots."""


def tables(result: Result) -> list[Table]:
    """Build one table per task."""
    columns: dict[str, Cell] = {
        "scheme": lambda row: row["label"] + (" (preset)" if row["preset"] else ""),
        "side": cell("side"),
        "bits": cell("bits", "{:.3g}".format),
        "carried bits": cell("carried_bits", "{:.3g}".format),
        "fp32 / bits": cell("ratio", "{:.3g}".format),
        "by seed": _values_by_seed,
        "gap": cell("gap", "{:.2f}".format),
        "90 % interval": bounds_cell("gap", 2),
        "frontier": lambda row: "yes" if row["on_frontier"] else "",
        "codec": lambda row: row["spec"] or "-",
    }
    by_task = []
    for task, rows in _rows_by_task(result).items():
        metric = "validation loss, nats" if rows[0]["metric"] == "loss" else "accuracy, points"
        note = (
            f"By seed: {metric}. The gap is in {rows[0]['unit']}; smaller is better. Rows that name a codec used "
            "TrainingKit's own implementation; normalised rows add `sync.normalise`. Presets follow published "
            "settings, with the differences listed in the notes."
        )
        by_task.append(make_table(_task_title(result, task), columns, rows, note))
    return by_task


def plots(result: Result) -> list[Figure]:
    """Build the HTML report's plot of each task."""
    return [_quality_plot(task, _task_title(result, task), rows) for task, rows in _rows_by_task(result).items()]


def markdown(result: Result, number: int) -> list[str]:
    """Render the settings, plot and table of each task."""
    parts = []
    for task, table in zip(_rows_by_task(result), tables(result), strict=True):
        facts = result.facts.get(task, {})
        about = "; ".join(
            f"{name.replace('_', ' ')} {value}" for name, value in facts.items() if name not in ("title", "data")
        )
        data = "; ".join(f"{name.replace('_', ' ')}: {value}" for name, value in facts.get("data", {}).items())
        picture = f"![Gap against bits, {table.title}]({_picture_name(task, number)})"
        parts += [f"### {table.title}", f"- Settings: {about}\n- Data: {data}", picture, markdown_table(table)]
    return parts


def pictures(result: Result, number: int) -> dict[str, str]:
    """Return the SVG plot of each task by file name."""
    by_task = _rows_by_task(result).items()
    return {_picture_name(task, number): frontier_svg(_task_title(result, task), rows) for task, rows in by_task}


def _picture_name(task: str, number: int) -> str:
    """Return the file name of a task's plot, given the result's zero-based position on the page."""
    return f"frontier-{task}.svg" if number == 0 else f"frontier-{task}-{number + 1}.svg"


def _rows_by_task(result: Result) -> dict[str, list[Row]]:
    """Group the rows by task, keeping their order."""
    groups: dict[str, list[Row]] = {}
    for row in result.rows:
        groups.setdefault(row["task"], []).append(row)
    return groups


def _task_title(result: Result, task: str) -> str:
    """Return a title such as 'decoder: byte decoder on text'."""
    title = result.facts.get(task, {}).get("title")
    return f"{task}: {title}" if title else task


def _values_by_seed(row: Row) -> str:
    digits = 4 if row["metric"] == "loss" else 2
    return ", ".join("diverged" if value is None else f"{value:.{digits}f}" for value in row["values"])


def _quality_plot(task: str, title: str, rows: Sequence[Row]) -> Figure:
    """Plot the quality loss relative to uncompressed training against bits per parameter and step (log scale)."""
    shown = [row for row in rows if row["gap"] is not None]
    data = [_marker_trace(side, [row for row in shown if row["side"] == side]) for side in SIDES]
    data = [trace for trace in data if trace["x"]]
    line = on_frontier(shown)
    if line:
        data.append(_frontier_trace(line))
    unit = rows[0]["unit"] if rows else ""
    layout = axes("bits per parameter and step, one way", f"gap to dense, {unit}")
    layout["xaxis"] |= {"type": "log", "dtick": "D2"}
    caption = "Lower and further left is better. Whiskers are the 90 % interval over the seeds; a green rim is a"
    caption += " published preset. The line joins the schemes that no other beats."
    cut = capped_range(np.array([row["gap"] for row in shown], dtype=np.float64))
    if cut is not None:
        lowest = min(0.0, *(row["gap"] for row in shown))
        layout["yaxis"]["range"] = [lowest - 0.05 * (cut[1] - lowest), cut[1]]
        caption += f" The axis is truncated: the largest gap is {max(row['gap'] for row in shown):.1f} {unit}."
    return Figure(f"frontier-{task}", title, caption, data, layout, height=420)


def on_frontier(rows: Sequence[Row]) -> list[Row]:
    """Return the rows on the Pareto frontier, sorted by bits."""
    return sorted((row for row in rows if row["on_frontier"]), key=lambda row: row["bits"])


def _marker_trace(side: str, rows: Sequence[Row]) -> dict[str, Any]:
    color, symbol = SIDES[side]
    above = [0.0 if row["gap_low"] is None else row["gap_high"] - row["gap"] for row in rows]
    tooltip = "{name}<br>{bits:.3g} bits, 1/{ratio:.3g} of fp32<br>gap {gap:.2f} {unit} over {seeds} seed(s)"
    rims = [PRESET_COLOR if row["preset"] else color for row in rows]
    return {
        "type": "scatter",
        "mode": "markers",
        "name": f"{side} is coded",
        "x": numbers(row["bits"] for row in rows),
        "y": numbers(row["gap"] for row in rows),
        "text": [tooltip.format(**row, name=label(row["label"]), seeds=len(row["gaps"])) for row in rows],
        "hovertemplate": "%{text}<extra></extra>",
        "error_y": {"type": "data", "array": numbers(above), "thickness": 1, "width": 3},
        "marker": {"color": color, "symbol": symbol, "size": 9, "line": {"width": 2, "color": rims}},
    }


def _frontier_trace(rows: Sequence[Row]) -> dict[str, Any]:
    return {
        "type": "scatter",
        "mode": "lines",
        "name": "frontier",
        "x": numbers(row["bits"] for row in rows),
        "y": numbers(row["gap"] for row in rows),
        "line": {"color": TEXT_COLOR, "width": 1.5, "shape": "hv"},
        "hoverinfo": "skip",
    }


def frontier_svg(title: str, rows: Sequence[Row]) -> str:
    """Render the plot of quality loss against bits as a static SVG. Rows of diverged runs are skipped."""
    shown = [row for row in rows if row["gap"] is not None]
    low, high = _gap_range([row["gap"] for row in shown])
    bits = [row["bits"] for row in shown] or [1.0, 32.0]
    left, right = min(bits) / 1.3, max(32.0, *bits) * 1.1
    unit = rows[0]["unit"] if rows else ""

    def place(x: float, y: float) -> tuple[float, float]:
        across = math.log(x / left) / math.log(right / left)
        up = (min(max(y, low), high) - low) / (high - low)
        return LEFT + across * (WIDTH - LEFT - RIGHT), HEIGHT - BOTTOM - up * (HEIGHT - TOP - BOTTOM)

    parts = [
        _text(LEFT, 20, f"{title}: gap to dense ({unit}) against bits per parameter and step", size=14),
        *_svg_grid(place, [x for x in TICKS_X if left <= x <= right], low, high, left),
        _svg_frontier_line(place, on_frontier(shown)),
        *(_svg_marker(place, row) for row in shown),
        *(_text(LEFT + 16 + 130 * n, HEIGHT - 8, f"{side} is coded") for n, side in enumerate(SIDES)),
        *(_svg_dot(LEFT + 8 + 130 * n, HEIGHT - 12, color, "") for n, (color, _) in enumerate(SIDES.values())),
        _text(WIDTH - RIGHT, HEIGHT - 8, "dots at the top edge are off the scale: see the table", anchor="end"),
    ]
    return svg_document(WIDTH, HEIGHT, [part for part in parts if part])


def _gap_range(gaps: Sequence[float]) -> tuple[float, float]:
    """Return the limits of the y axis, which shows the quality loss relative to uncompressed training."""
    ordered = sorted(gaps) or [0.0]
    most = max(1.0, MAX_GAP_OVER_MEDIAN * ordered[len(ordered) // 2])
    low, high = min(0.0, ordered[0]), min(max(1.0, ordered[-1]), most)
    return low - 0.05 * (high - low), high + 0.05 * (high - low)


def _svg_grid(to_pixels: ToPixels, x_ticks: Sequence[float], y_min: float, y_max: float, x_min: float) -> list[str]:
    parts = []
    for x in x_ticks:
        across, bottom = to_pixels(x, y_min)
        parts += [_svg_line(across, TOP, across, bottom), _text(across, bottom + 16, f"{x:g}", anchor="middle")]
    step = _round_tick_spacing((y_max - y_min) / TICKS_Y)
    for number in range(math.ceil(y_min / step), math.floor(y_max / step) + 1):
        _, up = to_pixels(x_min, number * step)
        parts += [_svg_line(LEFT, up, WIDTH - RIGHT, up), _text(LEFT - 6, up + 4, f"{number * step:.3g}", anchor="end")]
    return parts


def _round_tick_spacing(step: float) -> float:
    """Round `step` up to 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(step))
    return next(power * factor for factor in (1, 2, 5, 10) if power * factor >= step * (1 - 1e-9))


def _svg_frontier_line(to_pixels: ToPixels, rows: Sequence[Row]) -> str:
    points = [to_pixels(row["bits"], row["gap"]) for row in rows]
    steps = [corner for (_, height), (x, y) in pairwise(points) for corner in ((x, height), (x, y))]
    corners = [f"{x:.1f},{y:.1f}" for x, y in (*points[:1], *steps)]
    path = f'points="{" ".join(corners)}" fill="none" stroke="#333333" stroke-width="1.5"'
    return f"<polyline {path}/>" if corners else ""


def _svg_marker(to_pixels: ToPixels, row: Row) -> str:
    across, up = to_pixels(row["bits"], row["gap"])
    text = f"{row['label']}: {row['bits']:.3g} bits, gap {row['gap']:.2f} {row['unit']}"
    dot = _svg_dot(across, up, SIDES[row["side"]][0], text)
    return dot + (_svg_label(across, up - 6, row["label"]) if row["on_frontier"] else "")


def _svg_label(x: float, y: float, text: str) -> str:
    """Place a label to the right of its dot, or to the left if it would be clipped."""
    ends = x + 7 + LETTER_WIDTH * LABEL_SIZE * len(text)
    if x > LABEL_FLIP * WIDTH or ends > WIDTH:
        return _text(x - 7, y, text, anchor="end", size=LABEL_SIZE)
    return _text(x + 7, y, text, size=LABEL_SIZE)


def _svg_dot(x: float, y: float, color: str, text: str) -> str:
    title = f"<title>{html.escape(text)}</title>" if text else ""
    return f'<circle cx="{x:.1f}" cy="{y:.1f}" r="4.5" fill="{color}">{title}</circle>'


def _svg_line(x1: float, y1: float, x2: float, y2: float) -> str:
    return f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}" stroke="#dddddd"/>'


def _text(x: float, y: float, text: str, *, anchor: str = "start", size: int = 12) -> str:
    place = f'x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" font-size="{size}"'
    return f'<text {place} fill="#222222">{html.escape(text)}</text>'
