"""Compare the predictions of `trainingkit plan` with published training runs, and time its search.

Errors are averaged per source first, so that a source with many rows counts once. They are deterministic, so both
bounds of a check equal its value.

Examples:
  trainingkit bench planner --json planner.json
  trainingkit bench planner --file runs.csv --page planner.html
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings
from trainingkit_lab.bench.result import Check, Result, make_check, make_result

if TYPE_CHECKING:
    from trainingkit_lab.plan_score import Score

PUBLISHED_RUNS = Path("benchmarks") / "data" / "published_runs.csv"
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


class PlannerSettings(Settings):
    """The options of `bench planner`."""

    file: Path | None = None
    """CSV with the columns of benchmarks/data/published_runs.csv. Default: that file, below the current folder or in
    the source tree of this command, together with unseen_runs.csv beside it."""


@dataclass(frozen=True)
class Scores:
    """The planner's accuracy, and the CPU time and size of a layout search for GPT-3 175B on 1,024 A100s.

    `unseen` covers sources that were not used to set the constants. Their runs count towards coverage, and their errors
    are reported separately.
    """

    main: Score
    unseen: Score | None
    search_s: float
    search_layouts: int


def measured_runs() -> Path:
    """Return the path of the CSV file of published training runs. The file may not exist."""
    candidates = (root / PUBLISHED_RUNS for root in (Path(), Path(__file__).parents[5]))
    return next((file for file in candidates if file.is_file()), PUBLISHED_RUNS)


def measure(settings: PlannerSettings, context: Context) -> Scores:
    """Score the files and time the search. Raise `DataError` if a file is unreadable or invalid."""
    from trainingkit.planner.cluster import cluster_of
    from trainingkit.planner.layout import TrainingJob
    from trainingkit.planner.models import find_model
    from trainingkit.planner.search import Space, search
    from trainingkit_lab.plan_score import score_file

    def score(file: Path, part: str) -> Score:
        return score_file(file, show=lambda done: context.show(Status(part, done)))

    main = score(settings.file or measured_runs(), "scoring")
    job = TrainingJob(find_model("gpt3-175b"), 2048, 1536)
    cluster = cluster_of({"gpu": "a100-80g", "nodes": 128, "per_node": 8})
    began_s = time.process_time()
    layouts = search(job, cluster, Space(), top=10).considered
    search_s = time.process_time() - began_s
    unseen = measured_runs().with_name("unseen_runs.csv")
    has_unseen = settings.file is None and unseen.is_file()
    return Scores(main, score(unseen, "scoring unseen sources") if has_unseen else None, search_s, layouts)


def summarize(settings: PlannerSettings, scores: Scores) -> Result:
    """Build the checks and one row per source."""
    score, unseen = scores.main, scores.unseen
    values = {**score.checks, "search_s": scores.search_s}
    checks = [_check(name, values[name], score) for name in ("mape_factor", *GOALS) if not math.isnan(values[name])]
    checks += _coverage_checks([score] if unseen is None else [score, unseen])
    facts = {name: value for name, value in score.facts.items() if name != "sweeps" and not _is_nan(value)}
    facts |= {"file": (settings.file or PUBLISHED_RUNS).name, "search_layouts": scores.search_layouts}
    notes = [*NOTES, *(f"Excluded: {name} ({source}): {why}." for name, source, why in score.excluded)]
    rows = _source_rows(score)
    if unseen is not None:
        rows += [{**row, "source": f"unseen: {row['source']}"} for row in _source_rows(unseen)]
        facts |= {f"unseen_{name}": unseen.checks[name] for name in UNSEEN if not _is_nan(unseen.checks[name])}
        figures = ", ".join(f"{name} {unseen.checks[name]:.3f}" for name in UNSEEN)
        about = f"On {len(unseen.predictions)} runs from {len(unseen.sources)} unseen sources: {figures}."
        notes.insert(0, f"{about} Of the checks above, only coverage includes these runs.")
    return make_result("planner", checks=checks, rows=rows, facts=facts, notes=notes)


def _check(name: str, value: float, score: Score) -> Check:
    goal = FACTOR_GOAL + score.facts["floor"] if name == "mape_factor" else GOALS[name]
    unit = {"search_s": "s", "oom_called_fit": "rows"}.get(name, "ratio")
    return make_check(name, value, f"<= {goal:.4f}", unit=unit)


def _coverage_checks(scores: list[Score]) -> list[Check]:
    """Check that the error bars are neither too narrow nor too wide."""
    from trainingkit_lab.plan_score.results import coverage

    values = {
        "coverage": coverage([run for score in scores for run in score.predictions]),
        "mem_coverage": coverage([peak for score in scores for peak in score.memory]),
    }
    return [
        make_check(name + suffix, value, goal)
        for name, value in values.items()
        if not math.isnan(value)
        for suffix, goal in COVERAGE_GOALS.items()
    ]


def _source_rows(score: Score) -> list[dict[str, Any]]:
    """Return one row per source by decreasing error, followed by their mean."""
    rows = [{k: _round_if_float(v) for k, v in row.items()} for row in sorted(score.sources, key=lambda r: -r["stock"])]
    mean = {"source": "mean of sources", "rows": len(score.predictions), "stock": score.checks["mape_stock"]}
    mean |= {"factored": score.checks["mape_factor"], "loso": score.checks["mape_loso"]}
    mean |= {"mem": score.checks["mem_mape"], "trivial": score.facts["trivial"]}
    mean |= {"coverage": score.checks["coverage_by_source"]}
    return [*rows, {k: _round_if_float(v) for k, v in mean.items()}]


def _round_if_float(value: Any) -> Any:
    if _is_nan(value):
        return None
    return round(value, 4) if isinstance(value, float) else value


def _is_nan(value: Any) -> bool:
    return isinstance(value, float) and math.isnan(value)


BENCHMARK = Benchmark(PlannerSettings, measure, summarize, smallest="")
