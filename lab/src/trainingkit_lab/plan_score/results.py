"""The results of scoring: predictions, measurements, and how many of the runs lie within their error bars."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any, NamedTuple

from trainingkit.planner.error_bars import ErrorBar, Verdict, error_bar, memory_verdict
from trainingkit_lab.plan_score.rows import Row

KINDS = {
    "dense": "dense decoders without FSDP",
    "fsdp": "dense decoders with FSDP alone",
    "fsdp_tp": "dense decoders with FSDP and model parallelism",
    "moe": "mixtures of experts",
    "encoder_vision": "encoders and vision models",
}
"""Describes each result of `run_kind`."""


class ExcludedRow(NamedTuple):
    """A row that has a measured step time but cannot be predicted."""

    name: str
    source: str
    why: str


@dataclass(frozen=True)
class PredictedRow:
    """A run's measured and predicted step time. `low_s` to `high_s` is the range over its unreported settings."""

    row: Row
    measured_s: float
    predicted_s: float
    low_s: float
    high_s: float
    traits: dict[str, float]
    kind: str

    @property
    def bar_s(self) -> tuple[float, float]:
        """The error bar of the predicted step time in seconds, fitted without this run's own publication."""
        bar = error_bar("time", self.kind, without=self.row.source)
        return self.predicted_s * bar.low, self.predicted_s * bar.high

    @property
    def covered(self) -> bool:
        """Whether the measurement lies within the error bar."""
        low, high = self.bar_s
        return low <= self.measured_s <= high

    @property
    def error(self) -> float:
        """Signed relative error of the prediction."""
        return self.predicted_s / self.measured_s - 1.0


@dataclass(frozen=True)
class MemoryRow:
    """A row's predicted and measured peak memory. `measured_gib` is None after an OOM or if it was not reported.

    `predicted_gib` counts what the source measured, and `total_gib` everything on the device.
    """

    row: Row
    measured_gib: float | None
    predicted_gib: float
    total_gib: float
    capacity_gib: float
    oom: bool
    kind: str

    @property
    def bar(self) -> ErrorBar:
        """The error bar of the predicted memory, fitted without this run's own publication."""
        return error_bar("memory", self.kind, without=self.row.source)

    @property
    def low_gib(self) -> float:
        """The lower end of the error bar of `total_gib`."""
        return self.total_gib * self.bar.low

    @property
    def high_gib(self) -> float:
        """The upper end of the error bar of `total_gib`."""
        return self.total_gib * self.bar.high

    @property
    def covered(self) -> bool | None:
        """Whether the measurement lies within the error bar, or None without a measurement."""
        if not self.measured_gib:
            return None
        return self.bar.low <= self.measured_gib / self.predicted_gib <= self.bar.high

    @property
    def verdict(self) -> Verdict:
        """Whether the run is predicted to fit, to be tight or not to fit."""
        return memory_verdict(self.total_gib, self.high_gib, self.capacity_gib)

    @property
    def fits(self) -> bool:
        """Whether the planner predicts that the run fits in memory."""
        return self.verdict == "fits"


@dataclass(frozen=True)
class Score:
    """The complete result of scoring. `checks` holds the summary statistics under their benchmark names."""

    checks: dict[str, float]
    sources: list[dict[str, Any]]
    excluded: list[ExcludedRow]
    predictions: list[PredictedRow]
    memory: list[MemoryRow]
    facts: dict[str, Any] = field(default_factory=dict)
    kinds: list[dict[str, Any]] = field(default_factory=list)


def coverage(runs: Sequence[PredictedRow | MemoryRow]) -> float:
    """Return the fraction of measurements that lie within their error bar, or NaN if there are none."""
    covered = [run.covered for run in runs if run.covered is not None]
    return fmean(covered) if covered else math.nan


def by_kind(predictions: Sequence[PredictedRow], memory: Sequence[MemoryRow]) -> list[dict[str, Any]]:
    """Return, per quantity and kind of run, the error bar and the fraction of measurements that lie within it."""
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
