"""Run the benchmark's parts, each of which caches its measurements, and build the result from the cache."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from trainingkit.bench.cache import keep, require_writable
from trainingkit.bench.headline.curves import train_curve
from trainingkit.bench.headline.lab_runs import DEADLINE_S, run_by_the_clock, time_steps
from trainingkit.bench.headline.measurements import FREE, LINKS, SLOW, Cache, Run
from trainingkit.bench.headline.ngram import ngram_baseline
from trainingkit.bench.headline.spec import LABELS, Job, Plan
from trainingkit.bench.headline.summary import summarize
from trainingkit.bench.headline.timing import fastest, link_for, measured_timing, rival_timings, with_target
from trainingkit.bench.result import Result
from trainingkit.bench.time_limit import TimeLimit
from trainingkit.bench.timetoloss.run import check_known
from trainingkit.core.errors import ConfigError
from trainingkit.core.status import Show, Status, ignore

PARTS = ("curves", "times", "clock", "free", "auto")
ALL_PARTS = ("tune", *PARTS)
AUTO_LIMIT = 2.0
"""A run of "auto" is ended when it has taken this many times as long as the recipe's own codec."""


@dataclass(frozen=True)
class WorkRequest:
    """Selects the work for one invocation.

    Attributes:
        parts: A subset of `ALL_PARTS`.
        links: The links of the parts "clock" and "auto".
        repeats: The number of times that each whole run is timed.
        minutes: The overall time limit, or None.
    """

    parts: Sequence[str] = PARTS
    links: Sequence[str] = LINKS
    repeats: int = 1
    minutes: float | None = None

    def __post_init__(self) -> None:
        for given, known, option in ((self.parts, ALL_PARTS, "--part"), (self.links, LINKS, "--links")):
            for name in given:
                check_known(name, known, option)
        for value, option in ((self.repeats, "--repeats"), (self.minutes, "--minutes")):
            if value is not None and not value > 0:
                raise ConfigError(f"{option} must be positive.", field=option, found=value, next_step="Raise it.")


def run(plans: Sequence[Plan], asked: WorkRequest, cache: Cache, *, command: str, show: Show = ignore) -> Result:
    """Measure what is asked for and not cached, then build the result.

    Raises:
        ClusterError: If no lab can be created here, or a rank fails.
        ConfigError: If the cache is not writable, or a whole run is asked for before its target is known.
    """
    if asked.parts:
        require_writable(cache.folder)
    with TimeLimit(asked.minutes) as limit:
        for part in (part for part in ALL_PARTS if part in asked.parts):
            for plan in plans:
                if part in ("tune", "curves"):
                    # Our own curve also compiles the codec, so that the first timed run does not.
                    _curves(plan, plan.jobs if part == "tune" else [*plan.rivals, plan.ours], cache, show)
                elif part == "times":
                    _times(plan, cache, show)
                else:
                    _whole_runs(
                        _runs_of(part, with_target(plan, cache), asked.links, cache), asked.repeats, cache, show
                    )
    return limit.noted(summarize(plans, cache, command=command), "runs")


def _curves(plan: Plan, jobs: Sequence[Job], cache: Cache, show: Show) -> None:
    if plan.case.ngram_samples and cache.read_ngram(plan.case) is None:
        show(Status(f"{plan.case.name}: counting n-grams"))
        keep(cache.ngram_path(plan.case), ngram_baseline(plan.ours).model_dump_json())
    for job in jobs:
        if cache.read_curve(job) is None:
            keep(cache.curve_path(job), train_curve(job, _watch(job, "curve", show)).model_dump_json())


def _times(plan: Plan, cache: Cache, show: Show) -> None:
    jobs = [job for job in plan.rivals if cache.read_step_times(job) is None]
    if not jobs:
        return
    part = f"{plan.case.name}: step times"
    show(Status(part, 0.0))
    found = time_steps(jobs, lambda done, of: show(Status(part, done / of)))
    for job, times in zip(jobs, found, strict=False):
        keep(cache.times_path(job), times.model_dump_json())
    if len(found) < len(jobs):
        raise KeyboardInterrupt


def _runs_of(part: str, plan: Plan, links: Sequence[str], cache: Cache) -> list[tuple[Job, str, float]]:
    """Return the job, link and time limit of each whole run of a part."""
    if plan.case.target is None:
        raise ConfigError(
            f"The target loss of {plan.case.name} is not known yet, because it is the final loss of one host.",
            field="--part",
            found=part,
            next_step="Run --part curves first.",
        )
    if part == "free":
        return [(plan.ours, FREE, DEADLINE_S)]
    if part == "auto":
        recipes = {link: measured_timing(cache, plan.ours, link) for link in links}
        return [(plan.auto, link, AUTO_LIMIT * ours.seconds) for link, ours in recipes.items() if ours is not None]
    best = fastest(rival_timings(cache, plan, SLOW)) if SLOW in links else None
    rivals = [] if best is None else [(best.job, link_for(best.job, SLOW), DEADLINE_S)]
    return [*((plan.ours, link, DEADLINE_S) for link in links), *rivals]


def _whole_runs(runs: Sequence[tuple[Job, str, float]], repeats: int, cache: Cache, show: Show) -> None:
    """Time each run `repeats` times. The contenders alternate."""
    for repeat in range(repeats):
        for job, link, limit_s in runs:
            if len(cache.read_whole_runs(job, link)) <= repeat:
                found = run_by_the_clock(job, link, _watch(job, link, show), limit_s=limit_s)
                keep(cache.clock_path(job, link, repeat), found.model_dump_json())


def _watch(job: Job, what: str, show: Show) -> Callable[[Run], None]:
    def watch(found: Run) -> None:
        text = f"loss {found.losses[-1][1]:.3f}" if found.losses else "starting"
        done = max(0, len(found.clock_s) - 1) / job.trial.steps
        show(Status(f"{job.case.name}: {LABELS[job.trial.method]}, {what}", done, text=text))

    return watch
