"""Compare runs by their loss against steps, time and bytes, to judge a codec or a layout.

A faster step is worth little if it learns less. The comparison therefore also says what each run has needed for the
same loss: the lowest one that all of them have reached.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np

from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes, format_plural, format_seconds
from trainingkit.core.version import __version__
from trainingkit.report import sentences, steptable, summary
from trainingkit.report.figures import style
from trainingkit.report.figures.curves import unit_scale
from trainingkit.report.figures.style import Figure
from trainingkit.report.page import render_template
from trainingkit.report.rundata import RunData, read_run
from trainingkit.report.status import RunStatus, build_status
from trainingkit.report.steptable import MAX_POINTS, Floats, StepTable
from trainingkit.report.tables import Table

Cost = Literal["steps", "seconds", "bytes"]
COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9")
DASHES = ("solid", "dash", "dot", "dashdot")
MIN_TREND_STEPS = 5
TREND_WINDOWS = 40
"""The training loss is averaged over a window that fits this often into the shortest run."""


@dataclass(frozen=True)
class ComparedRun:
    """One run of a comparison.

    Args:
        costs: What the run has spent until each row of `table`. It lacks "bytes" if the traffic is unknown.
    """

    name: str
    data: RunData
    table: StepTable
    status: RunStatus
    costs: dict[Cost, Floats]

    @staticmethod
    def read(run: RunFolder, name: str) -> ComparedRun:
        """Read a run folder in which any file may be missing."""
        data = read_run(run)
        table = steptable.build_for_run(data)
        costs: dict[Cost, Floats] = {"steps": table.step.astype(np.float64), "seconds": table.elapsed_s}
        if data.job is None or summary.has_traffic(data):
            costs["bytes"] = summary.sent_bytes(data, table)
        return ComparedRun(name, data, table, build_status(data, steptable.build(data.ranks)), costs)

    def cost_at(self, cost: Cost, steps: Floats) -> Floats:
        """Return what the run has spent after these steps, which may be fractional."""
        if cost == "steps":
            return steps
        first = self.costs["steps"][0] - 1  # Nothing is spent before the first recorded step.
        return np.interp(steps, [first, *self.costs["steps"]], [0.0, *self.costs[cost]])


@dataclass(frozen=True)
class Curve:
    """A run's finite losses, and the steps after which they were measured."""

    run: ComparedRun
    steps: Floats
    losses: Floats

    def step_reaching(self, target: float) -> float:
        """Return where the line through the losses first falls to `target`, which must not be below all of them."""
        row = int(np.argmax(self.losses <= target))
        if row == 0:
            return float(self.steps[0])
        return float(np.interp(target, self.losses[[row, row - 1]], self.steps[[row, row - 1]]))


