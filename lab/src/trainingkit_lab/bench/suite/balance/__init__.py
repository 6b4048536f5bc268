"""Measure the speedup from splitting batches by worker speed on unequal machines.

Local workers are limited to fractions of a core, which needs root and cgroups v1 or v2. By default, four contenders
alternate in the same processes: an equal batch split, a split by measured speed, and the latter with local steps or
with a hidden exchange. The balanced ones are also timed without the slowest worker. Worker speeds change during the
run. On two cores, confidence intervals need about seven minutes per scenario, or less with fewer contenders.

Examples:
  trainingkit bench balance --json balance.json
  trainingkit bench balance --speeds 1:1,3:1 --minutes 2
  trainingkit bench balance --workload chats --speeds 4:4:4:1 --contenders auto --no-stages
  trainingkit bench balance --replicas shard,tensor,pipeline
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass
from typing import Any

from trainingkit.core.status import ProgressEstimator
from trainingkit_lab.bench.benchmark import Benchmark, Context
from trainingkit_lab.bench.result import Check, Result, make_check, make_result
from trainingkit_lab.bench.stats import median_interval, median_ratio
from trainingkit_lab.bench.suite.balance.replicas import IDEAL_GAIN, REPLICA_RANKS, SAMPLES, ReplicaTimes, time_replicas
from trainingkit_lab.bench.suite.balance.scenario import (
    AUTO,
    CHATS,
    DEALT,
    EQUAL,
    LOCAL,
    LOCAL_STEPS,
    MICRO_BATCHES,
    STAGE_SPEEDS,
    WITHOUT_SLOWEST,
    BalanceSettings,
    Scenario,
    StageTimes,
)
from trainingkit_lab.bench.suite.balance.trials import time_scenarios, time_stages
from trainingkit_lab.bench.workers import TimeLimit, run_here

MIN_IDEAL_GAIN = 2.5
"""The `vs_equal_split` goal applies if ideal throughput is at least this multiple of an equal split's."""
NOTES = [
    "Workers are processes limited to a fraction of a core. The ideal throughput is the sum of what each worker "
    "reaches while the others are idle. of_ideal is the balanced throughput, including communication, divided by the "
    "ideal.",
    "vs_dropping_slowest compares with the same balanced run on all workers but the slowest, at the same global batch.",
    "of_apart compares with workers that train independently at the same time. CPUs that share caches and arithmetic "
    "units slow each other down, which no batch split can make up for.",
    "mean_idle is the fraction of time spent waiting, averaged over workers. steps_to_balance counts the steps from "
    "a change in speeds until the batch split allows 90 % of the final throughput; it has no interval.",
    "first_split is the largest difference between a worker's share in the first step and its final share, divided "
    "by an equal share. Before that step, the workers have trained only another model.",
]
LABELS = {EQUAL: "equal", AUTO: "balanced", LOCAL: f"every({LOCAL_STEPS})"} | {name: name for name in DEALT}
DEALT_NOTE = (
    "Hidden and overlapped contenders and their rivals deal the same samples per step with batch.global. A hidden "
    "trial starts after one step, so that it contains as many exchanges as steps. An overlapped trial contains one "
    "whole sync round."
)
CHATS_NOTE = "Throughput counts mean chats: each chat is weighted by its matmul FLOPs."
REPLICAS_NOTE = (
    "The model sleeps in proportion to its samples, twice as long on the second replica. The ideal is 1.5 times the "
    "throughput of the fast replica alone, at the same global batch."
)
STAGES_NOTE = (
    "2:1 stages: two workers form a pipeline. Equal uses the default partition of blocks; balanced partitions them "
    "by the speeds measured in the first run. The ideal assumes no pipeline bubble, so it cannot be reached."
)


@dataclass(frozen=True)
class Measurements:
    """The results of `bench balance`, and whether the time limit or Ctrl-C ended it early."""

    limit: TimeLimit
    scenarios: list[Scenario]
    stages: StageTimes | None = None
    replicas: tuple[tuple[ReplicaTimes, ReplicaTimes], ...] = ()


def measure(settings: BalanceSettings, context: Context) -> Measurements:
    """Time the scenarios until the time limit, and then the pipeline partitions."""
    scenarios, pace = None, ProgressEstimator(context.show)
    if settings.replicas:
        alone = run_here(time_replicas, settings, workers=REPLICA_RANKS, on_report=pace)
        pair = run_here(time_replicas, settings, workers=2 * REPLICA_RANKS, on_report=pace)
        return Measurements(TimeLimit(settings.minutes), [], replicas=tuple(zip(alone, pair, strict=True)))
    with TimeLimit(settings.scenario_minutes) as limit:
        scenarios = run_here(time_scenarios, settings, workers=settings.ranks, on_report=pace)
    if not (scenarios := scenarios or limit.partial):
        raise KeyboardInterrupt
    if not settings.stages or limit.stopped:
        return Measurements(limit, scenarios)
    stages = run_here(time_stages, settings, workers=len(STAGE_SPEEDS), on_report=pace)
    return Measurements(limit, scenarios, stages)


def summarize(settings: BalanceSettings, measured: Measurements) -> Result:
    """Build the checks, and one row for each scenario and for the pipeline."""
    if measured.replicas:
        return _summarize_replicas(settings, measured)
    scenarios = measured.scenarios
    checks = [check for scenario in scenarios for check in _scenario_checks(scenario, settings.workload)]
    rows = [_scenario_row(scenario) for scenario in scenarios]
    label = "{0.name} is the ratio of the CPU limits. The measured speeds were {0.measured_speeds}."
    notes = [*(label.format(scenario) for scenario in scenarios if scenario.alone), *NOTES]
    notes += [DEALT_NOTE] * any(name in each.rates for each in scenarios for name in DEALT)
    notes += [CHATS_NOTE] * (settings.workload == CHATS)
    if (stages := measured.stages) is not None:
        rows.append(_stages_row(stages))
        speedup = median_ratio(stages.equal_s, stages.balanced_s)
        checks.append(make_check(f"vs_equal_cut@{rows[-1]['speeds']}", speedup, ">= 1.2"))
        notes.append(STAGES_NOTE)
    facts = {"cores": settings.cores, "scale": settings.scale, "codec": settings.codec}
    result = make_result("balance", checks=checks, rows=rows, facts=facts, notes=notes)
    return measured.limit.annotate(result, "trials and scenarios")


