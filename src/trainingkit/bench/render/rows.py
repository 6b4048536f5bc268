"""Choose the table layout that suits a benchmark result."""

from __future__ import annotations

from trainingkit.bench.benchmark import find_renderer
from trainingkit.bench.render.headline_tables import headline_tables
from trainingkit.bench.render.minutes_tables import minutes_tables
from trainingkit.bench.render.tables import rows_table
from trainingkit.bench.result import Result
from trainingkit.report.tables import Table


def has_minutes(result: Result) -> bool:
    """Return whether the result comes from the time-to-loss benchmark."""
    return any("steps_to_loss" in row for row in result.rows)


def row_tables(result: Result) -> list[Table]:
    """Build the tables for a result's rows."""
    if (tables := find_renderer(result, "tables")) is not None:
        return tables(result)
    if result.bench == "headline":
        return headline_tables(result)
    if has_minutes(result):
        return minutes_tables(result)
    return [rows_table(result)]
