"""A contender's time to the target loss: by the clock if it has run whole on the link, and otherwise composed."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from trainingkit.bench.headline.measurements import FREE, Cache, Run, transfer_s
from trainingkit.bench.headline.spec import STOCK, Job, Method, Plan
from trainingkit.bench.stats import Interval

Source = Literal["clock", "composed", "bound"]


@dataclass(frozen=True)
class Timing:
    """The time from launch to the target loss or, if that was not reached, to the end of the run.

    Attributes:
        samples_s: One value for each repeat by the clock, or the composed value.
        source: "bound" is composed from a lower bound of the step time.
        start_s: The part before the first step, including the initial evaluation.
        loss: The last validation loss that was measured.
    """

    job: Job
    samples_s: Sequence[float]
    source: Source
    reached: bool
    steps: int
    start_s: float
    loss: float
    sent_bytes: float

    @property
    def seconds(self) -> float:
        """The median time."""
        return statistics.median(self.samples_s)

    def divide_by(self, other: Timing) -> Interval:
        """Divide this time by another. The bounds are the extremes over repeats, and need at least two of each."""
        value = self.seconds / other.seconds
        if min(len(self.samples_s), len(other.samples_s)) < 2:
            return Interval(value, math.nan, math.nan)
        low, high = min(self.samples_s) / max(other.samples_s), max(self.samples_s) / min(other.samples_s)
        return Interval(value, low if other.reached else math.nan, high if self.reached else math.nan)


def with_target(plan: Plan, cache: Cache) -> Plan:
    """Give a case without a target the final loss of its timed one-host trial, rounded up, once that curve exists."""
    alone = next((job for job in plan.rivals if job.trial.method == "one-host"), None)
    curve = cache.read_curve(alone) if alone is not None and plan.case.target is None else None
    if curve is None or curve.final_loss is None:
        return plan
    return replace(plan, case=plan.case.model_copy(update={"target": math.ceil(100 * curve.final_loss) / 100}))


def link_for(job: Job, link: str) -> str:
    """Return the link on which a job is run to get its time on `link`. One host alone uses none."""
    return FREE if job.trial.method == "one-host" else link


def measured_timing(cache: Cache, job: Job, link: str) -> Timing | None:
    """Return the time of the job's whole runs on a link, or None if there is none."""
    runs = [run for run in cache.read_whole_runs(job, link_for(job, link)) if run.losses]
    if not runs:
        return None
    crossings = [run.steps_to(job.case.target, job.trial.period) for run in runs]
    samples_s = [_seconds(run, steps) for run, steps in zip(runs, crossings, strict=True)]
    first = runs[0]
    steps = len(first.clock_s) - 1 if crossings[0] is None else crossings[0]
    reached = None not in crossings
    return Timing(job, samples_s, "clock", reached, steps, first.clock_s[0], first.losses[-1][1], first.sent_bytes)


def _seconds(run: Run, steps: int | None) -> float:
    return run.clock_s[-1 if steps is None else steps]


def estimate_timing(cache: Cache, job: Job, link: str) -> Timing | None:
    """Return start-up + steps x step time + evaluations, or None if the curve or the step times are missing."""
    curve, times = cache.read_curve(job), cache.read_step_times(job)
    if curve is None or times is None or link not in times.step_s:
        return None
    crossing = curve.steps_to(job.case.target, job.trial.period)
    steps = job.trial.steps if crossing is None else crossing
    evaluations = sum(step <= steps for step, _ in curve.losses)
    seconds = times.start_s + steps * times.step_s[link] + evaluations * times.eval_s
    seconds += transfer_s(times.extra_bytes, link)
    source = "bound" if link in times.bounded else "composed"
    start_s, loss = times.start_s + times.eval_s, curve.losses[-1][1]
    return Timing(job, [seconds], source, crossing is not None, steps, start_s, loss, times.sent_bytes)


def rival_timings(cache: Cache, plan: Plan, link: str) -> list[Timing]:
    """Return the times of the chosen rivals that have one."""
    found = (measured_timing(cache, job, link) or estimate_timing(cache, job, link) for job in plan.rivals)
    return [timing for timing in found if timing is not None]


def fastest(timings: Sequence[Timing], methods: Sequence[Method] = STOCK) -> Timing | None:
    """Return the fastest trial of these methods that reached the target, or None."""
    reaching = [timing for timing in timings if timing.reached and timing.job.trial.method in methods]
    return min(reaching, key=lambda timing: timing.seconds, default=None)
