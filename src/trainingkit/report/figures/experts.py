"""Plot the load of a mixture's experts."""

from __future__ import annotations

import numpy as np

from trainingkit.core.records import EXPERTS_EVENT
from trainingkit.report.figures import style
from trainingkit.report.figures.style import Figure, axes, numbers
from trainingkit.report.rundata import RunData
from trainingkit.report.summary import finite_or_none

_LINES = (("most", "busiest expert", style.VALIDATION_COLOR), ("least", "idlest expert", style.TRAIN_COLOR))


def expert_load(run: RunData) -> Figure:
    """Plot the largest and the smallest share of any expert. The figure has no data for other models."""
    events = sorted((each for each in run.events if each.event == EXPERTS_EVENT), key=lambda each: each.attempt)
    details = {event.step: event.detail for event in events}  # A later attempt replaces a step that it has repeated.
    steps = sorted(details)
    data = []
    for key, name, color in _LINES if steps else ():
        shares = np.array([finite_or_none(details[step].get(key)) for step in steps], dtype=np.float64)
        line = {"type": "scatter", "mode": "lines+markers", "name": name, "line": {"color": color, "width": 2}}
        data.append(line | {"x": steps, "y": numbers(shares)})
    caption = "Tokens per expert since the previous point, over all layers. At an even load, both lines are at 1."
    layout = axes("step", "times an equal share", rangemode="tozero")
    return Figure("experts", "Load of the experts", caption, data, layout, height=280)
