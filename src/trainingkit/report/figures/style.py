"""Shared figure layout, colorblind-safe colors and text escaping."""

from __future__ import annotations

import html
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

PHASE_COLORS = {
    "input": "#8c5a2b",
    "forward": "#56b4e9",
    "backward": "#0072b2",
    "encode": "#009e73",
    "wire": "#e69f00",
    "decode": "#f0e442",
    "stall": "#d55e00",
    "update": "#cc79a7",
    "other": "#999999",
}
"""The Okabe-Ito palette plus brown. Adjacent phases in a stack differ in both lightness and hue."""
PHASE_PATTERNS = {"input": ".", "stall": "/"}
"""Hatching for the two phases in which a rank waits, so that they are recognizable without color."""
UNKNOWN_COLOR = "#bbbbbb"
NO_DATA = "The run recorded nothing to draw here."
TRAIN_COLOR = "#0072b2"
VALIDATION_COLOR = "#d55e00"
THROUGHPUT_COLOR = "#009e73"
HOST_COLOR = "#56b4e9"
BYTES_COLOR = "#e69f00"
REFERENCE_COLOR = "#7f7f7f"
TEXT_COLOR = "text"
"""A placeholder color that the report's script replaces with the text color of the light or dark theme."""


@dataclass(frozen=True)
class Figure:
    """One plot.

    Args:
        name: The id of its HTML element.
        title, caption: Plain text. The caption explains what is plotted and what to look for.
        data: The Plotly traces, or an empty list if there is nothing to plot.
        empty: The text to show if `data` is empty.
        height: The height in pixels.
    """

    name: str
    title: str
    caption: str
    data: list[dict[str, Any]]
    layout: dict[str, Any] = field(default_factory=dict)
    empty: str = NO_DATA
    height: int = 340


def phase_color(phase: str) -> str:
    """Return a phase's color, or gray for an unknown phase."""
    return PHASE_COLORS.get(phase, UNKNOWN_COLOR)


def phase_marker(phase: str) -> dict[str, Any]:
    """Return the Plotly marker for a phase's bars."""
    marker: dict[str, Any] = {"color": phase_color(phase), "line": {"width": 0}}
    if phase in PHASE_PATTERNS:
        hatch = {"shape": PHASE_PATTERNS[phase], "fgcolor": "#ffffff", "fgopacity": 0.75, "size": 5, "solidity": 0.25}
        marker["pattern"] = {**hatch, "fillmode": "overlay"}
    return marker


def label(text: object, max_length: int = 160) -> str:
    """Escape Plotly markup in a text, and shorten it with an ellipsis if it is long."""
    line = " ".join(str(text).split())
    shortened = line if len(line) <= max_length else line[: max_length - 1] + "…"
    return html.escape(shortened, quote=False)


def numbers(values: Iterable[float], digits: int = 5) -> list[float | None]:
    """Round to `digits` significant digits. NaN and Inf become None, which Plotly draws as a gap."""
    return [float(f"{v:.{digits}g}") if np.isfinite(v) else None for v in values]


def axes(x: str, y: str, **y_options: Any) -> dict[str, Any]:
    """Return the layout common to all figures. The report's script sets the text and grid colors."""
    # Plotly's default would label 0.0002 seconds as "200µ".
    common = {"automargin": True, "zeroline": False, "exponentformat": "e", "minexponent": 6}
    return {
        "margin": {"l": 8, "r": 8, "t": 8, "b": 8},
        "hovermode": "closest",
        "legend": {"orientation": "h", "x": 0, "y": 1.02, "yanchor": "bottom", "traceorder": "normal"},
        "xaxis": {"title": {"text": x, "standoff": 8}, **common},
        "yaxis": {"title": {"text": y, "standoff": 8}, **common, **y_options},
    }


def step_ticks(steps: np.ndarray) -> dict[str, Any]:
    """Return the options of an axis whose ticks are whole step numbers."""
    is_short = len(steps) > 0 and steps[-1] - steps[0] <= 10
    return {"tickformat": "d", **({"dtick": 1} if is_short else {})}


def amount_format(largest: float, digits: int) -> str:
    """Return a d3 format for amounts up to `largest`: "12k" for large ones, but "0.8" instead of "800m"."""
    return f".{digits}~{'s' if largest >= 1000 else 'r'}"


def capped_range(values: np.ndarray) -> tuple[float, float] | None:
    """Return an axis range that clips outliers such as a slow first step, or None if there are none."""
    finite = values[np.isfinite(values)]
    if len(finite) < 5:
        return None
    typical, largest = float(np.quantile(finite, 0.95)), float(finite.max())
    return (0.0, 1.25 * typical) if 0 < 2.0 * typical < largest else None
