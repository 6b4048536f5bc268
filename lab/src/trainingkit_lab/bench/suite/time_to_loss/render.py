"""Present the time-to-loss result: minutes to the target on each link, the winner's ablation, and the loss curves."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from trainingkit.core.units import format_seconds
from trainingkit.report.figures.style import Figure, axes, label
from trainingkit.report.tables import Table
from trainingkit_lab.bench.render import Cell, Row, bounds_cell, cell, make_table
from trainingkit_lab.bench.result import Result
from trainingkit_lab.bench.suite.network.render import LINE_COLORS, loss_trace

DASHES = ("solid", "dash", "dot")
"""Line styles that distinguish contenders once the colors repeat."""
NOTE = (
    "The target is the mean final validation loss of plain DDP with AdamW. Steps: the median over seeds of the first "
    "crossing, interpolated linearly between evaluations and rounded to whole sync rounds. '> n': a seed missed the "
    "target within n steps, so there is no speedup. Speedup is relative to plain DDP. Its bounds multiply the worst "
    "and best seed by the lower and upper end of the 90 % interval of the step time ratio."
)
ABLATION_NOTE = (
    "The time relative to the winner is the per-seed ratio of steps multiplied by the per-round ratio of step times. "
    "Its bounds combine the worst and best seed with the 90 % interval of the step time ratio. Minutes are separate "
    "medians, so their ratio may differ."
)


def tables(result: Result) -> list[Table]:
    """Build each link's tables of contenders and of the ablation, and the table of synchronizing every 30 steps."""
    columns: dict[str, Cell] = {
        "contender": lambda row: f"{row['label']} (judged)" if row["judged"] else str(row["label"]),
        "run": cell("length", "{} steps".format),
        "final loss": cell("last_loss", "{:.4f}".format),
        "steps to target": _lower_bound_cell("steps_to_loss", "{:.0f}".format),
        "step": cell("step_s", format_seconds),
        "minutes": _lower_bound_cell("minutes", "{:.1f}".format),
        "speedup": cell("speedup", "{:.1f}".format),
        "bounds": bounds_cell("speedup", 1),
        "over bf16 wire": cell("speedup_vs_bf16", "{:.1f}".format),
    }
    compared = {"what": columns["contender"], **{key: columns[key] for key in ("steps to target", "step", "minutes")}}
    compared |= {
        "time vs. winner": _lower_bound_cell("times_judged", "{:.2f}".format),
        "bounds": bounds_cell("times_judged", 2),
    }
    built = []
    for link, rows in _rows_by_link(result).items():
        rho = (result.facts.get("rho_by_link") or {}).get(link)
        title = f"Minutes to the target loss at {link}" + (f", rho {rho:.1f}" if rho is not None else "")
        built.append(make_table(title, columns, rows, NOTE))
        winner = [{**row, "times_judged": 1.0} for row in rows if row["judged"]][:1]
        variants = [row for row in result.rows if row.get("link") == link and row["kind"] == "ablation"]
        if winner and variants:
            built.append(make_table(f"Ablation of the winner, at {link}", compared, winner + variants, ABLATION_NOTE))
    if gaps := [row for row in result.rows if row["kind"] == "every30"]:
        losses = {"dense every step": "dense", "every 30, top 1.56 % in 2 bits": "every30", "gap": "gap"}
        columns = {"rounds": cell("rounds"), **{title: cell(key, "{:.4f}".format) for title, key in losses.items()}}
        note = "Validation loss of the global model."
        built.append(make_table("Loss by rounds, small scale, AdamW", columns, gaps, note))
    return built


def plots(result: Result) -> list[Figure]:
    """Plot the loss curves of all contenders against minutes, for each link."""
    return [_loss_by_minutes(link, rows, result.facts.get("target")) for link, rows in _rows_by_link(result).items()]


def _rows_by_link(result: Result) -> dict[str, list[Row]]:
    rows = [row for row in result.rows if "link" in row and row["kind"] != "ablation"]
    return {link: [row for row in rows if row["link"] == link] for link in dict.fromkeys(row["link"] for row in rows)}


def _lower_bound_cell(key: str, show: Callable[[Any], str]) -> Cell:
    """Format a value, prefixed with '>' if the target was not reached."""
    return lambda row: cell(key, show if row.get("reached") else lambda value: f"> {show(value)}")(row)


def _loss_by_minutes(link: str, rows: Sequence[Row], target: float | None) -> Figure:
    data = []
    for number, row in enumerate(row for row in rows if row["curve"] and row["step_s"] is not None):
        points = [(step * row["step_s"] / 60, loss) for step, loss in row["curve"] if step > 0]
        line = {"width": 3 if row["judged"] else 2, "dash": DASHES[number // len(LINE_COLORS) % len(DASHES)]}
        trace = loss_trace(label(row["label"], 60), points, number, "after %{x:.1f} minutes", **line)
        data.append(trace | {"mode": "lines"})
    layout = axes("minutes of training", "validation loss")
    layout["xaxis"] |= {"type": "log"}
    if target is not None:
        line = {"color": "#333333", "width": 1, "dash": "dash"}
        layout["shapes"] = [
            {"type": "line", "xref": "paper", "x0": 0, "x1": 1, "y0": target, "y1": target, "line": line}
        ]
    caption = (
        "Lower and further left is better; the time axis is logarithmic. Step times were measured on the "
        "rate-limited links. The dashed line is the mean final loss of plain DDP with AdamW. Curves show the first "
        "seed."
    )
    return Figure(f"minutes-{link}", f"Loss against minutes at {link}", caption, data, layout)
