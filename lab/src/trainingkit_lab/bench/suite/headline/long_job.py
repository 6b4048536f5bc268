"""Time the README's two commands on a fine-tune of real length, from launch to exit (the case "long-job").

Every launch starts with empty caches. Two hosts train an open run, so the first one starts alone. Each round also has a
control: two independent fine-tunes with half the batch each, side by side. The control sends nothing and never waits,
so it shows what a second host could gain at most on this machine.

With `--all-cores`, only TRL and one host run, each with the whole machine.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from trainingkit_lab.bench.result import Check, Result, interval_columns, make_check
from trainingkit_lab.bench.suite.headline.cases import FREE, SLOW
from trainingkit_lab.bench.suite.headline.chats import (
    OURS,
    OURS_ALONE,
    SMOL_LM,
    TRL_ALONE,
    ChatCase,
    ChatRequest,
    ChatResults,
    Launch,
    Turn,
)
from trainingkit_lab.bench.suite.headline.whole_job import BOUNDS, JobPlan
from trainingkit_lab.bench.throughput import speedup

CASE = ChatCase("long-job", SMOL_LM, "lora", hosts=2, goal=1.8, powersgd_rank=1)
TRL_GOAL = 2.4
LOSS_TOLERANCE = 0.01
IMPROVEMENT_GOAL = 0.98
"""The share of the best run's improvement that the worst must reach. A fine-tune's loss falls by only a few percent."""
STEPS = 48
DEFAULTS = {"links": (SLOW,), "steps": STEPS, "repeats": 2, "cold": True}
ALL_CORES_TRL_GOAL = 2.5
ALL_CORES_IMPROVEMENT_GOAL = 0.99
ALL_CORES_STEPS = 24
ALL_CORES_DEFAULTS = DEFAULTS | {"links": (), "steps": ALL_CORES_STEPS, "side_by_side": False}
HALVES = (f"{OURS_ALONE}+half-a", f"{OURS_ALONE}+half-b")
"""The two runs of the control. Both train on the first half of the job's samples."""
KILLED = f"{OURS}+killed"
CONTROL = "control"

SecondsByRound = dict[str, float]


def plan_turns(request: ChatRequest, results: ChatResults) -> Iterator[Turn]:
    """Yield the missing launches. Add each one's result to `results` before requesting the next."""
    plan = JobPlan(CASE, request, results)
    rival = yield from plan.choose_rival()
    for number in range(1, request.repeats + 1):
        turns = [turn for link in request.links for turn in plan.missing([OURS], link, number)]
        # The control means nothing unless both halves run at once.
        if not request.all_cores and plan.missing(HALVES, FREE, number):
            turns.append(Turn(list(HALVES), FREE, number, keeps_cores_busy=True))
        turns += plan.missing([rival, OURS_ALONE], FREE, number)
        # Reversing every other round cancels a steady drift of the machine's speed.
        yield from turns if number % 2 else reversed(turns)
    if request.report is not None:
        yield Turn([KILLED], request.links[0], round=1, report=request.report)


def control_seconds(halves: Sequence[Launch], facts: Mapping[str, Any]) -> float:
    """Return the time of the slower half, with its steps scaled to exactly half of the job's tokens."""
    scale = facts["tokens"] / 2 / facts["control_tokens"]
    return max(each.total_s + (scale - 1) * sum(each.step_work_s) for each in halves)


