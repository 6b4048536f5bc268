"""`trainingkit plan score`: compare the planner's predictions with measured runs."""

from __future__ import annotations

import json as json_module
import math
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trainingkit.cli.output import print_table, write_file
from trainingkit.cli.plan import StackOptions
from trainingkit.cli.progress import display_progress
from trainingkit.core.status import Status

if TYPE_CHECKING:
    from trainingkit_lab.plan_score import Score


def plan_score(
    file: Path, /, *, json: Path | None = None, rows: bool = False, stack: StackOptions | None = None
) -> int:
    """Compare the planner's predictions with measured training runs from a CSV file.

    The file has the columns of benchmarks/data/published_runs.csv. For an empty cell, all plausible values are tried.
    The software options apply to rows that leave the column of the same name empty.

    `coverage` is the fraction of runs whose step time lies within the error bar. Each error bar is computed only from
    runs of other sources.

    Examples:
      trainingkit plan score published_runs.csv
      trainingkit plan score published_runs.csv --json score.json --rows
      trainingkit plan score our_runs.csv --no-tp-overlap --fused-loss

    Parameters
    ----------
    file
        CSV with a row per measured run.
    json
        Where to write the comparison as JSON.
    rows
        Print each row's measurement and prediction, too.
    """
    from trainingkit_lab.plan_score import score_file

    with display_progress() as show:
        score = score_file(
            file, stack=stack.build() if stack else None, show=lambda done: show(Status("scoring", done))
        )
    try:
        _print_score(score, rows=rows)
    finally:  # Write the file even if the output was piped into `head`
        if json is not None:
            write_file(json, json_module.dumps(score_table(score), indent=1) + "\n", "--json")
            sys.stdout.write(f"Result: {json}\n")
    return 0


def score_table(score: Score) -> dict[str, Any]:
    """Convert a score to JSON-serializable values."""
    return {
        "checks": {name: _nan_to_none(value) for name, value in score.checks.items()},
        "facts": {name: _nan_to_none(value) for name, value in score.facts.items()},
        "sources": score.sources,
        "kinds": score.kinds,
        "excluded": [{"id": one.name, "source": one.source, "why": one.why} for one in score.excluded],
        "rows": [
            {"id": p.row.name, "source": p.row.source, "measured_s": p.measured_s, "predicted_s": p.predicted_s}
            | {"low_s": p.low_s, "high_s": p.high_s, "error": p.error}
            | {"kind": p.kind, "bar_low_s": p.bar_s[0], "bar_high_s": p.bar_s[1], "covered": p.covered}
            for p in score.predictions
        ],
        "memory": [
            {"id": m.row.name, "source": m.row.source, "measured_gib": m.measured_gib, "predicted_gib": m.predicted_gib}
            | {"high_gib": m.high_gib, "capacity_gib": m.capacity_gib, "out_of_memory": m.oom, "called_fit": m.fits}
            | {"kind": m.kind, "low_gib": m.low_gib, "verdict": m.verdict, "covered": m.covered}
            for m in score.memory
        ],
    }


def _nan_to_none(value: Any) -> Any:
    """Replace NaN, which JSON cannot represent, with None."""
    return None if isinstance(value, float) and math.isnan(value) else value


def _print_score(score: Score, *, rows: bool) -> None:
    from trainingkit_lab.plan_score.tables import score_tables

    for table in score_tables(score, rows=rows):
        print_table(table)
