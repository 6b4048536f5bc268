"""Run the load-balancing benchmark and evaluate its checks."""

from __future__ import annotations

import statistics
from typing import Any

from trainingkit.bench.balance.spec import AUTO, DROPPED, EQUAL, LOCAL, LOCAL_STEPS, BalanceSpec, Found, Setting
from trainingkit.bench.jobs import run_here
from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.stats import Interval, median_interval
from trainingkit.bench.time_limit import TimeLimit
from trainingkit.core.status import Pace, Show, ignore
from trainingkit.launch.jobfolder import job_folder

WORKER = "trainingkit.bench.balance.worker"
WORTH = 2.5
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
]


def run(spec: BalanceSpec, *, command: str, show: Show = ignore) -> Result:
    """Run the benchmark. After Ctrl-C or the time limit, return a partial result.

    Raises:
        ClusterError: workers cannot be capped here, or one failed.
        KeyboardInterrupt: nothing was measured yet.
    """
    with job_folder(spec.model_dump_json()) as folder:
        with TimeLimit(spec.minutes) as limit:
            run_here(WORKER, folder, workers=spec.ranks, on_report=Pace(show))
        if not folder.measured.exists():
            raise KeyboardInterrupt
        found = Found.from_json(folder.measured.read_text(encoding="utf-8"))
    return limit.noted(result_of(found, command=command), "trials and scenarios")


def result_of(found: Found, *, command: str) -> Result:
    """Build the checks and one row per speed configuration."""
    checks = [each for setting in found.settings for each in _checks(setting)]
    rows = [_row(setting) for setting in found.settings]
    notes = [*(_label(setting) for setting in found.settings if setting.alone), *NOTES]
    return make_result("balance", command=command, checks=checks, rows=rows, facts=found.facts, notes=notes)


def _checks(setting: Setting) -> list[Check]:
    name = setting.name
    ratios = _ratios(setting, AUTO, EQUAL)
    if len(set(setting.speeds)) == 1:
        return [make_check(f"vs_plain@{name}", ratios, ">= 0.99")]
    steps = float(setting.steps_to_balance())
    equal_pace = len(setting.alone) * min(setting.alone)
    checks = [make_check(f"vs_equal_split@{name}", ratios, ">= 2.3")] if setting.ideal > WORTH * equal_pace else []
    return [
        *checks,
        *_pace_checks(setting, AUTO, name),
        make_check(f"steps_to_balance@{name}", Interval(steps, steps, steps), "<= 10", unit="steps"),
        *_pace_checks(setting, LOCAL, f"{name}, every({LOCAL_STEPS})"),
    ]


def _pace_checks(setting: Setting, contender: str, name: str) -> list[Check]:
    rates = setting.rates[contender]
    return [
        make_check(f"vs_dropping_slowest@{name}", _ratios(setting, contender, DROPPED[contender]), ">= 1.0"),
        make_check(f"of_ideal@{name}", median_interval([rate / setting.ideal for rate in rates]), ">= 0.95"),
        make_check(f"of_apart@{name}", median_interval([rate / sum(setting.apart) for rate in rates]), ">= 0.95"),
        make_check(f"mean_idle@{name}", median_interval(setting.idle[contender]), "<= 0.07"),
    ]


def _ratios(setting: Setting, contender: str, rival: str) -> Interval:
    pairs = zip(setting.rates[contender], setting.rates[rival], strict=True)
    return median_interval([own / other for own, other in pairs])


def _row(setting: Setting) -> dict[str, Any]:
    rates = {name: round(statistics.median(found), 3) for name, found in setting.rates.items()}
    idle = {name: round(statistics.median(found), 4) for name, found in setting.idle.items()}
    return {
        "speeds": setting.name,
        "measured_speeds": _measured(setting),
        "alone_per_s": ", ".join(f"{rate:.3g}" for rate in setting.alone),
        "ideal_per_s": round(setting.ideal, 3) if setting.alone else "",
        "apart_per_s": round(sum(setting.apart), 3) if setting.apart else "",
        "equal_per_s": rates[EQUAL],
        "balanced_per_s": rates[AUTO],
        "without_slowest_per_s": rates.get(DROPPED[AUTO], ""),
        f"every({LOCAL_STEPS})_per_s": rates.get(LOCAL, ""),
        f"every({LOCAL_STEPS})_without_slowest_per_s": rates.get(DROPPED[LOCAL], ""),
        "idle_equal": idle[EQUAL],
        "idle_balanced": idle[AUTO],
        f"idle_every({LOCAL_STEPS})": idle.get(LOCAL, ""),
        "shares": ", ".join(map(str, setting.shares[-1][1])) if setting.shares else "",
        "rounds": len(setting.rates[AUTO]),
    }


def _measured(setting: Setting) -> str:
    return ":".join(f"{speed:.1f}" for speed in setting.measured_speeds)


def _label(setting: Setting) -> str:
    return f"{setting.name} is the ratio of the CPU limits. The measured speeds were {_measured(setting)}."