def extend(result: Result, results: ChatResults) -> Result:
    """Add the long job's checks, rows and notes to `result`."""
    facts = results.cases[CASE.name]
    launches = [each for each in results.store.cases[CASE.name].values() if each.round]
    seconds = _seconds_by_contender(launches, facts)
    one_host = seconds.get((OURS_ALONE, FREE), {})
    rival = next((name for name, _ in seconds if name.startswith(TRL_ALONE)), TRL_ALONE)
    all_cores = facts.get("all_cores", False)
    trl_goal = ALL_CORES_TRL_GOAL if all_cores else TRL_GOAL
    goals = {(OURS_ALONE, FREE): ("vs_trl_best", trl_goal), (OURS, SLOW): ("vs_one_host", CASE.goal)}
    checks = _check_losses(launches, ALL_CORES_IMPROVEMENT_GOAL if all_cores else IMPROVEMENT_GOAL)
    rows = []
    for (contender, link), own in seconds.items():
        against = rival if contender == OURS_ALONE else OURS_ALONE
        ratio = speedup(seconds.get((rival, FREE), {}) if contender == OURS_ALONE else one_host, own)
        if ratio is None or contender == rival:
            continue
        row = {"kind": "long-ratio", "contender": contender, "link": link, "against": against}
        rows.append(row | interval_columns(ratio, "value", "value_low", "value_high"))
        if (contender, link) in goals:
            name, goal = goals[contender, link]
            checks.append(make_check(f"{name}@{CASE.name}", ratio, f">= {goal:g}", bounds=BOUNDS))
    rows += [_launch_row(each) for each in launches]
    notes = _list_gaps(checks, launches, facts)
    return results.as_result([*result.checks, *checks], [*result.rows, *rows], [*result.notes, *notes])


def _seconds_by_contender(
    launches: Sequence[Launch], facts: Mapping[str, Any]
) -> dict[tuple[str, str], SecondsByRound]:
    """Return the times from launch to exit by contender and link. The two halves of a round become one control."""
    seconds: dict[tuple[str, str], SecondsByRound] = {}
    for each in launches:
        if each.contender not in HALVES:
            seconds.setdefault((each.contender, each.link), {})[str(each.round)] = each.total_s
    for number in {each.round for each in launches}:
        halves = [each for each in launches if each.contender in HALVES and each.round == number]
        if len(halves) == len(HALVES):
            seconds.setdefault((CONTROL, FREE), {})[str(number)] = control_seconds(halves, facts)
    return seconds


def _check_losses(launches: Sequence[Launch], improvement_goal: float) -> list[Check]:
    """Compare the final validation loss and its improvement between the worst and the best run with the full batch."""
    full = [each for each in launches if each.contender not in HALVES]
    losses = [each.validation_loss for each in full if each.validation_loss is not None]
    if len(losses) < max(2, len(full)):
        return []
    checks = [make_check(f"loss_spread@{CASE.name}", max(losses) / min(losses) - 1, f"<= {LOSS_TOLERANCE:g}")]
    initial = min((launch.initial_loss for launch in full if launch.initial_loss is not None), default=None)
    if initial is not None:
        best_improvement = initial - min(losses)
        kept = (initial - max(losses)) / best_improvement if best_improvement > 0 else 0.0
        checks.append(make_check(f"improvement_kept@{CASE.name}", kept, f">= {improvement_goal:g}"))
    return checks


def _list_gaps(checks: Sequence[Check], launches: Sequence[Launch], facts: Mapping[str, Any]) -> list[str]:
    names = ["vs_one_host", "vs_trl_best", "loss_spread", "improvement_kept"]
    min_steps = STEPS
    if facts.get("all_cores"):
        names.remove("vs_one_host")
        min_steps = ALL_CORES_STEPS
    wanted = [f"{name}@{CASE.name}" for name in names]
    measured = [each.name for each in checks]
    notes = [f"Not measured: {name}." for name in wanted if name not in measured]
    if facts["steps"] < min_steps:
        notes.append(f"The checks of {CASE.name} need at least {min_steps} steps.")
    if not all(each.was_joined for each in launches):
        notes.append("A run on two hosts ended before its second host had joined. Raise --steps.")
    if any(each.contender == KILLED and not each.killed_at_step for each in launches):
        notes.append("The run for --report ended before its second host was killed and had returned. Raise --steps.")
    return notes


def _launch_row(launch: Launch) -> dict[str, Any]:
    row = launch.model_dump(include={"contender", "link", "round", "total_s", "startup_s", "validation_loss"})
    row["kind"] = "long-launch"
    row["step_s"] = statistics.fmean(launch.step_work_s[1:])
    row["outside_s"] = launch.total_s - sum(launch.step_work_s)
    return row
