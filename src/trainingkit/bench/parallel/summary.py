"""Build the parallelism benchmark's checks and rows."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping
from typing import Any

from trainingkit.bench.parallel.bubble import MICRO_BATCHES, STAGES
from trainingkit.bench.parallel.errors import WORST, errors, worst_error
from trainingkit.bench.parallel.spec import DECODER, LARGE, SAMPLES, SEQ
from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.stats import Interval

GOALS = {
    "parity": "<= 1e-5",
    "peak_share": "<= 0.4",
    "bubble_error": "<= 0.15",
    "plan_error": "<= 0.25",
    "replica_bytes": "<= 0.15",
}
EXACT_BOUNDS = "the value itself"
OVER_RANKS = "minimum and maximum over ranks"
NOTES = [
    "parity: the largest parameter difference between a mesh and a single process after five fp32 SGD steps on the "
    "same micro-batches, relative to the parameter's largest value. The worst mesh is shown.",
    "peak_share: peak memory per rank when sharded across 4 ranks, divided by that of 4 replicas. Imports are "
    "excluded.",
    "bubble_error: the relative error of a stage's idle fraction against the formula (p - 1) / (m + p - 1), for two "
    "single-threaded stages on separate cores.",
    "plan_error: the relative error of the planner's predicted step time against the measured median, for the worst "
    "of six layouts. The planner uses only a probe in the same processes. Four ranks share this host's cores.",
    "replica_bytes: the bytes that a rank sends to the other replica of a 2-way sharded model, relative to an fp32 "
    "ring all-reduce.",
]


def summarise(jobs: Mapping[str, Mapping[str, Any]], *, command: str) -> Result:
    """Build the result from the completed jobs."""
    layouts, bubble = jobs.get("layouts", {}), jobs.get("bubble", {})
    checks = [*_parity(layouts), *_peak(jobs), *_bubble(bubble), *_plan(layouts), *_replicas(layouts)]
    facts = {"timed_model": DECODER, "samples": SAMPLES, "sequence": SEQ, "memory_model": LARGE}
    facts |= {"training": layouts["training"]} if "training" in layouts else {}
    facts |= {"stage_work_s": bubble["work_s"]} if "work_s" in bubble else {}
    notes = (
        NOTES if bubble.get("own_core", True) else [*NOTES, "Both stages shared one core: bubble_error means nothing."]
    )
    return make_result("parallel", command=command, checks=checks, rows=_rows(jobs), facts=facts, notes=notes)


def formula(micro_batches: int, stages: int = STAGES) -> float:
    """Return the theoretical bubble fraction of a pipeline with equal stages."""
    return (stages - 1) / (micro_batches + stages - 1)


def _parity(layouts: Mapping[str, Any]) -> Iterator[Check]:
    if "parity" in layouts:
        worst = max(layouts["parity"].values())
        yield make_check("parity", Interval(worst, worst, worst), GOALS["parity"], bounds=EXACT_BOUNDS)


def _peak(jobs: Mapping[str, Mapping[str, Any]]) -> Iterator[Check]:
    sharded, replicated = (jobs.get(name, {}).get("peak_bytes") for name in ("4 x shard", "4 x replicate"))
    if sharded and replicated:
        value = max(sharded) / max(replicated)
        bounds = Interval(value, min(sharded) / max(replicated), max(sharded) / min(replicated))
        yield make_check("peak_share", bounds, GOALS["peak_share"], bounds=OVER_RANKS)


def _bubble(bubble: Mapping[str, Any]) -> Iterator[Check]:
    judged = MICRO_BATCHES[0]
    idle = bubble.get("idle", {}).get(str(judged))
    if idle:
        yield make_check("bubble_error", errors(formula(judged), idle), GOALS["bubble_error"])


def _plan(layouts: Mapping[str, Any]) -> Iterator[Check]:
    measured = {name: turns for name, turns in layouts.get("measured_s", {}).items() if turns}
    if measured:
        worst = worst_error((layouts["predicted_s"][name], turns) for name, turns in measured.items())
        yield make_check("plan_error", worst, GOALS["plan_error"], bounds=WORST)


def _replicas(layouts: Mapping[str, Any]) -> Iterator[Check]:
    if "replicas" in layouts:
        share = layouts["replicas"]["sent_bytes"] / layouts["replicas"]["fp32_bytes"]
        yield make_check("replica_bytes", Interval(share, share, share), GOALS["replica_bytes"], bounds=EXACT_BOUNDS)


def _rows(jobs: Mapping[str, Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return one row of measurements per mesh."""
    layouts = jobs.get("layouts", {})
    rows: dict[str, dict[str, Any]] = {}
    for name, turns in layouts.get("measured_s", {}).items():
        if turns:
            step_s, predicted_s = statistics.median(turns), layouts["predicted_s"][name]
            rows[name] = {"step_s": step_s, "predicted_s": predicted_s, "of_measured": predicted_s / step_s}
    for name, difference in layouts.get("parity", {}).items():
        rows.setdefault(name, {})["parity"] = difference
    for name, each in jobs.items():
        if "peak_bytes" in each:
            rows.setdefault(name, {})["peak_mb"] = max(each["peak_bytes"]) / 1e6
    for count, idle in jobs.get("bubble", {}).get("idle", {}).items():
        name = f"2 x pipeline, {count} micro-batches"
        rows[name] = {"idle_share": statistics.median(idle), "formula": formula(int(count))}
    return [{"mesh": name, **row} for name, row in rows.items()]
