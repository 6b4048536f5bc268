"""Compute the report's summary: loss change, speedup, traffic, time per phase and slowest rank."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from trainingkit.core.summary import Speedup
from trainingkit.report.rundata import RankData, RunData
from trainingkit.report.steptable import Floats, StepTable, complete_phases, is_between_steps
from trainingkit.sync.auto.levels import LEVEL_KEY

FLAT_TOLERANCE = 0.01
"""The loss counts as flat if its relative change is below this."""
BALANCE_TOLERANCE = 0.03
"""Ranks count as balanced if their step times excluding stall differ by at most this fraction."""


@dataclass(frozen=True)
class LossChange:
    """The change of the loss over a run.

    Args:
        source: "validation" or "training".
        unit: "bits per byte" or "loss".
        first, last: The initial and final value, or None if it was NaN or Inf.
        best, best_step: The lowest finite value and its step.
        evaluations: The number of evaluations.
        outdated_step: The step of the last validation loss, if training has continued since.
    """

    source: str
    unit: str
    first: float | None
    last: float | None
    best: float | None
    best_step: int
    evaluations: int
    outdated_step: int | None = None

    @property
    def relative(self) -> float | None:
        """The relative change, (last - first) / |first|, or None if it is undefined."""
        if self.first is None or self.last is None or self.first == 0:
            return None
        return (self.last - self.first) / abs(self.first)

    @property
    def direction(self) -> str:
        """One of "fell", "rose", "flat" and "unknown"."""
        change = self.relative
        if change is None:
            return "unknown"
        return "flat" if abs(change) < FLAT_TOLERANCE else "fell" if change < 0 else "rose"


@dataclass(frozen=True)
class TimeShares:
    """The step time by phase, averaged over steps and ranks.

    Args:
        shares: Each phase's fraction of the step time, largest first. They add up to 1.
        total_s: The training time, including work between steps such as evaluation.
        steps_s: The total time within steps.
        evaluation_s: The time spent on evaluations, excluding those before the first step and after the last.
    """

    step_s: float
    shares: dict[str, float]
    total_s: float
    steps_s: float
    evaluation_s: float


@dataclass(frozen=True)
class SnapshotCost:
    """The number of snapshots with a recorded cost, and the total time that training waited for them."""

    count: int
    waited_s: float


@dataclass(frozen=True)
class RankMeans:
    """One rank's mean step timings in seconds. `own_s` is the step time excluding stall."""

    rank: int
    host: str
    step_s: float
    own_s: float
    stall_s: float
    phases: dict[str, float]


@dataclass(frozen=True)
class Comparison:
    """Compares the ranks' step times excluding stall, over the steps that all of them ran.

    Args:
        slowest: The slowest rank, or None if there are fewer than two or all are within `BALANCE_TOLERANCE`.
        ratio: The slowest rank's time divided by the median of the others.
        spread: The slowest rank's time divided by the fastest rank's, minus 1.
        others_stall_s: The other ranks' mean stall per step.
        left_out: The ranks that ran only in earlier attempts, and are not compared.
    """

    ranks: tuple[RankMeans, ...]
    slowest: RankMeans | None
    ratio: float
    spread: float
    others_stall_s: float
    left_out: tuple[int, ...]


def validation_unit(run: RunData) -> str | None:
    """Return the validation metric to show: bits per byte if any evaluation has it, otherwise the loss."""
    for metric in ("bits_per_byte", "loss"):
        if any(e.metrics.get(metric) is not None for e in run.evals):
            return metric
    return "loss" if run.evals else None


def finite_or_none(value: Any) -> float | None:
    """Return `value` as a float if it is a finite number, otherwise None."""
    return float(value) if isinstance(value, (int, float)) and math.isfinite(value) else None


