"""Count how many measured runs lie within their error bars, overall and by kind of run."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import Any

from trainingkit.planner.error_bars import KINDS, error_bar
from trainingkit.planner.score.outcome import MemoryRow, PredictedRow


def coverage(runs: Sequence[PredictedRow | MemoryRow]) -> float:
    """Return the fraction of measurements that lie within their error bar, or NaN if there are none."""
    covered = [run.covered for run in runs if run.covered is not None]
    return fmean(covered) if covered else math.nan


def by_kind(predictions: Sequence[PredictedRow], memory: Sequence[MemoryRow]) -> list[dict[str, Any]]:
    """Return the coverage of each measured quantity and kind, with the bar that `plan` shows for it."""
    table = []
    for quantity in ("time", "memory"):
        measured = predictions if quantity == "time" else [peak for peak in memory if peak.measured_gib]
        for kind in KINDS:
            if runs := [run for run in measured if run.kind == kind]:
                low, high = error_bar(quantity, kind)
                counts = {"sources": len({run.row.source for run in runs}), "rows": len(runs)}
                bar = {"bar_low": low, "bar_high": high, "coverage": coverage(runs)}
                table.append({"quantity": quantity, "kind": kind, **counts, **bar})
    return table
