"""Measure model parallelism: numerical parity, memory, pipeline bubble, and the planner's prediction.

Four CPU workers train small decoders with data, fully sharded, tensor and pipeline parallelism.

Examples:
  trainingkit bench parallel --json parallel.json
  trainingkit bench parallel --minutes 3 --page parallel.html
  trainingkit bench parallel --links --json links.json
  trainingkit bench parallel --rescore links.json
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings
from trainingkit_lab.bench.result import Result
from trainingkit_lab.bench.workers import TimeLimit


class ParallelSettings(Settings):
    """The options of `bench parallel`."""

    minutes: float = 6.0
    """Total time limit. Measurements that do not fit are skipped and named."""
    links: bool = False
    """Instead, compare calibrated plans with measured steps on two netlab hosts at 10, 100 and 1000 Mbit/s."""
    rescore: Path | None = None
    """Measure nothing, and score the current planner against the measurements in a result of --links."""


def measure(settings: ParallelSettings, context: Context) -> tuple[Any, TimeLimit]:
    """Measure device meshes on this host, or parallel layouts across hosts with `--links`. `--rescore` skips both."""
    if settings.rescore is not None:
        return None, TimeLimit(None)
    from trainingkit_lab.bench.suite.parallel.links import measure_links
    from trainingkit_lab.bench.suite.parallel.meshes import measure_meshes

    limit = TimeLimit(settings.minutes)
    return (measure_links if settings.links else measure_meshes)(limit, context.show), limit


def summarize(settings: ParallelSettings, outcome: tuple[Any, TimeLimit]) -> Result:
    """Build the result of whichever measurement ran."""
    from trainingkit_lab.bench.suite.parallel.link_scores import rescore, score_links

    measured, limit = outcome
    if settings.rescore is not None:
        return rescore(settings.rescore)
    if settings.links:
        return limit.annotate(score_links(measured), "link rates")
    from trainingkit_lab.bench.suite.parallel.meshes import summarize_meshes

    return limit.annotate(summarize_meshes(measured), "jobs and trials")


BENCHMARK = Benchmark(ParallelSettings, measure, summarize, smallest="--minutes 4")
