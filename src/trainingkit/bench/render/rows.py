"""Choose the table layout that suits a benchmark result."""

from __future__ import annotations

from trainingkit.bench.benchmark import find_renderer
from trainingkit.bench.render.tables import rows_table
from trainingkit.bench.result import Result
from trainingkit.report.tables import Table


def row_tables(result: Result) -> list[Table]:
    """Build the tables for a result's rows."""
    if (tables := find_renderer(result, "tables")) is not None:
        return tables(result)
    return [rows_table(result)]
