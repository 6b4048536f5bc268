"""Present the result of `bench efficiency`: one waterfall chart, and a table for each workload and link."""

from __future__ import annotations

import math
from functools import partial

from trainingkit.report.tables import Table
from trainingkit_lab.bench.render import (
    Cell,
    Row,
    bounds_cell,
    cell,
    make_table,
    markdown_table,
    svg_document,
    svg_text,
)
from trainingkit_lab.bench.result import Result
from trainingkit_lab.bench.suite.efficiency.pretraining import CASE

OUR_COLOR = "#0072b2"
RIVAL_COLOR = "#8c8c8c"
CHART = "efficiency.svg"
PANEL_WIDTH, LEFT, PLOT_WIDTH, ROW_HEIGHT, PANEL_HEIGHT, TOP = 520, 150, 215, 21, 292, 40
GAIN_COLOR, LOSS_COLOR = "#009e73", "#d55e00"
METHOD = "Times are composed from measured loss curves, step times and recovery times. The axes are logarithmic."
GAP_NOTE = (
    "Beyond half of one host's time, two hosts spend {gap_startup_s:.0f} s outside the steps, {gap_tokens_s:.0f} s on "
    "extra tokens, {gap_waiting_s:.0f} s on waiting, {gap_updates_s:.0f} s on updates and {gap_other_s:.0f} s on the "
    "rest of the steps."
)


def waterfalls(result: Result) -> list[list[Row]]:
    """Group the ablation's result rows by workload and link. Each group starts with its baseline."""
    groups: dict[tuple[str, str], list[Row]] = {}
    for row in (row for row in result.rows if row["case"] != CASE):
        groups.setdefault((row["case"], row["link"]), []).append(row)
    return list(groups.values())


def describe_setting(baseline: Row) -> str:
    """Return the title of an ablation, which names its workload and link rate."""
    return f"{baseline['title']} at {baseline['rate'].removesuffix('mbit')} Mbit/s"


def describe_bounds(result: Result) -> str:
    """Return a sentence that explains the error bounds of the speedups."""
    if (seeds := result.facts["seeds"]) == 1:
        return "There is one seed, so the ranges cover only the 90% intervals of the step times."
    return f"The ranges cover {seeds} seeds and the 90% intervals of the step times."


def format_factor(row: Row) -> str:
    """Format a row's speedup, with its lower and upper bounds if they differ."""
    digits = 2 if row["factor"] < 10 else 1 if row["factor"] < 100 else 0
    bounds = bounds_cell("factor", digits)(row)
    has_range = bounds != "-" and not math.isclose(row["factor_low"], row["factor_high"])
    return f"{row['factor']:.{digits}f}x" + (f" ({bounds})" if has_range else "")


def _speedup_label(row: Row) -> str:
    if "factor" not in row:
        return row["note"]
    if not row["reached"]:
        return "misses the target"
    if row["kind"] == "stage" and row["factor"] <= 1:
        return f"no gain: {row['factor']:.2f}x"
    return "" if row["kind"] == "baseline" else format_factor(row)


def tables(result: Result) -> list[Table]:
    """Build one table for each ablation, and one for the end-to-end pretraining runs."""
    columns: dict[str, Cell] = {
        "stage": lambda row: {"stage": "+ ", "rival": "Rival: "}.get(row["kind"], "") + row["name"],
        "setting": lambda row: row.get("note", "") if "factor" in row else "",
        "steps": cell("steps", "{:.1f}".format),
        "step": cell("step_s", "{:.3g} s".format),
        "failures": cell("slowdown", lambda slowdown: f"+{slowdown - 1:.1%}"),
        "machine-seconds": cell("machine_s", "{:,.1f}".format),
        "factor": _speedup_label,
    }
    if result.facts["price_per_hour"]:
        columns["cost"] = cell("price", "{:.3g}".format)
        columns["per million tokens"] = cell("price_per_million_tokens", "{:.3g}".format)
    if result.facts["watts"]:
        columns["energy (estimate)"] = cell("estimated_wh", "{:.3g} Wh".format)
    composed = [make_table(describe_setting(rows[0]), columns, rows, _table_note(rows)) for rows in waterfalls(result)]
    whole: list[Row] = [row for row in result.rows if row["case"] == CASE]
    return [_pretraining_table(whole), *composed] if whole else composed


def _pretraining_table(rows: list[Row]) -> Table:
    def both(key: str, form: str) -> Cell:
        return lambda row: " / ".join(cell(prefix + key, form.format)(row) for prefix in ("", "other_"))

    def interval(key: str, form: str) -> Cell:
        def show(row: Row) -> str:
            value, low, high = (cell(key + suffix, form.format)(row) for suffix in ("", "_low", "_high"))
            text = ("" if row["other_reached"] else "over ") + value + ("" if low == "-" else f" ({low} to {high})")
            return text if row["reached"] else "misses the target"

        return show

    columns: dict[str, Cell] = {
        "ours / other": lambda row: f"{row['name']} / {row['against']}",
        "bits per byte": both("bits_per_byte", "{:.3f}"),
        "seconds": both("seconds", "{:.0f}"),
        "speedup": interval("factor", "{:.2f}"),
        "in training alone": interval("train_factor", "{:.2f}"),
        "tokens saved": interval("tokens_saved", "{:.0%}"),
    }
    settings = {
        row[name]: row[key] for row in rows for name, key in (("name", "setting"), ("against", "other_setting"))
    }
    notes = [f"{name}: {setting}." for name, setting in settings.items() if setting]
    notes += ["At {link}, fp32 DDP waits for {waits:.0%} of its step.".format(**rows[-1])] if "link" in rows[-1] else []
    notes += [GAP_NOTE.format(**row) for row in rows if row.get("gap_waiting_s") and row["reached"]]
    return make_table("Pretraining, from launch to exit", columns, rows, " ".join(notes))


