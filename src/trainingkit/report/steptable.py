"""Merge the step records of all ranks into one table of arrays, with a row per step.

Its long columns can be downsampled for plotting in a way that preserves their extremes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from trainingkit.core.records import PHASES, EvalRecord, EventRecord, StepRecord
from trainingkit.report.rundata import RankData, RunData

Floats = NDArray[np.float64]

MAX_POINTS = 2000


@dataclass(frozen=True)
class StepTable:
    """One row per step, or per sampled step of a large run. All arrays are [rows].

    Args:
        step: int64, ascending.
        attempt: int64, the attempt that took the step.
        time_s: Unix time at the end of the step.
        elapsed_s: seconds of training until the end of the step; pauses between attempts do not count.
        loss: mean over ranks weighted by their tokens; NaN when the loss of a rank with tokens was not finite.
        tokens: summed over ranks.
        step_s: mean over ranks.
        tokens_per_s: all ranks' tokens divided by the slowest rank's seconds.
        wire_bytes: sent per rank, mean over ranks.
        committed: bool; False when a rank aborted the step.
        phases, hidden: mean seconds over ranks by phase, for the phases that occur, in the order of PHASES.
        weight: int64, the number of steps that the row stands for. It is 1 unless the steps are sampled.
    """

    step: NDArray[np.int64]
    attempt: NDArray[np.int64]
    time_s: Floats
    elapsed_s: Floats
    loss: Floats
    tokens: Floats
    step_s: Floats
    tokens_per_s: Floats
    wire_bytes: Floats
    committed: NDArray[np.bool_]
    phases: dict[str, Floats]
    hidden: dict[str, Floats]
    weight: NDArray[np.int64]

    def __len__(self) -> int:
        return len(self.step)

    @property
    def step_count(self) -> int:
        """The number of steps that the rows stand for."""
        return int(self.weight.sum())

    @property
    def row_name(self) -> str:
        """What a caption calls a row."""
        return "step" if self.step_count == len(self) else "sampled step"

    def total(self, values: Floats) -> float:
        """Sum a column over all steps. For sampled steps, this is an estimate."""
        return float((values * self.weight).sum())


def phase_names(tables: Sequence[dict[str, float]]) -> list[str]:
    """Return the phases with nonzero time in the order of `PHASES`, followed by unknown ones."""
    seen = {name for table in tables for name, seconds in table.items() if seconds > 0}
    return [name for name in PHASES if name in seen] + sorted(seen - set(PHASES))


def complete_phases(record: StepRecord) -> dict[str, float]:
    """Return the record's phase times, with the unaccounted rest of `step_s` added to `other`."""
    rest = record.step_s - sum(record.phases.values())
    if rest <= 1e-3 * record.step_s:
        return record.phases
    return {**record.phases, "other": record.phases.get("other", 0.0) + rest}


def build_for_run(run: RunData) -> StepTable:
    """Merge a run's steps. In a large run, the tokens of the sampled ranks are scaled up to all ranks."""
    table = build(run.sampled_ranks, is_sampled=run.sample is not None)
    if run.sample is None:
        return table
    world_sizes = {start.attempt: start.world_size for start in run.starts}
    counts = Counter(record.step for rank in run.sampled_ranks for record in rank.steps)
    rows = zip(table.step.tolist(), table.attempt.tolist(), strict=True)
    scale = np.array([world_sizes.get(attempt, counts[step]) / counts[step] for step, attempt in rows])
    # Ranks count different tokens if their batches are balanced, or if several form one replica.
    sampled_tokens = _recent_tokens(run.sampled_ranks, run.sample.recent_steps)
    if sampled_tokens:
        scale *= _recent_tokens(run.ranks, run.sample.recent_steps) / sampled_tokens
    return replace(table, tokens=table.tokens * scale, tokens_per_s=table.tokens_per_s * scale)


def _recent_tokens(ranks: Sequence[RankData], steps: int) -> float:
    """Return the mean tokens per rank in the last steps of the latest attempt."""
    recent = [record for rank in ranks for record in rank.steps[-steps:]]
    attempt = max((record.attempt for record in recent), default=0)
    tokens = [record.tokens for record in recent if record.attempt == attempt]
    return sum(tokens) / max(1, len(tokens))


def build(ranks: Sequence[RankData], *, is_sampled: bool = False) -> StepTable:
    """Merge the ranks' steps. A step that only some ranks have is averaged over those.

    Args:
        is_sampled: Whether gaps between the steps are due to sampling, so that a row also stands for missing steps.
    """
    rows = [record for rank in ranks for record in rank.steps]
    step, index = np.unique(np.array([r.step for r in rows], dtype=np.int64), return_inverse=True)
    count = np.bincount(index, minlength=len(step)).astype(np.float64)

    def total(values: Sequence[float] | Floats) -> Floats:
        return np.bincount(index, weights=np.asarray(values, dtype=np.float64), minlength=len(step)).astype(np.float64)

    tokens = np.array([r.tokens for r in rows], dtype=np.float64)
    loss = np.array([r.loss if isinstance(r.loss, (int, float)) else np.nan for r in rows], dtype=np.float64)
    weight = np.where(total(tokens)[index] > 0, tokens, 1.0) if rows else tokens
    slowest = np.zeros(len(step))
    np.maximum.at(slowest, index, np.array([r.step_s for r in rows], dtype=np.float64))
    attempt = np.zeros(len(step), dtype=np.int64)
    np.maximum.at(attempt, index, np.array([r.attempt for r in rows], dtype=np.int64))
    phases = [complete_phases(r) for r in rows]
    step_s = total([r.step_s for r in rows]) / count
    time_s = total([r.time_s for r in rows]) / count
    steps_per_row = _count_steps_per_row(step, attempt) if is_sampled else np.ones(len(step), dtype=np.int64)
    with np.errstate(divide="ignore", invalid="ignore"):
        rate = np.where(slowest > 0, total(tokens) / slowest, np.nan)
        mean_loss = total(np.where(weight > 0, loss * weight, 0.0)) / total(weight)
    return StepTable(
        step=step,
        attempt=attempt,
        time_s=time_s,
        elapsed_s=_elapsed_seconds(time_s, step_s, attempt, np.diff(step) - 1 if is_sampled else 0),
        loss=np.where(np.isfinite(mean_loss), mean_loss, np.nan),
        tokens=total(tokens),
        step_s=step_s,
        tokens_per_s=rate,
        wire_bytes=total([r.wire_bytes for r in rows]) / count,
        committed=total([0.0 if r.committed else 1.0 for r in rows]) == 0,
        phases=_mean_phase_times(phases, total, count),
        hidden=_mean_phase_times([r.hidden for r in rows], total, count),
        weight=steps_per_row,
    )