def _summarize_replicas(settings: BalanceSettings, measured: Measurements) -> Result:
    checks = []
    rows = []
    for alone, pair in measured.replicas:
        alone_s = statistics.median(alone.step_s)
        of_ideal = median_interval([alone_s / seconds / IDEAL_GAIN for seconds in pair.step_s])
        checks.append(make_check(f"of_ideal@2:1 replicas, {pair.layout}", of_ideal, ">= 0.9"))
        rows.append(
            {
                "layout": pair.layout,
                "alone_per_s": round(SAMPLES / alone_s, 3),
                "balanced_per_s": round(SAMPLES / statistics.median(pair.step_s), 3),
                "shares": ", ".join(map(str, pair.samples)),
            }
        )
    return make_result("balance", checks=checks, rows=rows, facts={"codec": settings.codec}, notes=[REPLICAS_NOTE])


def _scenario_checks(scenario: Scenario, workload: str) -> list[Check]:
    name, rates = scenario.name + (f", {CHATS}" if workload == CHATS else ""), scenario.rates
    if len(set(scenario.speeds)) == 1:
        return [make_check(f"vs_plain@{name}", scenario.speedup(AUTO, EQUAL), ">= 0.99")]
    checks = []
    if EQUAL in rates and AUTO in rates and scenario.ideal > MIN_IDEAL_GAIN * len(scenario.alone) * min(scenario.alone):
        checks.append(make_check(f"vs_equal_split@{name}", scenario.speedup(AUTO, EQUAL), ">= 2.3"))
    for contender in WITHOUT_SLOWEST:
        suffix = "" if contender == AUTO else f", {LABELS[contender]}"
        if contender in rates:
            goal = ">= 0.93" if contender in DEALT or workload == CHATS else ">= 0.95"
            checks += _throughput_checks(scenario, contender, name + suffix, goal)
        if contender == AUTO and scenario.shares:
            checks.append(make_check(f"steps_to_balance@{name}", scenario.steps_to_balance(), "<= 10", unit="steps"))
        if contender in scenario.final_split:
            checks.append(make_check(f"first_split@{name}{suffix}", scenario.first_split_error(contender), "<= 0.1"))
    return checks


def _throughput_checks(scenario: Scenario, contender: str, name: str, goal: str) -> list[Check]:
    rates = scenario.rates[contender]
    return [
        make_check(f"vs_dropping_slowest@{name}", scenario.speedup(contender, WITHOUT_SLOWEST[contender]), ">= 1.0"),
        make_check(f"of_ideal@{name}", median_interval([rate / scenario.ideal for rate in rates]), goal),
        make_check(f"of_apart@{name}", median_interval([rate / sum(scenario.apart) for rate in rates]), goal),
        make_check(f"mean_idle@{name}", median_interval(scenario.idle[contender]), "<= 0.07"),
    ]


def _scenario_row(scenario: Scenario) -> dict[str, Any]:
    rates = {name: round(statistics.median(by_round), 3) for name, by_round in scenario.rates.items()}
    idle = {name: round(statistics.median(by_round), 4) for name, by_round in scenario.idle.items()}
    row = {
        "speeds": scenario.name,
        "measured_speeds": scenario.measured_speeds,
        "alone_per_s": ", ".join(f"{rate:.3g}" for rate in scenario.alone),
        "ideal_per_s": round(scenario.ideal, 3) if scenario.alone else "",
        "apart_per_s": round(sum(scenario.apart), 3) if scenario.apart else "",
    }
    for name, label in LABELS.items():
        if name in rates:
            row |= {f"{label}_per_s": rates[name], f"idle_{label}": idle[name]}
        prefix = "" if name == AUTO else f"{label}_"
        if WITHOUT_SLOWEST.get(name) in rates:
            row[f"{prefix}without_slowest_per_s"] = rates[WITHOUT_SLOWEST[name]]
        if name in scenario.final_split:
            for column, split in (("first_shares", scenario.first_split), ("shares", scenario.final_split)):
                row[prefix + column] = ", ".join(f"{share:.3g}" for share in split[name])
    return row | {"rounds": min(map(len, scenario.rates.values()))}


def _stages_row(stages: StageTimes) -> dict[str, Any]:
    from trainingkit.parallel.stage_partition import StagePartition

    equal, balanced = map(StagePartition.from_table, stages.partitions)
    return {
        "speeds": ":".join(f"{speed:g}" for speed in STAGE_SPEEDS) + " stages",
        "ideal_per_s": round(MICRO_BATCHES * sum(equal.speeds(stages.compute_s, [0, 1])) / sum(equal.work), 3),
        "equal_per_s": round(MICRO_BATCHES / statistics.median(stages.equal_s), 3),
        "balanced_per_s": round(MICRO_BATCHES / statistics.median(stages.balanced_s), 3),
        "shares": f"{balanced} blocks, equal {equal}",
        "rounds": len(stages.equal_s),
    }


BENCHMARK = Benchmark(
    BalanceSettings, measure, summarize, smallest="--speeds 3:1 --scale tiny --minutes 1.5 --no-stages"
)
