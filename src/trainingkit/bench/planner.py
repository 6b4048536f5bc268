"""Benchmark the planner's accuracy against a file of runs measured by others, and the speed of its search.

Errors are averaged per source first, so that a source with many rows counts once. They are deterministic, so both
bounds of a check equal its value.
"""

from __future__ import annotations

import math
import time
from pathlib import Path
from typing import Any

from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.stats import Interval
from trainingkit.core.status import Show, Status, ignore
from trainingkit.planner.cluster import cluster_of
from trainingkit.planner.layout import Job
from trainingkit.planner.models import find_model
from trainingkit.planner.score import Score, score_file
from trainingkit.planner.score.results import coverage
from trainingkit.planner.search import Space, search

GOALS = {
    "mape_stock": 0.12,
    "mape_loso": 0.08,
    "mem_mape": 0.08,
    "oom_called_fit": 0.0,
    "fit_refused": 0.10,
    "regret_top1": 0.03,
    "regret_top3": 0.01,
    "search_s": 5.0,
}
FACTOR_GOAL = 0.05
COVERAGE_GOALS = {"": ">= 0.85", "_max": "<= 0.95"}
UNSEEN = ("mape_stock", "mem_mape", "coverage", "mem_coverage")
NOTES = [
    "mape_stock uses the default constants. mape_factor fits one correction factor on each source; its goal is 5 % "
    "plus the repeat floor. mape_loso fits the factors on all other sources.",
    "Each error is averaged per source, then across sources. There are no intervals, so the bounds equal the value.",
    "coverage and mem_coverage are the fractions of runs within error bars that were derived without their source. "
    "The _max checks hold the same values against the upper goal.",
    'fit_refused counts runs that succeeded although the verdict is "does not fit", whether or not their memory was '
    'reported. It does not count "tight".',
    "The software constants (speeds of old libraries, delays of an old pipeline engine) were tuned on "
    "published_runs.csv, so only unseen runs are a fair test.",
]


def run(file: Path, *, command: str, unseen: Path | None = None, show: Show = ignore) -> Result:
    """Score `file` and time the search for GPT-3 175B on 1,024 A100s.

    `unseen` has runs from sources that were not used to set the constants. They count towards coverage, and their
    errors are reported separately.

    Raises:
        DataError: If the file is unreadable or invalid.
    """
    score = score_file(file, show=lambda done: show(Status("scoring", done)))
    seconds, plans = time_search()
    values = {**score.checks, "search_s": seconds}
    judged = [name for name in ("mape_factor", *GOALS) if not math.isnan(values[name])]
    checks = [_check(name, values[name], score) for name in judged]
    facts = {k: v for k, v in score.facts.items() if k != "sweeps" and not _is_nan(v)}
    facts |= {"file": file.name, "search_layouts": plans}
    notes = [*NOTES, *(f"Excluded: {name} ({source}): {why}." for name, source, why in score.excluded)]
    rows, scores = source_rows(score), [score]
    if unseen is not None:
        other = score_file(unseen, show=lambda done: show(Status("scoring unseen sources", done)))
        scores.append(other)
        rows += [{**row, "source": f"unseen: {row['source']}"} for row in source_rows(other)]
        facts |= {f"unseen_{name}": other.checks[name] for name in UNSEEN if not _is_nan(other.checks[name])}
        notes.insert(0, _unseen_note(other))
    checks += _coverage_checks(scores)
    return make_result("planner", command=command, checks=checks, rows=rows, facts=facts, notes=notes)


def _coverage_checks(scores: list[Score]) -> list[Check]:
    """Check that the error bars are neither too narrow nor too wide."""
    values = {
        "coverage": coverage([run for score in scores for run in score.predictions]),
        "mem_coverage": coverage([peak for score in scores for peak in score.memory]),
    }
    return [
        make_check(name + suffix, Interval(value, value, value), goal)
        for name, value in values.items()
        if not math.isnan(value)
        for suffix, goal in COVERAGE_GOALS.items()
    ]


def _unseen_note(score: Score) -> str:
    figures = ", ".join(f"{name} {score.checks[name]:.3f}" for name in UNSEEN)
    return (
        f"On {len(score.predictions)} runs from {len(score.sources)} unseen sources: {figures}. Of the checks above, "
        "only coverage includes these runs."
    )


def time_search() -> tuple[float, int]:
    """Return the CPU seconds of a full single-threaded search, and the number of layouts considered."""
    cluster = cluster_of({"gpu": "a100-80g", "nodes": 128, "per_node": 8})
    job = Job(find_model("gpt3-175b"), 2048, 1536)
    begun = time.process_time()
    result = search(job, cluster, Space(), top=10)
    return time.process_time() - begun, result.considered


def source_rows(score: Score) -> list[dict[str, Any]]:
    """Return one row per source by decreasing error, followed by their mean."""
    rows = [{k: _round_if_float(v) for k, v in row.items()} for row in sorted(score.sources, key=lambda r: -r["stock"])]
    whole = {"source": "mean of sources", "rows": len(score.predictions), "stock": score.checks["mape_stock"]}
    whole |= {"factored": score.checks["mape_factor"], "loso": score.checks["mape_loso"]}
    whole |= {"mem": score.checks["mem_mape"], "trivial": score.facts["trivial"]}
    whole |= {"coverage": score.checks["coverage_by_source"]}
    return [*rows, {k: _round_if_float(v) for k, v in whole.items()}]


def _round_if_float(value: Any) -> Any:
    if _is_nan(value):
        return None
    return round(value, 4) if isinstance(value, float) else value


def _is_nan(value: Any) -> bool:
    return isinstance(value, float) and math.isnan(value)


def _check(name: str, value: float, score: Score) -> Check:
    goal = FACTOR_GOAL + score.facts["floor"] if name == "mape_factor" else GOALS[name]
    unit = {"search_s": "s", "oom_called_fit": "rows"}.get(name, "ratio")
    return make_check(name, Interval(value, value, value), f"<= {goal:.4f}", unit=unit)
