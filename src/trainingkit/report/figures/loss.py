"""Plot the training and validation loss against steps and time, with marks for events."""

from __future__ import annotations

import statistics
from typing import Any

import numpy as np

from trainingkit.report.figures.marks import mark_traces, marks_of
from trainingkit.report.figures.style import NOTHING, TRAIN_COLOUR, VALIDATION_COLOUR, Figure, axes, numbers
from trainingkit.report.rundata import RunData
from trainingkit.report.series import MAX_POINTS, keep_extremes, smooth
from trainingkit.report.steptable import StepTable, place
from trainingkit.report.summary import finite_or_none, validation_unit

_MARK_AXIS = {"overlaying": "y", "range": [0, 1], "visible": False, "fixedrange": True}


def loss_against_step(run: RunData, table: StepTable) -> Figure:
    """Plot the loss against the step number."""
    return _figure(run, table, "loss-step", "Loss against step", "step", against_time=False)


def loss_against_time(run: RunData, table: StepTable) -> Figure:
    """Plot the loss against training time, excluding pauses between attempts."""
    return _figure(run, table, "loss-time", "Loss against time", "seconds of training", against_time=True)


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


def _figure(run: RunData, table: StepTable, name: str, title: str, x_title: str, *, against_time: bool) -> Figure:
    unit, scale = unit_scale(run)
    x = table.elapsed_s if against_time else table.step.astype(np.float64)
    data = _training(x, table.loss * scale, unit) + _validation(run, table, unit, against_time)
    if data:
        data += mark_traces(marks_of(table, run.events), against_time=against_time)
    layout = axes(x_title, unit) | {"yaxis2": _MARK_AXIS}
    if not against_time:
        layout["xaxis"]["tickformat"] = "d"
    empty = "Every loss was NaN or Inf, so there is no curve to draw." if len(table) else NOTHING
    return Figure(name, title, _caption(table, unit, against_time), data, layout, empty)


def _training(x: np.ndarray, y: np.ndarray, unit: str) -> list[dict[str, Any]]:
    if not np.isfinite(y).any():
        return []
    rows = keep_extremes(y)
    single = len(rows) < 20
    raw = _line(x[rows], y[rows], "training", f"training {unit}")
    if single:
        return [raw | {"mode": "lines+markers", "line": {"color": TRAIN_COLOUR, "width": 2}}]
    raw |= {"line": {"color": TRAIN_COLOUR, "width": 1}, "opacity": 0.4, "name": "training, each step"}
    trend = smooth(y, max(5, len(y) // 40))
    shown = np.arange(0, len(y), -(-len(y) // MAX_POINTS))
    bold = _line(x[shown], trend[shown], "training, trend", f"trend of training {unit}")
    return [raw, bold | {"line": {"color": TRAIN_COLOUR, "width": 2.5}}]


def _line(x: np.ndarray, y: np.ndarray, name: str, hover: str) -> dict[str, Any]:
    template = f"{hover} %{{y}}<br>at %{{x}}<extra></extra>"
    shape = {"type": "scatter", "mode": "lines", "name": name, "hovertemplate": template}
    return shape | {"x": numbers(x, 7), "y": numbers(y)}


def _validation(run: RunData, table: StepTable, unit: str, against_time: bool) -> list[dict[str, Any]]:
    metric = validation_unit(run)
    if metric is None or all(finite_or_none(e.metrics.get(metric)) is None for e in run.evals):
        return []
    xs = [place(table, e.step) if against_time else float(e.step) for e in run.evals]
    ys = [e.metrics.get(metric) for e in run.evals]
    line = _line(
        np.array(xs), np.array([np.nan if finite_or_none(y) is None else y for y in ys], dtype=np.float64), "", ""
    )
    return [
        line
        | {
            "mode": "lines+markers",
            "name": "validation",
            "line": {"color": VALIDATION_COLOUR, "width": 2},
            "marker": {"size": 9, "symbol": "circle", "line": {"width": 1, "color": "#ffffff"}},
            "hovertemplate": f"validation {unit} %{{y}}<br>at %{{x}}<extra></extra>",
        }
    ]


def _caption(table: StepTable, unit: str, against_time: bool) -> str:
    text = "Lower is better. Training is the mean over ranks, weighted by their tokens; the trend is a moving mean."
    if against_time:
        text = "The same curves against training time, excluding pauses between attempts."
    elif unit == "bits per byte":
        text += " Training loss is converted to the unit of validation, bits per byte."
    if len(table) > MAX_POINTS:
        text += f" The faint line shows the minimum and maximum of every {-(-len(table) // (MAX_POINTS // 2))} steps."
    return text