def _count_steps_per_row(step: NDArray[np.int64], attempt: NDArray[np.int64]) -> NDArray[np.int64]:
    """Assign the missing steps to the next row. An attempt's first step is slow, so it stands only for itself."""
    counts = np.diff(step, prepend=step[:1] - 1)
    for row in np.flatnonzero(np.diff(attempt)) + 1:
        counts[row - 1] += counts[row] - 1
        counts[row] = 1
    return counts


def elapsed_after(table: StepTable, step: int) -> float:
    """Return the elapsed training time at the end of `step`, for placing events on the time axis."""
    row = int(np.searchsorted(table.step, step, side="right")) - 1
    return float(table.elapsed_s[row]) if row >= 0 else 0.0


def is_between_steps(table: StepTable, record: EvalRecord | EventRecord) -> bool:
    """Return whether an event lies between two steps of the table, so that `elapsed_s` includes its time."""
    row = int(np.searchsorted(table.step, record.step, side="right")) - 1
    around = table.attempt[row : row + 2] if row >= 0 else ()
    return len(around) == 2 and around[0] == around[1] == record.attempt


def _elapsed_seconds(
    time_s: Floats, step_s: Floats, attempt: NDArray[np.int64], skipped: NDArray[np.int64] | int
) -> Floats:
    """Accumulate wall time. After a pause or a backward clock jump, add only the durations of the steps.

    Args:
        skipped: The number of steps between each two rows that sampling has left out.
    """
    if len(time_s) == 0:
        return time_s
    gap = np.diff(time_s)
    usable = (np.diff(attempt) == 0) & (gap > 0)
    return np.cumsum(np.concatenate([step_s[:1], np.where(usable, gap, step_s[1:] + skipped * step_s[:-1])]))


def _mean_phase_times(
    tables: Sequence[dict[str, float]], total: Callable[[list[float]], Floats], count: Floats
) -> dict[str, Floats]:
    return {name: total([table.get(name, 0.0) for table in tables]) / count for name in phase_names(tables)}


def bin_edges(length: int, max_bins: int) -> NDArray[np.int64]:
    """Return the [bins + 1] boundaries of at most `max_bins` nearly equal bins over `length` rows."""
    if length == 0:
        return np.zeros(1, dtype=np.int64)
    size = -(-length // max_bins)
    return np.append(np.arange(0, length, size, dtype=np.int64), length)


def bin_mean(values: Floats, edges: NDArray[np.int64]) -> Floats:
    """Return the mean of each bin's finite values, or NaN for a bin without any."""
    if len(edges) < 2:
        return np.zeros(0)
    finite = np.isfinite(values)
    total = np.add.reduceat(np.where(finite, values, 0.0), edges[:-1])
    count = np.add.reduceat(finite.astype(np.float64), edges[:-1])
    return np.where(count > 0, total / np.maximum(count, 1), np.nan)


def keep_extremes(values: Floats, max_rows: int = MAX_POINTS) -> NDArray[np.int64]:
    """Return up to `max_rows` ascending row indices: all if they fit, otherwise each bin's minimum and maximum.

    A bin without finite values keeps its first row, so that the gap stays visible.
    """
    if len(values) <= max_rows:
        return np.arange(len(values))
    edges = bin_edges(len(values), max_rows // 2)
    low = np.where(np.isfinite(values), values, np.inf)
    high = np.where(np.isfinite(values), values, -np.inf)
    rows = [
        start + pick
        for start, end in pairwise(edges.tolist())
        for pick in (int(np.argmin(low[start:end])), int(np.argmax(high[start:end])))
    ]
    return np.unique(np.array(rows, dtype=np.int64))


def smooth(values: Floats, window: int) -> Floats:
    """Return the centered moving average over `window` rows, ignoring NaN. The window shrinks at the ends."""
    finite = np.isfinite(values)
    total = np.concatenate([[0.0], np.cumsum(np.where(finite, values, 0.0))])
    count = np.concatenate([[0], np.cumsum(finite)])
    rows = np.arange(len(values))
    begin = np.maximum(rows - window // 2, 0)
    end = np.minimum(rows + window // 2 + 1, len(values))
    in_window = count[end] - count[begin]
    return np.where(in_window > 0, (total[end] - total[begin]) / np.maximum(in_window, 1), np.nan)
