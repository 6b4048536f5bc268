"""Build the benchmark's checks, rows and notes from cached measurements."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from trainingkit.bench.headline.measurements import DELAY_S, FREE, LINKS, SLOW, Cache
from trainingkit.bench.headline.spec import LABELS, STOCK, Job, Plan
from trainingkit.bench.headline.timing import (
    Timing,
    estimate_timing,
    fastest,
    measured_timing,
    rival_timings,
    with_target,
)
from trainingkit.bench.result import Check, Result, known, make_check, make_result
from trainingkit.bench.stats import Interval

BOUNDS = "range over repeats"
AUTO = "auto_vs_recipe"
GOALS = {"vs_best_stock": ">= 3", "vs_one_host": ">= 1.5", "of_free_network": ">= 0.85", AUTO: "<= 1.15"}
CASE_GOALS = {"vs_best_stock@lora": ">= 1"}
MISSED = Interval(0.0, 0.0, 0.0)
"""The speedup of a run that does not reach the target."""


def summarize(plans: Sequence[Plan], cache: Cache, *, command: str) -> Result:
    """Build the result. Whatever has not been measured is named in the notes."""
    checks: list[Check] = []
    rows: list[dict[str, Any]] = []
    notes: list[str] = []
    plans = [with_target(plan, cache) for plan in plans]
    for plan in plans:
        if not plan.tuned:
            notes.append(f"The settings of {plan.case.name} are starting points and have not been tuned.")
        for link in LINKS:
            ratios = _ratios(cache, plan, link)
            for name, goal in GOALS.items():
                if link != SLOW and name != AUTO:
                    continue
                full_name = f"{name}@{plan.case.name}" + (f",{link}" if name == AUTO else "")
                if name in ratios:
                    checks.append(
                        make_check(full_name, ratios[name][0], CASE_GOALS.get(full_name, goal), bounds=BOUNDS)
                    )
                else:
                    notes.append(f"Not measured: {full_name}.")
            rows += [_ratio_row(plan, link, name, *found) for name, found in ratios.items()]
        rows += [*_time_rows(cache, plan), *_trial_rows(cache, plan)]
    facts = {"delay_s": DELAY_S, "cases": {plan.case.name: _case_facts(cache, plan) for plan in plans}}
    return make_result("headline", command=command, checks=checks, rows=rows, facts=facts, notes=notes)


def _ratios(cache: Cache, plan: Plan, link: str) -> dict[str, tuple[Interval, Timing, Timing]]:
    """Return each measured ratio with its numerator and denominator."""
    rivals, ours = rival_timings(cache, plan, link), measured_timing(cache, plan.ours, link)
    compressed = fastest(rivals, ("compressed",))
    same_settings = [each for each in rivals if compressed and _same_optimizer_and_batch(each.job, compressed.job)]
    pairs = {
        "vs_best_stock": (fastest(rivals), ours),
        "vs_best_distributed": (fastest(rivals, [method for method in STOCK if method != "one-host"]), ours),
        "vs_one_host": (fastest(rivals, ("one-host",)), ours),
        "vs_plain_ddp": (next((each for each in rivals if each.job.trial.method == "plain"), None), ours),
        "of_free_network": (measured_timing(cache, plan.ours, FREE), ours),
        AUTO: (measured_timing(cache, plan.auto, link), ours),
        "compression_alone": (fastest(same_settings, ("ddp",)), compressed),
    }
    return {
        name: (top.divide_by(bottom) if bottom.reached else MISSED, top, bottom)
        for name, (top, bottom) in pairs.items()
        if top is not None and bottom is not None and (bottom.reached or name != AUTO)
    }


def _same_optimizer_and_batch(one: Job, other: Job) -> bool:
    return (one.trial.optimizer, one.trial.batch) == (other.trial.optimizer, other.trial.batch)


def _ratio_row(plan: Plan, link: str, name: str, ratio: Interval, top: Timing, bottom: Timing) -> dict[str, Any]:
    return {
        "kind": "ratio",
        "case": plan.case.name,
        "link": link,
        "name": name,
        "value": ratio.value,
        "low": known(ratio.low),
        "high": known(ratio.high),
        "against": LABELS[top.job.trial.method],
        "composed": {top.source, bottom.source} != {"clock"},
        "at_least": not top.reached or top.source == "bound",
    }


def _time_rows(cache: Cache, plan: Plan) -> Iterator[dict[str, Any]]:
    for link in (*LINKS, FREE):
        ours = [measured_timing(cache, job, link) for job in (plan.ours, plan.auto)]
        rivals: list[Timing] = rival_timings(cache, plan, link) if link != FREE else []
        for timing in [*(each for each in ours if each is not None), *rivals]:
            estimate = estimate_timing(cache, timing.job, link) if timing.source == "clock" else None
            yield {
                "kind": "time",
                "link": link,
                **_settings(timing.job),
                "seconds": timing.seconds,
                "samples_s": list(timing.samples_s),
                "source": timing.source,
                "composed_s": estimate.seconds if estimate else None,
                "start_s": timing.start_s,
                "reached": timing.reached,
                "steps_taken": timing.steps,
                "loss": known(timing.loss),
                "sent_bytes": timing.sent_bytes,
            }


def _trial_rows(cache: Cache, plan: Plan) -> Iterator[dict[str, Any]]:
    for job in plan.jobs:
        if curve := cache.read_curve(job):
            yield {
                "kind": "trial",
                **_settings(job),
                "chosen": job.trial in plan.chosen,
                "steps_to_target": curve.steps_to(plan.case.target, job.trial.period),
                "sent_bytes": curve.sent_bytes if job.for_curve() == job else None,
                "final_loss": curve.final_loss,
                "losses": curve.losses,
            }


def _settings(job: Job) -> dict[str, Any]:
    trial = job.trial
    about = {
        "case": job.case.name,
        "method": trial.method,
        "label": LABELS[trial.method],
        "auto": trial.codec == "auto",
    }
    return about | {"settings": trial.describe(), "batch": trial.batch, "steps": trial.steps}


def _case_facts(cache: Cache, plan: Plan) -> dict[str, Any]:
    ngram = cache.read_ngram(plan.case)
    return plan.case.model_dump() | {"ngram": ngram.model_dump() if ngram else None}