def loss_change(run: RunData, table: StepTable) -> LossChange | None:
    """Compare the first and last validation loss or, with fewer than two evaluations, the training loss.

    The training loss is averaged over the first and the last 5% of the steps. The result is None without steps.
    """
    metric = validation_unit(run)
    if metric is not None and len(run.evals) >= 2:
        values = [finite_or_none(e.metrics.get(metric)) for e in run.evals]
        steps = [e.step for e in run.evals]
        change = _loss_change("validation", metric.replace("_", " "), values, steps, len(values))
        return replace(change, outdated_step=steps[-1]) if len(table) and steps[-1] < table.step[-1] else change
    if len(table) == 0:
        return None
    width = max(1, len(table) // 20)
    ends = [_mean(table.loss[:width]), _mean(table.loss[-width:])]
    return _loss_change("training", "loss", ends, [int(table.step[0]), int(table.step[-1])], len(run.evals))


def _mean(values: np.ndarray) -> float | None:
    """Return the mean of the finite values, or None if there are none."""
    usable = values[np.isfinite(values)]
    return float(usable.mean()) if len(usable) else None


def _loss_change(source: str, unit: str, values: list[float | None], steps: list[int], evaluations: int) -> LossChange:
    known = [(value, step) for value, step in zip(values, steps, strict=True) if value is not None]
    best, best_step = min(known, default=(None, 0), key=lambda pair: pair[0])
    return LossChange(source, unit, values[0], values[-1], best, best_step, evaluations)


def measured_speedup(run: RunData) -> Speedup | None:
    """Return the speedup that the run has measured last with its current hosts."""
    if run.job is not None:
        return run.job.speedup
    start = run.last_start
    events = (event for event in reversed(run.events) if start is None or event.attempt == start.attempt)
    return next(filter(None, map(Speedup.from_event, events)), None)


def has_traffic(run: RunData) -> bool:
    """Return whether traffic was measured. `launch` does not count what a script exchanges itself."""
    return "sent" in run.job.summary if run.job else not run.is_single_process


def sent_bytes(run: RunData, table: StepTable) -> Floats:
    """Return what all ranks have sent until each row. A rank without records counts like the others."""
    world_sizes = {start.attempt: start.world_size for start in run.starts}
    ranks = np.array([world_sizes.get(attempt, len(run.ranks)) for attempt in table.attempt.tolist()])
    return np.cumsum(table.wire_bytes * table.weight * ranks)


def codec_name(run: RunData) -> str:
    """Return the codec of the latest attempt, or "" if none is recorded."""
    if run.job is not None:
        return run.job.summary.get("codec", "")
    start = run.last_start
    if start is None:
        return ""
    # The start record names only the first level of "auto".
    has_switched = any(event.event == "rung" and event.attempt == start.attempt for event in run.events)
    levels = [row.get("value") for row in run.decisions if row.get("choice") == LEVEL_KEY]
    level = next((value for value in reversed(levels) if isinstance(value, dict) and "codec" in value), None)
    if not has_switched or level is None:
        return str(start.sync.get("name", ""))
    period = f" every {level['every']} steps" if "every" in level else ""
    return f"auto, at last {level['codec']}{period}"


def time_shares(run: RunData, table: StepTable) -> TimeShares | None:
    """Return the mean step time by phase, or None if no time was recorded."""
    steps_s = table.total(table.step_s)
    if steps_s <= 0:
        return None
    sums = {name: table.total(seconds) for name, seconds in table.phases.items()}
    total = sum(sums.values()) or 1.0
    shares = {name: value / total for name, value in sorted(sums.items(), key=lambda pair: -pair[1]) if value > 0}
    return TimeShares(
        step_s=steps_s / table.step_count,
        shares=shares,
        total_s=float(table.elapsed_s[-1]),
        steps_s=steps_s,
        evaluation_s=sum(e.seconds for e in run.evals if is_between_steps(table, e)),
    )


def snapshot_cost(run: RunData) -> SnapshotCost:
    """Sum the snapshot costs over all attempts, including repeated steps."""
    recorded_s = [finite_or_none(e.detail.get("waited_s")) for e in run.events if e.event == "snapshot"]
    waited = [seconds for seconds in recorded_s if seconds is not None]
    return SnapshotCost(len(waited), sum(waited))


def compare(run: RunData) -> Comparison:
    """Compare the ranks of the latest attempt over the steps that all of them ran."""
    start = run.last_start
    chosen = [r for r in run.ranks if r.steps and (start is None or r.rank < start.world_size)]
    left_out = tuple(r.rank for r in run.ranks if r.steps and start is not None and r.rank >= start.world_size)
    shared = set.intersection(*({s.step for s in r.steps} for r in chosen)) if chosen else set()
    ranks = tuple(_rank_means(r, shared or {s.step for s in r.steps}) for r in chosen)
    if len(ranks) < 2:
        return Comparison(ranks, None, 1.0, 0.0, 0.0, left_out)
    slowest = max(ranks, key=lambda r: r.own_s)
    others = [r for r in ranks if r is not slowest]
    typical_s, fastest_s = statistics.median(r.own_s for r in others), min(r.own_s for r in others)
    spread = slowest.own_s / fastest_s - 1 if fastest_s > 0 else 0.0
    return Comparison(
        ranks=ranks,
        slowest=slowest if spread > BALANCE_TOLERANCE else None,
        ratio=slowest.own_s / typical_s if typical_s > 0 else 1.0,
        spread=spread,
        others_stall_s=statistics.fmean(r.stall_s for r in others),
        left_out=left_out,
    )


def _rank_means(rank: RankData, step_numbers: set[int]) -> RankMeans:
    steps = [s for s in rank.steps if s.step in step_numbers]
    sums: dict[str, float] = {}
    for record in steps:
        for name, seconds in complete_phases(record).items():
            sums[name] = sums.get(name, 0.0) + seconds
    phases = {name: seconds / len(steps) for name, seconds in sums.items()}
    step_s = sum(s.step_s for s in steps) / len(steps)
    stall_s = phases.get("stall", 0.0)
    return RankMeans(rank.rank, rank.host, step_s, step_s - stall_s, stall_s, phases)