def _table_note(rows: list[Row]) -> str:
    baseline, total = rows[0], next(row for row in rows if row["kind"] == "total")
    note = (
        f"Composed times to a loss of {baseline['target']}. The baseline waits for {baseline['waits']:.0%} of its step."
    )
    if "whole_s" in total:
        note += (
            " Run whole and without failures, the first seed's steps took {whole_s:.1f} s against {composed_s:.1f} s "
            "composed, and ended at a loss of {whole_loss:.3f}."
        ).format(**total)
    return note


def markdown(result: Result, number: int) -> list[str]:
    """Return the chart, and the tables under their titles."""
    chart = [f"![Machine-seconds to the same loss, by technique]({name})" for name in pictures(result, number)]
    return [*chart, *(f"### {table.title}\n\n{markdown_table(table)}" for table in tables(result))]


def pictures(result: Result, number: int) -> dict[str, str]:
    """Return the chart by its file name, unless no waterfall is complete."""
    name = CHART.replace(".", f"-{number + 1}.") if number else CHART
    return {name: waterfall_svg(result)} if waterfalls(result) else {}


def waterfall_svg(result: Result) -> str:
    """Draw the waterfalls in two columns."""
    panels = waterfalls(result)
    width, height = 2 * PANEL_WIDTH, TOP + PANEL_HEIGHT * math.ceil(len(panels) / 2) + 40
    title = (
        "Machine-seconds to the same validation loss, on two unequal CPU hosts with a failure every "
        f"{result.facts['failure_minutes']:g} minutes"
    )
    parts = [svg_text(12, 26, title, size=16, weight="bold")]
    for number, rows in enumerate(panels):
        shift = f"translate({PANEL_WIDTH * (number % 2)} {TOP + PANEL_HEIGHT * (number // 2)})"
        parts += [f'<g transform="{shift}">', *_waterfall_panel(rows), "</g>"]
    legend = (METHOD, f"{describe_bounds(result)} A technique with a pale bar or none was not kept.")
    parts += [svg_text(12, height - 26 + 16 * line, text, size=12) for line, text in enumerate(legend)]
    return svg_document(width, height, parts)


def _waterfall_panel(rows: list[Row]) -> list[str]:
    """Draw a waterfall chart, in which each bar shows how one technique changes the cost in machine-seconds."""
    bars, rival = [row for row in rows if row["kind"] != "rival"], next(row for row in rows if row.get("best"))
    values = [row["machine_s"] for row in (*bars, rival) if row.get("reached") or row["kind"] != "stage"]
    low, high = min(values) / 2, max(values)
    bottom, small = 48 + ROW_HEIGHT * len(bars), partial(svg_text, size=11)

    def x(seconds: float) -> float:
        return LEFT + PLOT_WIDTH * math.log(seconds / low) / math.log(high / low)

    parts = [svg_text(12, 20, describe_setting(rows[0]), size=14, weight="bold")]
    parts.append(small(12, 37, f"The baseline waits for {rows[0]['waits']:.0%} of its step."))
    leads = (1,) if high > 300 * low else (1, 3) if high > 20 * low else (1, 2, 5)
    for tick in (tick for power in range(-3, 9) for lead in leads if low <= (tick := lead * 10.0**power) <= high):
        parts.append(f'<path d="M{x(tick):.1f} 46V{bottom}" stroke="#e0e0e0"/>')
        parts.append(small(x(tick), bottom + 13, f"{tick:,g}", anchor="middle"))
    for number, row in enumerate(bars):
        top, is_stage = 48 + ROW_HEIGHT * number, row["kind"] == "stage"
        weight, text = "normal" if is_stage else "bold", _speedup_label(row)
        if row["kind"] == "baseline":
            text = f"{row['machine_s']:,.1f} machine-s"
        parts.append(svg_text(LEFT - 8, top + 13, row["name"], size=12, weight=weight, anchor="end"))
        parts.append(svg_text(LEFT + PLOT_WIDTH + 8, top + 13, text, size=11, weight=weight))
        if row.get("reached") or not is_stage:
            start, end = sorted((x(row["machine_s"]), x(row["machine_s"] * row["factor"]) if is_stage else LEFT))
            color = GAIN_COLOR if row["factor"] > 1 else LOSS_COLOR
            color = {"baseline": RIVAL_COLOR, "total": OUR_COLOR}.get(row["kind"], color)
            size = f'x="{start:.1f}" y="{top + 1}" width="{max(1.5, end - start):.1f}" height="16"'
            parts.append(f'<rect {size} fill="{color}" fill-opacity="{1 if row.get("kept", True) else 0.45}"/>')
    parts.append(f'<path d="M{x(rival["machine_s"]):.1f} 44V{bottom + 2}" stroke="#222222" stroke-dasharray="4 3"/>')
    caption = f"Dashed: {rival['name']}, the strongest stock rival. Its factor: {_speedup_label(rival)}."
    return [*parts, small(12, bottom + 32, caption)]
