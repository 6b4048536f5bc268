"""The checks and rows of `bench scale`, derived from its stored measurements."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from trainingkit.codec import parse
from trainingkit.codec.size import matrix_bytes
from trainingkit.core.exchange_plan import Traffic, plan_exchange
from trainingkit.sync.auto.extra_steps import typical_extra_steps
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.auto.traffic import forecast_step_s
from trainingkit.sync.every import parse_every
from trainingkit_lab.bench.launcher import HUB, RELAY
from trainingkit_lab.bench.result import Check, Result, make_check, make_result
from trainingkit_lab.bench.suite.scale.job import (
    FIXED,
    HOMES,
    LOSS,
    MESSAGE_BYTES,
    PACE,
    PARAMETERS,
    REHEARSAL,
    SHAPES,
    STATE_BYTES,
    WEAK_HOSTS,
    Job,
)
from trainingkit_lab.bench.suite.scale.pace_jobs import GAIN_GOALS, GOALS, LAUNCH, WARM, Row
from trainingkit_lab.bench.suite.scale.rehearsal import summary as rehearsal

Stages = dict[str, dict[str, Any]]
Measured = Mapping[str, tuple[dict[str, Any], Stages]]
"""For each run, its settings and its stages. A stage is one size of a growing run, or one run to a final loss."""

STREAM = re.compile(r"stream\(.*?\)(\|\w+(\(.*?\))?)+")
SIMULTANEOUS_JOINS = 8
LOSS_GOALS = {"none": "<= 0.0001", "auto": "<= 0.01"}
NOTES = [
    "of_bound is the speed divided by W / max(W/N, seconds on the busiest link), where one host computes W seconds.",
    "slowdown is the best speed with fewer hosts divided by this one, and cpu the load of this machine.",
    "join_per_state is the most that a joining host received until its admission, divided by the size of the state.",
]
PACE_NOTES = [
    "speedup is the time of the whole job on the first host alone, divided by job_s.",
    "For a row that is slowed down, the first host's time is multiplied by the same factor. "
    "CPU work is not slowed down, so it counts for less than on real hosts.",
    "gain also counts the level's typical extra steps to the same loss, as printed and advised do.",
    "of_whole is a sharded row's gain, divided by that of the row 2and2, whose GPUs each hold the whole model.",
    "start_s precedes the first pass, and end_s follows the last. pauses_s sums the gaps of 2 s or more between "
    "passes, and waits_s the shorter ones.",
    "end_share is end_s divided by job_s. It includes the last evaluation, the last snapshot and the command's exit.",
    "With is_cold, the hosts started without compiled kernels. own_work_s is added to each of their steps.",
    "longest_pause_s is the longest gap without an evaluation, which is usually the join. cold_loss is the share of "
    "the speedup that the row loses against the same row with compiled kernels.",
]
NO_SLOWDOWN = 0.95
HOMES_GOALS = {(HUB, 4): 3.3, (RELAY, 8): 6.5, (RELAY, 16): 10.0}
HOMES_NOTES = [
    "pace is the rate of steady steps, relative to one host. gain also counts the level's typical extra steps.",
    "members trained, and the other hosts waited as spares.",
    "With a dilation, steps and transfers were that many times as long, and delays too, up to four times.",
    "silent_lost_s and slow_lost_s are what a cut link and an upload of a tenth cost beyond that host's share.",
]


def summarize_runs(runs: Measured) -> Result:
    """Build the result. A run that failed is a note, and fails a check."""
    checks: list[Check] = []
    rows: list[dict[str, Any]] = []
    failures: list[str] = []
    speeds: dict[str, list[tuple[Job, dict[str, Any]]]] = {}
    for case, (work, stages) in runs.items():
        failures += [
            f"{case} failed at {name}: {each['failure']}" for name, each in stages.items() if "failure" in each
        ]
        finished = {name: stage for name, stage in stages.items() if "failure" not in stage}
        if work["part"] == LOSS:
            checks += _loss_checks(finished)
            rows += [{"run": f"{case}-{name}", **stage} for name, stage in finished.items()]
        elif work["part"] == PACE:
            for row in _pace_rows(finished):
                rows.append(row)
                checks += _pace_checks(row)
        elif work["part"] == HOMES:
            homes = _homes_rows(finished)
            rows += homes
            checks += _homes_checks(homes)
        elif work["part"] == REHEARSAL:
            for row in rehearsal.make_rows(finished):
                rows.append(row)
                checks += rehearsal.check_budgets(row)
        else:
            for stage in finished.values():
                job = Job(work["network"], work["work_s"], stage["hosts"])
                speeds.setdefault(f"{work['part']}-{job.network}", []).append((job, stage))
    for case, sizes in speeds.items():
        rows += (own := _speed_rows(case, sizes))
        checks += _speed_checks(case, own, is_fixed=case.startswith(FIXED))
    checks.append(_check("failed_runs", len(failures), "<= 0", "count"))
    facts = {"message_bytes": MESSAGE_BYTES, "state_bytes": STATE_BYTES, "runs": dict(runs)}
    notes = failures + (NOTES if not runs or set(runs) - {PACE, HOMES, REHEARSAL} else [])
    notes += PACE_NOTES if PACE in runs else []
    notes += HOMES_NOTES if HOMES in runs else []
    notes += rehearsal.NOTES if REHEARSAL in runs else []
    return make_result("scale", checks=checks, rows=rows, facts=facts, notes=notes)


def predict_step_s(job: Job, level: Level) -> float:
    """Return the cost model's step time, from the nominal links and the size of the level's messages."""
    is_compressed = level.codec != PLAIN
    size = sum(matrix_bytes(parse(level.codec), *shape) for shape in SHAPES) if is_compressed else 4 * PARAMETERS
    plan = plan_exchange(job.topology(), compressed=is_compressed, low_rank=level.low_rank)
    return forecast_step_s(Traffic(plan, size, level=asdict(level)), job.work_s / job.hosts, is_uniform=True)


def find_extra_steps(level: str, hosts: int) -> float:
    """Return the extra steps that today's table charges a streaming level, which a sleeping model cannot show."""
    spec = STREAM.search(level)
    return typical_extra_steps(Level.from_local_steps(parse_every(spec[0])), hosts) if spec else 0.0


