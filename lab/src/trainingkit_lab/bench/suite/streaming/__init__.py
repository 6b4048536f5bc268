"""Measure what a step of streaming is worth, on small tasks and two or more CPU ranks.

A run's worth is the share of its steps with which DDP ends equally well. It is interpolated between complete DDP runs
with all of the steps and with 75% of them. Unchanged scripts train under `trainingkit launch`, or under
`trainingkit train SCRIPT` for the chat tasks. The weights that they save are evaluated.
In the tasks `classes` and `languages`, each rank has another kind of data. Streaming should end there, and only there.

Most tasks need the Debian packages dataset-fashion-mnist, wordnet-base or fortunes-de. Three download a small model.
The default takes about 20 minutes. With --json, the same command resumes, and other commands add to the result.

Examples:
  trainingkit bench streaming --json streaming.json
  trainingkit bench streaming --tasks classes,languages
  trainingkit bench streaming --tasks lora,pretrain --hosts 8 --json streaming.json
  trainingkit bench streaming --tasks gpt,finetune --method 'stream(16)' --method powersgd --seeds 1
  trainingkit bench streaming --tasks chat --model EleutherAI/pythia-14m --data chats.jsonl
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import fmean, median
from typing import TYPE_CHECKING, Any

from trainingkit.core.status import Status
from trainingkit.sync.auto.levels import LOCAL_STEP_LEVELS, SHORT_DELAY_LEVELS, adapt_levels
from trainingkit_lab.bench.benchmark import Benchmark, Context
from trainingkit_lab.bench.result import Check, Result, make_check, make_result
from trainingkit_lab.bench.store import Cases, MeasurementStore
from trainingkit_lab.bench.suite.streaming.settings import (
    CHAT,
    DDP,
    FULL_CHAT,
    MUON,
    PRETRAIN,
    RIVALS,
    SHORT_DDP,
    SHORT_SHARE,
    SPLIT_TASKS,
    TRAINER_TASKS,
    Outcome,
    StreamingSettings,
)

if TYPE_CHECKING:
    from trainingkit_lab.bench.suite.streaming.runs import Case

BENCH = "streaming"
GOAL_BITS = 0.25
UPLOAD_BITS = 0.1
"""The budgets per value and step. More than two hosts upload `UPLOAD_BITS`, and reply with `GOAL_BITS`."""
GOALS_BY_HOSTS = {
    CHAT: {2: ">= 0.95", 4: ">= 0.95", 8: ">= 0.9", 16: ">= 0.75"},
    PRETRAIN: {2: ">= 0.85", 4: ">= 0.85", 8: ">= 0.75"},
}
"""The worth of two tasks, by the number of hosts. The other goals are for two hosts."""
NOTES = [
    "Metrics are means over the seeds, and lower is better. The lowest and highest worth are those of single seeds.",
    "A worth below 0.75 or above 1 is extrapolated. It is missing if DDP's longer run ended no better.",
    "`ended` counts the seeds in which streaming ended early, and `ended_at` lists those steps.",
]
Row = dict[str, Any]


def measure(settings: StreamingSettings, context: Context) -> MeasurementStore:
    """Train the runs that the result lacks. Those with a codec are repeated if the source has changed."""
    from trainingkit_lab.bench.suite.streaming import runs

    runs.check_datasets(settings.tasks)
    store = context.store
    store.resume(settings.json_, BENCH, _unpack, lambda: summarize(settings, store))
    cases = [runs.Case(task, seed, settings.hosts) for task in settings.tasks for seed in range(settings.seeds)]
    for case in cases:
        work = runs.describe_work(case, settings)
        store.begin(case.key, work, data=work.get("data", ""))
        if case.task in TRAINER_TASKS:
            _reuse_rivals(store, case)
    codecs = settings.method or [default_level(task, settings.hosts) for task in settings.tasks]
    methods = list(dict.fromkeys((DDP, SHORT_DDP, *codecs)))
    for number, method in enumerate(methods):
        missing = [case for case in cases if not _is_stored(store, case.key, method)]
        context.show(Status("training", number / len(methods), text=f"{len(missing)} runs with {method}"))
        for case, outcome in runs.train(missing, method, settings):
            store.add(case.key, method, outcome)
    return store


def default_level(task: str, hosts: int) -> str:
    """Return the mildest level of "auto" within the budgets."""
    levels = adapt_levels((*SHORT_DELAY_LEVELS, *LOCAL_STEP_LEVELS), hosts, is_lockstep=task not in TRAINER_TASKS)
    upload_bits = GOAL_BITS if hosts == 2 else UPLOAD_BITS
    levels = [level for level in levels if level.bits_per_step <= upload_bits]
    return next(str(level) for level in levels if level.bits_per_step * level.reply_size <= GOAL_BITS)


def _reuse_rivals(store: MeasurementStore, case: Case) -> None:
    """Copy the DDP runs of a chat case from another number of hosts with the same batch."""
    work = store.work[case.key]
    for key, other in store.work.items():
        twin = case._replace(hosts=other.get("hosts", 2))
        if key != twin.key or twin.chat_batch != case.chat_batch or other | {"hosts": 0} != work | {"hosts": 0}:
            continue
        for method in (DDP, SHORT_DDP):
            if method in store.cases[key] and method not in store.cases[case.key]:
                store.add(case.key, method, store.cases[key][method])


def _is_stored(store: MeasurementStore, case: str, method: str) -> bool:
    return method in store.cases[case] if method in RIVALS else store.is_current(case, method)


def _unpack(result: Result) -> Cases:
    cases = {}
    for case, work in result.facts["work"].items():
        endings = result.facts.get("ended_at", {}).get(case, {})  # Until version 0.7, streaming never ended.
        metrics = result.facts["runs"][case]
        cases[case] = work, {method: Outcome(metric, endings.get(method)) for method, metric in metrics.items()}
    return cases


def interpolate_worth(metric: float, ddp: float, short_ddp: float) -> float | None:
    """Return the share of the steps with which DDP reaches `metric`, if its metric is a power of the steps.

    >>> interpolate_worth(2.0, 2.0, 3.0), interpolate_worth(3.0, 2.0, 3.0)
    (1.0, 0.75)
    """
    if not math.isfinite(metric):
        return 0.0
    if not (0 < ddp < short_ddp and metric > 0):
        return None
    return SHORT_SHARE ** (math.log(metric / ddp) / math.log(short_ddp / ddp))


def summarize(_settings: StreamingSettings, store: MeasurementStore) -> Result:
    """Return one row per task, method and number of hosts."""
    grouped: dict[tuple[int, str, str], list[Mapping[str, Outcome]]] = {}
    facts: dict[str, Any] = {"work": store.work, "runs": {}, "ended_at": {}}
    for case, outcomes in store.cases.items():
        facts["runs"][case] = {method: run.metric for method, run in outcomes.items()}
        facts["ended_at"][case] = {method: run.ended_at for method, run in outcomes.items() if method not in RIVALS}
        for method in outcomes.keys() - {DDP, SHORT_DDP}:
            work = store.work[case]
            grouped.setdefault((work.get("hosts", 2), method, work["task"]), []).append(outcomes)
    rows = [_compare_with_ddp(task, method, hosts, seeds) for (hosts, method, task), seeds in sorted(grouped.items())]
    return make_result(BENCH, checks=_check_goals(rows), rows=rows, facts=facts, notes=NOTES, command=store.commands())


def _compare_with_ddp(task: str, method: str, hosts: int, seeds: list[Mapping[str, Outcome]]) -> Row:
    metric, ddp, short_ddp = (fmean(seed[name].metric for seed in seeds) for name in (method, DDP, SHORT_DDP))
    ratios = [seed[method].metric / seed[DDP].metric for seed in seeds]
    endings = [seed[method].ended_at for seed in seeds if seed[method].ended_at is not None]
    return {
        "task": task,
        "method": method,
        "hosts": hosts,
        "seeds": len(seeds),
        "metric": metric,
        "ddp": ddp,
        "short_ddp": short_ddp,
        "worth": interpolate_worth(metric, ddp, short_ddp),
        "lowest": interpolate_worth(max(ratios) * ddp, ddp, short_ddp),
        "highest": interpolate_worth(min(ratios) * ddp, ddp, short_ddp),
        "ended": len(endings),
        "ended_at": ", ".join(map(str, endings)),
    }


def _check_goals(rows: list[Row]) -> list[Check]:
    rows = [row for row in rows if row["method"] == default_level(row["task"], row["hosts"])]
    scored = [row for row in rows if row["worth"] is not None]
    worths = {row["task"]: row["worth"] for row in scored if row["hosts"] == 2}
    goals = [(f"{task}_worth", worths.pop(task), ">= 0.75") for task in SPLIT_TASKS if task in worths]
    goals += [(f"{task}_worth", worths.pop(task), GOALS_BY_HOSTS[task][2]) for task in GOALS_BY_HOSTS if task in worths]
    for row in scored:
        goal = GOALS_BY_HOSTS.get(row["task"], {}).get(row["hosts"])
        if goal and row["hosts"] > 2:
            goals.append((f"{row['task']}_worth_on_{row['hosts']}_hosts", row["worth"], goal))
    worths.pop(MUON, None)  # The goals below are for the ten default tasks.
    if FULL_CHAT in worths:
        goals.append(("full_chat_worth", worths.pop(FULL_CHAT), ">= 0.8"))
    if worths:
        goals.append(("median_worth", median(worths.values()), ">= 0.92"))
        goals.append(("lowest_worth", min(worths.values()), ">= 0.8"))
    checks = [make_check(name, value, goal) for name, value, goal in goals]
    if endings := [row["ended"] for row in rows if row["task"] not in SPLIT_TASKS]:
        checks.append(make_check("shuffled_runs_ended", sum(endings), "<= 0", unit="runs"))
    return checks


BENCHMARK = Benchmark(StreamingSettings, measure, summarize, smallest="--tasks field --seeds 1")
