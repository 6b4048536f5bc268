"""Compute regret: how much slower the planner's chosen layout is than the best measured one.

A sweep is a set of layouts that one source measured with the same model, device count, sequence length, batch size and
precision. Repeated runs are reduced to their median. Regret is reported for the top choice and the best of the top
three.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import mean, median
from typing import Any

from trainingkit.planner.score.rows import Row

SWEEP_COLUMNS = (
    "source",
    "params_b",
    "layers",
    "hidden",
    "heads",
    "gpu",
    "n_gpus",
    "seq_len",
    "global_batch",
    "precision",
)
MIN_LAYOUTS = 4
"""The minimum number of layouts for a sweep to be scored."""
SWEEPS = ("vTrain ground truth (multi-node)", "BigScience BLOOM")


def sweeps(items: Sequence[tuple[Row, float, float]]) -> list[dict[str, Any]]:
    """Group (row, measured, predicted) items into sweeps, and return each sweep's name, layouts and regrets."""
    groups: dict[tuple[str, ...], dict[tuple[str, ...], list[tuple[float, float]]]] = defaultdict(
        lambda: defaultdict(list)
    )
    for row, measured, predicted in items:
        if row.source.startswith(SWEEPS):
            groups[tuple(row.text(column) for column in SWEEP_COLUMNS)][row.key].append((measured, predicted))
    return [_score_sweep(same, layouts) for same, layouts in groups.items() if len(layouts) >= MIN_LAYOUTS]


def _score_sweep(same: tuple[str, ...], layouts: dict[tuple[str, ...], list[tuple[float, float]]]) -> dict[str, Any]:
    pairs = [(median(m for m, _ in found), mean(p for _, p in found)) for found in layouts.values()]
    best = min(measured for measured, _ in pairs)
    ranked = [measured for measured, _ in sorted(pairs, key=lambda pair: pair[1])]
    return {
        "source": same[0],
        "model": f"{same[1]} B, {same[2]} layers, {same[4]} heads, {same[6]} GPUs, batch {same[8]}",
        "layouts": len(pairs),
        "top1": ranked[0] / best - 1,
        "top3": min(ranked[:3]) / best - 1,
    }


def mean_regret(found: Sequence[dict[str, Any]], which: str) -> float:
    """Average the regret within each source, then over sources."""
    by_source: dict[str, list[float]] = defaultdict(list)
    for sweep in found:
        by_source[sweep["source"]].append(sweep[which])
    return mean(mean(values) for values in by_source.values()) if by_source else 0.0
