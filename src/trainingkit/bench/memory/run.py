"""Run the memory benchmark. Prediction, training and training under a budget each use a separate process."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Sequence
from typing import Any

from trainingkit.bench.jobs import run_here
from trainingkit.bench.memory.recipes import (
    BUDGET,
    BUDGETS,
    PRETRAINED,
    RECIPES,
    STAGES_BUDGET,
    WHOLE_RUN,
    WHOLE_RUN_BUDGET,
    WHOLE_RUNS,
    result_file_name,
)
from trainingkit.bench.result import Check, Result, known, make_check, make_result
from trainingkit.bench.stats import Interval, median_interval
from trainingkit.bench.time_limit import TimeLimit
from trainingkit.core.status import Pace, Show, ignore
from trainingkit.core.units import format_bytes
from trainingkit.launch.jobfolder import job_folder

WORKER = "trainingkit.bench.memory.worker"
PREDICTIONS, PEAKS = 0.15, 0.35
"""The fractions of the benchmark's time by which these phases are complete."""
EACH = "smallest and largest over the recipes"
NOTES = [
    "Peak memory is measured per process and excludes the memory used after imports.",
    "peak_error is |predicted / measured - 1|, the worst of all recipes.",
    f"peak_bytes is the peak per parameter of the larger of two workers that fully train {PRETRAINED} with fp32 "
    "AdamW on batches of 2 x 64 tokens: loading, five steps, three evaluations and two snapshots.",
    f"budget_kept is the fraction of recipes in which no worker ever exceeds the budget. The budget is {BUDGET:.0%} of "
    f"the unconstrained peak; {STAGES_BUDGET:.0%} for the ResNet, whose first stage holds most activations and must "
    f"recompute them all at once; and {WHOLE_RUN_BUDGET:.0%} for SmolLM2, whose memory is mostly weights and states.",
    "budget_cost is the step time with the budget divided by the step time without it, in alternating trials of the "
    "small recipes.",
]


def run(
    *, recipes: Sequence[str], rounds: int, minutes: float | None = None, command: str, show: Show = ignore
) -> Result:
    """Run the benchmark. After Ctrl-C or the time limit, return a partial result.

    Args:
        recipes: Names from `recipes.NAMES`.
        rounds: The number of timed trials with and without the budget.
        minutes: The time limit, or None for no limit.

    Raises:
        ClusterError: If a worker failed.
        KeyboardInterrupt: If interrupted before the first recipe was measured.
    """
    pace = Pace(show)
    predicted: dict[str, dict[str, Any]] = {}
    peaks: dict[str, int] = {}
    budgets: dict[str, dict[str, Any]] = {}
    sizes: list[Check] = []
    alone = [name for name in recipes if _workers(name) == 1]
    with TimeLimit(minutes) as limit:
        pace("predictions", 0.0)
        predicted = _measure_separately(recipes, predict=True)
        pace("steps without a budget", PREDICTIONS)
        peaks |= {name: measured["peak"] for name, measured in _measure_separately(alone, predict=False).items()}
        for name in (name for name in recipes if name not in alone):
            pace(f"without a budget: {name}", PREDICTIONS + (PEAKS - PREDICTIONS) * len(peaks) / len(recipes))
            measured = _measure_on_all_workers(name, budget=None)
            peaks[name] = measured["peak"]
            if name in WHOLE_RUNS:
                sizes.append(_size_check(name, measured["peak"] / measured["parameters"]))
        for number, name in enumerate(recipes):
            pace(f"within a budget: {name}", PEAKS + (1 - PEAKS) * number / len(recipes))
            budget = round(BUDGETS.get(name, BUDGET) * peaks[name])
            budgets[name] = {"budget": budget, **_measure_on_all_workers(name, budget=budget, rounds=rounds)}
    if not peaks:
        raise KeyboardInterrupt
    rows = [
        _row(name, predicted[name], peaks[name]) | _budget_columns(budgets.get(name))
        for name in recipes
        if name in peaks
    ]
    turns = [turn for measured in budgets.values() for turn in measured.get("turns", ())]
    result = make_result(
        "memory",
        command=command,
        checks=sizes + _checks(rows, _ratios(turns), recipe_count=len(recipes)),
        rows=rows,
        facts={"budget": {name: BUDGETS.get(name, BUDGET) for name in recipes}},
        notes=NOTES,
    )
    return limit.noted(result, "recipes and budgets")