def _speed_rows(case: str, sizes: list[tuple[Job, dict[str, Any]]]) -> list[dict[str, Any]]:
    rows, best = [], 1.0
    for job, stage in sorted(sizes, key=lambda each: each[0].hosts):
        level, speed = Level(**stage["level"]), job.work_s / stage["step_s"]
        row = {"run": case, **stage, "level": str(level), "speed": speed, "slowdown": best / speed}
        if stage["added"] not in WEAK_HOSTS:
            row["of_bound"] = row["speed"] / job.bound(job.hosts)
            row["predicted_s"] = predict_step_s(job, level)
        rows.append(row)
        best = max(best, speed)
    return rows


def _speed_checks(case: str, rows: list[dict[str, Any]], *, is_fixed: bool) -> list[Check]:
    ordinary = [row for row in rows if row["added"] not in WEAK_HOSTS]
    if is_fixed:
        checks = [_check(f"of_bound@{case}", min(row["of_bound"] for row in rows), ">= 0.85")]
    else:
        checks = [_check(f"slowdown@{case}", max(row["slowdown"] for row in rows), "<= 1.05")]
    errors = [abs(row["predicted_s"] / row["step_s"] - 1) for row in ordinary]
    checks.append(_check(f"prediction_error@{case}", max(errors), "<= 0.15"))
    checks.append(_check(f"join_per_state@{case}", max(row["join_per_state"] for row in ordinary), "<= 1.3"))
    if counts := [row["regroupings"] for row in ordinary if row["added"] >= SIMULTANEOUS_JOINS]:
        checks.append(_check(f"regroupings@{case}", max(counts), "<= 2", "count"))
    return checks


def _pace_rows(stages: Stages) -> list[dict[str, Any]]:
    jobs = {name: stage for name, stage in stages.items() if "job_s" in stage}  # Earlier releases timed only steps.
    rows = []
    for row in map(Row, dict.fromkeys([*GOALS, *jobs])):
        if row.hosts > 1 and row.name in jobs and row.baseline in jobs:
            stage = jobs[row.name]
            alone_s = jobs[row.baseline]["job_s"] * row.setup.dilation
            speedup = alone_s / stage["job_s"]
            extra_steps = find_extra_steps(stage.get("level", PLAIN), row.hosts)
            gain = speedup / (1.0 + extra_steps)
            rows.append({"run": row.name, "speedup": speedup, "gain": gain, "alone_s": alone_s, **stage})
            rows[-1]["extra_steps"] = extra_steps
            if "end_s" in stage:
                rows[-1]["end_share"] = stage["end_s"] / stage["job_s"]
            if warm := jobs.get(f"{row.name}+{WARM}"):
                rows[-1]["cold_loss"] = 1.0 - warm["job_s"] / stage["job_s"]
    gains = {row["run"]: row["gain"] for row in rows}
    for row in rows:
        run = Row(row["run"])
        if run.setup.is_sharded and run.unsharded in gains:
            row["of_whole"] = row["gain"] / gains[run.unsharded]
    return rows