class RunComparison:
    """The curves and tables of several runs, in the order given."""

    def __init__(self, runs: Sequence[RunFolder]) -> None:
        self.runs = [ComparedRun.read(run, name) for run, name in zip(runs, _distinct_names(runs), strict=True)]
        trained = [run for run in self.runs if len(run.table)]
        # Unlike the loss, bits per byte do not depend on the tokenizer.
        has_bits = {summary.validation_unit(run.data) for run in trained} == {"bits_per_byte"}
        metric = "bits_per_byte" if has_bits else "loss"
        curves = [_validation_curve(run, metric) for run in trained]
        source = "validation"
        if not all(len(curve.steps) >= 2 for curve in curves):
            shortest = min(run.table.step_count for run in trained)
            window_steps = max(MIN_TREND_STEPS, shortest // TREND_WINDOWS)
            curves = [_training_curve(run, metric, window_steps) for run in trained]
            source = "training"
        self.measure = f"{source} {metric.replace('_', ' ')}"
        self.curves = [curve for curve in curves if len(curve.steps)]

    def tables(self, price_per_hour: float | None = None) -> list[Table]:
        """Return the totals of each run and, if two have a loss, what each has needed for the same one."""
        totals = self._totals_table(price_per_hour)
        return [totals, self._same_loss_table()] if len(self.curves) >= 2 else [totals]

    def warnings(self) -> list[str]:
        """Return what makes the comparison unfair or incomplete."""
        warnings = []
        starts = [run.data.last_start for run in self.runs if run.data.last_start]
        if len({str(start.data.get("sha256")) for start in starts}) > 1:
            warnings.append("The runs have different data, so their losses may not be comparable.")
        if len({str(start.model.get("parameters")) for start in starts}) > 1:
            warnings.append("The models have different sizes.")
        drawn = {curve.run.name for curve in self.curves}
        for run in self.runs:
            if run.name not in drawn:
                warnings.append(f"{run.name} has no finite loss, so it has no curve.")
            elif run.table.step[0] > 1:
                warnings.append(f"The records of {run.name} begin at step {run.table.step[0]}. Its totals begin there.")
            if run.data.sample is not None:
                warnings.append(f"{run.name} is large, so its totals are estimated from a sample.")
        return warnings

    def plots(self) -> list[Figure]:
        """Return the loss against steps, time and bytes."""
        return [
            self._plot("steps", "Loss against steps", "step", "A higher curve needs more steps for the same loss."),
            self._plot("seconds", "Loss against time", "seconds of training", "Starts and pauses do not count."),
            self._plot("bytes", "Loss against bytes", "sent by all ranks", "Snapshots and inputs do not count."),
        ]

    def render(self, price_per_hour: float | None = None) -> str:
        """Return the comparison as HTML that loads no external resources."""
        plots = self.plots()
        names = [run.name for run in self.runs]
        return render_template(
            "comparison.html",
            plots,
            name=sentences.join_words(names),
            made=sentences.format_timestamp(time.time()),
            tables=self.tables(price_per_hour),
            warnings=self.warnings(),
            plots=plots,
            trainingkit_version=__version__,
        )

    def _totals_table(self, price_per_hour: float | None) -> Table:
        last_losses = {curve.run.name: f"{curve.losses[-1]:.4f}" for curve in self.curves}
        columns = ["run", "state", "codec", "layout", "steps", "time", "sent", self.measure]
        if price_per_hour is not None:
            columns.append("cost")
        rows = []
        for run in self.runs:
            totals: dict[Cost, float] = {cost: float(values[-1]) for cost, values in run.costs.items() if len(values)}
            cells = [run.name, run.status.state, summary.codec_name(run.data) or "-", _describe_layout(run)]
            cells += [_format_cost(cost, totals.get(cost)) for cost in ("steps", "seconds", "bytes")]
            cells.append(last_losses.get(run.name, "-"))
            if price_per_hour is not None:
                cells.append(sentences.format_money(price_per_hour * totals.get("seconds", 0.0) / 3600))
            rows.append(tuple(cells))
        return Table("Whole runs", tuple(columns), tuple(rows))

    def _same_loss_table(self) -> Table:
        target = max(float(curve.losses.min()) for curve in self.curves)
        rows = []
        baseline: dict[Cost, float] = {}
        for curve in self.curves:
            step = np.array([curve.step_reaching(target)])
            needed: dict[Cost, float] = {cost: float(curve.run.cost_at(cost, step)[0]) for cost in curve.run.costs}
            cells = [curve.run.name]
            for cost in ("steps", "seconds", "bytes"):
                cell = _format_cost(cost, needed.get(cost))
                if needed.get(cost) and baseline.get(cost):
                    cell += f" ({needed[cost] / baseline[cost]:.3g}x)"
                cells.append(cell)
            rows.append(tuple(cells))
            baseline = baseline or needed
        note = "This is the lowest loss that all runs have reached, interpolated. Factors compare with the first row."
        title = f"Until the same {self.measure}, {target:.4f}"
        return Table(title, ("run", "steps", "time", "sent"), tuple(rows), note)

    def _plot(self, cost: Cost, title: str, x_title: str, caption: str) -> Figure:
        data = [_trace(curve, cost, index) for index, curve in enumerate(self.curves) if cost in curve.run.costs]
        layout = style.axes(x_title, self.measure)
        layout["showlegend"] = True
        if cost == "bytes":
            largest = max((curve.run.costs[cost][-1] for curve in self.curves if cost in curve.run.costs), default=0)
            layout["xaxis"] |= {"tickformat": style.amount_format(largest, 3), "ticksuffix": "B"}
            if not largest:
                data = []
        return Figure(f"loss-{cost}", title, caption, data, layout)


def _distinct_names(runs: Sequence[RunFolder]) -> list[str]:
    """Name each run by its folder, or if two have the same name, by its path below the folder that holds them all."""
    names = [run.root.name for run in runs]
    if len(set(names)) == len(names):
        return names
    parent = Path(os.path.commonpath([run.root.parent for run in runs]))
    return [str(run.root.relative_to(parent)) for run in runs]


def _validation_curve(run: ComparedRun, metric: str) -> Curve:
    values = {record.step: summary.finite_or_none(record.metrics.get(metric)) for record in run.data.evals}
    finite = {step: value for step, value in values.items() if value is not None}
    return Curve(run, np.array(list(finite), dtype=np.float64), np.array(list(finite.values()), dtype=np.float64))


def _training_curve(run: ComparedRun, metric: str, window_steps: int) -> Curve:
    """Return the trend of the training loss. All runs get the same window, because a wider one has a higher minimum."""
    scale = 1.0
    if metric == "bits_per_byte":
        _, scale = unit_scale(run.data)
    rows = max(1, window_steps * len(run.table) // run.table.step_count)
    trend = steptable.smooth(run.table.loss * scale, rows)
    is_finite = np.isfinite(trend)
    return Curve(run, run.costs["steps"][is_finite], trend[is_finite])


def _trace(curve: Curve, cost: Cost, index: int) -> dict[str, Any]:
    rows = steptable.keep_extremes(curve.losses, MAX_POINTS)
    return {
        "type": "scatter",
        "mode": "lines+markers" if len(rows) < 20 else "lines",
        "name": style.label(curve.run.name, 60),
        "x": style.numbers(curve.run.cost_at(cost, curve.steps[rows]), 7),
        "y": style.numbers(curve.losses[rows]),
        # Dashes keep a curve visible where another one covers it, as with a codec that loses nothing.
        "line": {"color": COLORS[index % len(COLORS)], "dash": DASHES[index % len(DASHES)], "width": 2},
    }


def _describe_layout(run: ComparedRun) -> str:
    start = run.data.last_start
    if start is None:
        return "-"
    workers = format_plural(run.status.workers or start.world_size, "worker")
    text = f"{workers} on {format_plural(run.status.hosts or 1, 'host')}"
    return f"{text}, {start.sync['mesh']}" if "mesh" in start.sync else text


def _format_cost(cost: Cost, value: float | None) -> str:
    if value is None:
        return "-"
    if cost == "steps":
        return f"{value:.0f}"
    return format_seconds(value) if cost == "seconds" else format_bytes(value)
