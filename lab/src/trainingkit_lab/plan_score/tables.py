"""Format the planner's accuracy score as tables."""

from __future__ import annotations

import math

from trainingkit.report.tables import Table
from trainingkit_lab.plan_score import Score
from trainingkit_lab.plan_score.results import KINDS


def score_tables(score: Score, *, rows: bool) -> list[Table]:
    """Return the tables on the planner's prediction accuracy, optionally including one of all measured runs."""
    tables = [build(score) for build in (sources_table, kinds_table, sweeps_table, excluded_table, summary_table)]
    return [rows_table(score), *tables] if rows else tables


def sources_table(score: Score) -> Table:
    """List the mean absolute percentage error and worst prediction for each source of measurements, worst first."""
    rows = []
    for row in sorted(score.sources, key=lambda r: -r["stock"]):
        worst = max((p for p in score.predictions if p.row.source == row["source"]), key=lambda p: abs(p.error))
        rows.append(
            (
                row["source"],
                str(row["rows"]),
                _share(row["stock"]),
                _share(row["bias"], signed=True),
                _share(row["factored"]),
                _share(row["loso"]),
                _share(row["trivial"]),
                _share(row["mem"]),
                _share(row["coverage"]),
                f"{worst.row.name} {worst.error:+.0%}",
            )
        )
    columns = (
        "source",
        "rows",
        "stock",
        "bias",
        "own factor",
        "held out",
        "one MFU",
        "memory",
        "coverage",
        "worst row",
    )
    note = (
        "Mean absolute errors of step time. stock: default constants; own factor: one correction factor fitted on "
        "this source; held out: factors fitted on all other sources; one MFU: a single rate per GPU, precision and "
        "recompute setting, fitted in-sample."
    )
    return Table("Step time by source", columns, tuple(rows), note)


def kinds_table(score: Score) -> Table:
    """List the error bar, and the share of measurements within it, for each predicted quantity and kind of run."""
    rows = tuple(
        (
            row["quantity"],
            KINDS[row["kind"]],
            str(row["sources"]),
            str(row["rows"]),
            f"{row['bar_low'] - 1:+.0%} to {row['bar_high'] - 1:+.0%}",
            _share(row["coverage"]),
        )
        for row in score.kinds
    )
    note = "coverage: the fraction of rows within the error bar, derived without the row's source. The target is 90%."
    return Table("Error bars by kind", ("quantity", "kind", "sources", "rows", "error bar", "coverage"), rows, note)


def sweeps_table(score: Score) -> Table:
    """List how much slower the planner's choice is than the best measured layout in each sweep."""
    rows = tuple(
        (s["source"], s["model"], str(s["layouts"]), _share(s["top1"]), _share(s["top3"]))
        for s in score.facts["sweeps"]
    )
    columns = ("source", "sweep", "layouts", "top-1 regret", "top-3 regret")
    return Table(
        "Time lost by following the planner's choice", columns, rows, "" if rows else "No sweep with enough layouts."
    )


def excluded_table(score: Score) -> Table:
    """List the measured runs whose step time cannot be predicted."""
    return Table("Excluded", ("row", "source", "why"), tuple(score.excluded), "" if score.excluded else "Nothing.")


def summary_table(score: Score) -> Table:
    """List the planner's overall accuracy figures and the baselines to compare them with."""
    facts = score.facts
    rows = [(name, f"{value:.0f}" if name.startswith("oom") else _share(value)) for name, value in score.checks.items()]
    rows += [("repeat floor", _share(facts["floor"])), ("baseline: one MFU", _share(facts["trivial"]))]
    rows.append(("excluded", f"{_share(facts['excluded_share'])} of {facts['with_step_time']} with a step time"))
    note = (
        f"Errors are averaged per source, then across sources. {facts['rows_with_repeats']} rows were measured "
        f"repeatedly and differ by up to {facts['widest_repeat']:.2f} times; the repeat floor is the error of "
        "predicting their median."
    )
    return Table("Overall", ("figure", "value"), tuple(rows), note)


def rows_table(score: Score) -> Table:
    """List every measured run on which the planner was scored."""
    rows = tuple(
        (
            p.row.name,
            p.row.text("model"),
            f"{p.measured_s:.4g}",
            f"{p.predicted_s:.4g}",
            f"{p.error:+.1%}",
            f"{p.bar_s[0]:.4g} to {p.bar_s[1]:.4g}",
            "yes" if p.covered else "no",
        )
        for p in score.predictions
    )
    return Table("Rows", ("row", "model", "measured s", "predicted s", "error", "error bar s", "covered"), rows)


def _share(value: float | None, *, signed: bool = False) -> str:
    if value is None or math.isnan(value):
        return "-"
    return f"{value:+.1%}" if signed else f"{value:.1%}"