def _pace_checks(row: dict[str, Any]) -> list[Check]:
    name = row["run"]
    checks = []
    # `launch` can neither balance the hosts nor leave one out.
    if goal := GOALS.get(name, None if Row(name).entry == LAUNCH else NO_SLOWDOWN):
        checks.append(_check(f"speedup@{name}", row["speedup"], f">= {goal}"))
    if "own_work_s" in row and name in GAIN_GOALS:  # A row without that charge is too favorable.
        checks.append(_check(f"gain@{name}", row["gain"], f">= {GAIN_GOALS[name]}"))
    if row.get("is_cold") and Row(name).setup.is_late:
        checks.append(_check(f"join_pause@{name}", row["longest_pause_s"], "<= 4", "s"))
    if "end_share" in row and not row["stayed_out"]:
        checks.append(_check(f"end_share@{name}", row["end_share"], "<= 0.03"))
    if "cold_loss" in row:
        checks.append(_check(f"cold_loss@{name}", row["cold_loss"], "<= 0.05"))
    if "of_whole" in row:
        checks.append(_check(f"of_whole@{name}", row["of_whole"], ">= 0.9"))
    if not row["stayed_out"] and not Row(name).setup.is_sharded:  # Model-parallel runs print no speed.
        checks.append(_check(f"printed_error@{name}", abs((row["printed"] or 0) / row["gain"] - 1), "<= 0.1"))
    checks.append(_check(f"advised_error@{name}", abs((row["advised"] or 1) / row["gain"] - 1), "<= 0.1"))
    return checks


def _homes_rows(stages: Stages) -> list[dict[str, Any]]:
    rows = []
    for name, stage in stages.items():
        extra_steps = find_extra_steps(stage["level"], stage["members"])
        rows.append({"run": name, "gain": stage["pace"] / (1.0 + extra_steps), **stage, "extra_steps": extra_steps})
    return sorted(rows, key=lambda row: (row["route"], row["hosts"]))


def _homes_checks(rows: list[dict[str, Any]]) -> list[Check]:
    checks = []
    best = {HUB: 1.0, RELAY: 1.0}
    for row in rows:
        name = row["run"]
        if goal := HOMES_GOALS.get((row["route"], row["hosts"])):
            checks.append(_check(f"gain@{name}", row["gain"], f">= {goal}"))
        checks.append(_check(f"of_fewer_hosts@{name}", row["gain"] / best[row["route"]], f">= {NO_SLOWDOWN}"))
        best[row["route"]] = max(best[row["route"]], row["gain"])
        checks.append(_check(f"advised_error@{name}", abs((row["advised"] or 1) / row["gain"] - 1), "<= 0.15"))
        for mishap in (mishap for mishap in ("silent", "slow") if f"{mishap}_lost_s" in row):
            checks.append(_check(f"{mishap}_lost@{name}", row[f"{mishap}_lost_s"], "<= 2", "s"))
            checks.append(
                _check(f"{mishap}_members@{name}", row[f"{mishap}_members"], f">= {row['hosts'] - 1}", "count")
            )
    return checks


def _loss_checks(stages: Stages) -> list[Check]:
    checks = [
        _check(f"loss_error@{name}", abs(stages[name]["loss"] / stages["one-host"]["loss"] - 1), goal)
        for name, goal in LOSS_GOALS.items()
        if name in stages and "one-host" in stages
    ]
    if "auto" in stages:  # An owner of shards uploads several messages per step, and a home uploads one.
        checks.append(_check("victim_upload_per_home", stages["auto"]["victim_upload_per_home"], ">= 2"))
    return checks


def _check(name: str, value: float, goal: str, unit: str = "ratio") -> Check:
    return make_check(name, value, goal, unit=unit, bounds="worst case of one run")