def _size_check(name: str, size: float) -> Check:
    run = WHOLE_RUNS[name]
    return make_check(
        run.check, Interval(size, size, size), f"<= {run.goal}", unit="bytes per parameter", bounds="one run"
    )


def _checks(rows: Sequence[dict[str, Any]], ratios: Sequence[float], *, recipe_count: int) -> list[Check]:
    """Build the checks. A budget that was not measured does not count as met."""
    errors = [abs(row["error"]) for row in rows]
    checks = [make_check("peak_error", Interval(max(errors), min(errors), max(errors)), "<= 0.1", bounds=EACH)]
    share = sum(row.get("kept", 0) for row in rows) / recipe_count
    checks.append(make_check("budget_kept", Interval(share, share, share), ">= 1", bounds="of all recipes"))
    if ratios:
        checks.append(make_check("budget_cost", median_interval(ratios), "<= 1.34"))
    return checks


def _measure_separately(recipes: Sequence[str], *, predict: bool) -> dict[str, dict[str, Any]]:
    """Measure each recipe in its own process. They run concurrently, which does not affect their memory."""
    if not recipes:
        return {}
    with job_folder(json.dumps({"recipes": recipes, "predict": predict})) as folder:
        run_here(WORKER, folder, workers=len(recipes))
        files = [folder.path / result_file_name(rank) for rank in range(len(recipes))]
        return {name: json.loads(file.read_text("utf-8")) for name, file in zip(recipes, files, strict=True)}


def _workers(name: str) -> int:
    settings = WHOLE_RUN if name in WHOLE_RUNS else RECIPES[name][1]
    return next((int(text.partition("=")[2]) for text in settings if text.startswith("workers=")), 1)


def _ratios(turns: Sequence[tuple[float, float]]) -> list[float]:
    """Return each round's step time under the budget, relative to that without activation checkpointing."""
    return [within / unconstrained for within, unconstrained in turns]


def _measure_on_all_workers(name: str, *, budget: int | None, rounds: int = 0) -> dict[str, Any]:
    """Run one recipe on all its workers, and return the measurements of the one with the highest peak."""
    with job_folder(json.dumps({"recipe": name, "budget": budget, "rounds": rounds})) as folder:
        run_here(WORKER, folder, workers=_workers(name))
        ranks = [
            json.loads((folder.path / result_file_name(rank)).read_text("utf-8")) for rank in range(_workers(name))
        ]
    return max(ranks, key=lambda measured: measured["peak"])


def _row(name: str, predicted: dict[str, Any], peak: int) -> dict[str, Any]:
    parts = sorted(predicted["parts"].items(), key=lambda part: -part[1])
    return {
        "recipe": name,
        "predicted": format_bytes(predicted["peak"]),
        "measured": format_bytes(peak),
        "error": round(predicted["peak"] / peak - 1, 3),
        "most_of_it": ", ".join(f"{part} {format_bytes(size)}" for part, size in parts[:4]),
    }


def _budget_columns(measured: dict[str, Any] | None) -> dict[str, Any]:
    """Return the columns that describe a recipe's run under a budget, if there was one."""
    if measured is None:
        return {}
    row = {"budget": format_bytes(measured["budget"])}
    if "refused" in measured:
        return row | {"peak_within_it": measured["refused"], "kept": 0}
    cost = statistics.median(_ratios(measured["turns"])) if measured.get("turns") else math.nan
    return row | {
        "peak_within_it": format_bytes(measured["peak"]),
        "kept": int(measured["peak"] <= measured["budget"]),
        "blocks_again": measured["again"],
        "cost": known(round(cost, 2)),
    }
