"""Read a CSV file of measured training runs."""

from __future__ import annotations

import csv
import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.errors import DataError
from trainingkit.core.files import user_path
from trainingkit.core.textfile import read_text
from trainingkit.planner.score.cells import plain_cells
from trainingkit.planner.score.sheet import read_sheet

NEEDED = ("source", "model", "gpu", "n_gpus", "seq_len", "global_batch", "step_time_s")
LAYOUT_COLUMNS = (
    *("source", "model", "layers", "hidden", "heads", "seq_len", "gpu", "n_gpus", "tp", "pp", "dp", "cp", "ep"),
    *("zero_or_fsdp", "virtual_pp", "micro_batch", "global_batch", "precision", "recompute", "schedule"),
    *("flash", "compile", "sequence_parallel", "tp_overlap", "fp8_scaling", "fused_loss"),
)
"""The columns that must be equal for two rows to be repeats of the same run."""


@dataclass(frozen=True)
class Row:
    """One measured run. Empty cells count as missing, and numbers are parsed on access."""

    cells: Mapping[str, str]

    def text(self, column: str) -> str:
        """Return a cell's text, or "" if it is missing."""
        return (self.cells.get(column) or "").strip()

    def number(self, column: str) -> float | None:
        """Return a cell as a finite number, or None."""
        try:
            value = float(self.text(column))
        except ValueError:
            return None
        return value if math.isfinite(value) else None

    def whole(self, column: str) -> int | None:
        """Return a cell as an integer, or None."""
        value = self.number(column)
        return None if value is None or value != int(value) else int(value)

    @property
    def name(self) -> str:
        """The row's `id` cell."""
        return self.text("id")

    @property
    def source(self) -> str:
        """The publication that reported the run."""
        return self.text("source")

    @property
    def key(self) -> tuple[str, ...]:
        """The values that identify repeats of the same run."""
        return tuple(self.text(column) for column in LAYOUT_COLUMNS)

    @property
    def step_s(self) -> float | None:
        """The measured step time in seconds, derived from throughput and batch size if necessary."""
        direct = self.number("step_time_s")
        if direct is not None:
            return direct if direct > 0 else None
        batch, devices = self.number("global_batch"), self.number("n_gpus")
        tokens, samples, seq = (self.number(c) for c in ("tokens_per_s_per_gpu", "samples_per_s_per_gpu", "seq_len"))
        if batch and devices and tokens and seq:
            return batch * seq / (tokens * devices)
        return batch / (samples * devices) if batch and devices and samples else None


def read_rows(path: Path) -> list[Row]:
    """Read all runs from a CSV file.

    Raises:
        DataError: If the file is unreadable, has no rows or lacks required columns.
    """
    try:
        columns, lines, decimal = read_sheet(read_text(user_path(path), field="FILE"), (*NEEDED, *LAYOUT_COLUMNS))
        rows = [Row(plain_cells(line, decimal)) for line in lines]
    except (OSError, csv.Error) as error:
        raise DataError(
            "The file of measured runs cannot be read.",
            field="FILE",
            found=f"{path}: {error}",
            expected="a CSV file with the columns of published_runs.csv",
            next_step="Choose another file.",
        ) from error
    missing = [column for column in NEEDED if column not in columns]
    if missing or not rows:
        raise DataError(
            "The file has no rows." if not missing else "The file lacks columns.",
            field="FILE",
            found=f"{path}: no " + (", ".join(missing) if missing else "rows"),
            expected="the columns of published_runs.csv, at least " + ", ".join(NEEDED),
            next_step="Add them. Cells with unknown values may be empty.",
        )
    return rows
