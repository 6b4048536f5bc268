"""Time `trainingkit train` against stock PyTorch, from launch to a target loss on slow links.

The rivals are one host alone, DDP, PowerSGD and local SGD. It takes about an hour on two cores and
downloads distilgpt2. All measurements are cached, so parts can be run separately and interrupted. The parts that
measure time need an idle machine and the right to create network namespaces.

Examples:
  trainingkit bench headline --json headline.json
  trainingkit bench headline --cases lora --links 10mbit --repeats 3
  trainingkit bench headline --part tune
  trainingkit bench headline --no-run --page headline.html

Exits with 0 if all checks were measured with tuned settings and pass, and otherwise with 1.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from trainingkit.bench.benchmark import Benchmark, Context, Flag, Settings, one_of
from trainingkit.bench.result import Result, finite_or_none, make_check, make_result, require_writable
from trainingkit.bench.stats import Interval
from trainingkit.bench.suite.headline.cases import DELAY_S, FREE, LABELS, LINKS, PLANS, SLOW, STOCK, Job, Plan
from trainingkit.bench.workers import TimeLimit
from trainingkit.core.files import cache_folder

if TYPE_CHECKING:
    from trainingkit.bench.suite.headline.measurements import Cache, Timing

PARTS = ("tune", "curves", "times", "clock", "free", "auto")
AUTO = "auto_vs_recipe"
GOALS = {"vs_best_stock": ">= 3", "vs_one_host": ">= 1.5", "of_free_network": ">= 0.85", AUTO: "<= 1.15"}
CASE_GOALS = {"vs_best_stock@lora": ">= 1"}
BOUNDS = "range over repeats"


class HeadlineSettings(Settings):
    """The options of `bench headline`."""

    cases: tuple[Annotated[str, one_of(PLANS)], ...] = Field(default=("scratch", "full", "lora"), min_length=1)
    """Workloads, separated by commas: scratch (a small decoder on 4 hosts), full and lora (distilgpt2 on 2 hosts)."""
    part: tuple[Annotated[str, one_of(PARTS)], ...] = PARTS[1:]
    """Parts, separated by commas: curves (loss curves), times (the rivals' step times), clock (whole runs of
    trainingkit train and the best rival), free (the former on an unshaped link), auto (the former with
    sync.codec = "auto", after clock), and tune (the loss curves of all tuning trials)."""
    links: tuple[Annotated[str, one_of(LINKS)], ...] = LINKS
    """The links of the parts clock and auto, separated by commas. Both have a delay of 20 ms."""
    repeats: int = Field(default=1, ge=1)
    """How often each whole run is timed. A check needs at least two repeats to have bounds and pass."""
    minutes: float | None = Field(default=None, gt=0)
    """Total time limit. Measurements that do not fit are skipped. Default: no limit."""
    no_run: Flag = False
    """Build the result from cached measurements only, and list what is missing."""
    cache: Path | None = None
    """Where measurements are kept. Default: the user's cache folder."""

    @property
    def plans(self) -> list[Plan]:
        """The selected cases with their trials."""
        return [PLANS[name] for name in dict.fromkeys(self.cases)]


def measure(settings: HeadlineSettings, context: Context) -> tuple[Cache, TimeLimit]:
    """Add the missing measurements of the selected parts to the cache."""
    from trainingkit.bench.suite.headline.measurements import Cache, measure_part

    cache = Cache(settings.cache or cache_folder("headline"))
    parts = [part for part in PARTS if part in settings.part and not settings.no_run]
    if parts:
        require_writable(cache.folder)
    with TimeLimit(settings.minutes) as limit:
        for part in parts:
            for plan in settings.plans:
                measure_part(part, plan, cache, context.show, links=settings.links, repeats=settings.repeats)
    return cache, limit


def summarize(settings: HeadlineSettings, measured: tuple[Cache, TimeLimit]) -> Result:
    """Build the result from the cache. Whatever has not been measured is named in the notes."""
    cache, limit = measured
    checks, rows, notes, cases = [], [], [], {}
    for plan in map(cache.with_target, settings.plans):
        case, ngram = plan.case, cache.ngram(plan.case)
        cases[case.name] = case.model_dump() | {"ngram": ngram.model_dump() if ngram else None}
        if not plan.tuned:
            notes.append(f"The settings of {case.name} are starting points and have not been tuned.")
        for link in LINKS:
            ratios = _ratios(cache, plan, link)
            for name in GOALS if link == SLOW else (AUTO,):
                title = f"{name}@{case.name}" + (f",{link}" if name == AUTO else "")
                if name in ratios:
                    checks.append(make_check(title, ratios[name][0], CASE_GOALS.get(title, GOALS[name]), bounds=BOUNDS))
                else:
                    notes.append(f"Not measured: {title}.")
            rows += [_ratio_row(link, name, *ratio) for name, ratio in ratios.items()]
        rows += [*_time_rows(cache, plan), *_trial_rows(cache, plan)]
    facts = {"delay_s": DELAY_S, "cases": cases}
    return limit.annotate(make_result("headline", checks=checks, rows=rows, facts=facts, notes=notes), "runs")


def _ratios(cache: Cache, plan: Plan, link: str) -> dict[str, tuple[Interval, Timing, Timing]]:
    """Return each time ratio with its numerator and denominator. A run that misses the target loss has speedup 0."""
    from trainingkit.bench.suite.headline.measurements import fastest

    rivals, ours = cache.rival_timings(plan, link), cache.clock_timing(plan.ours, link)
    compressed = fastest(rivals, ("compressed",))
    wanted = compressed and (compressed.job.trial.optimizer, compressed.job.trial.batch)
    like_compressed = [each for each in rivals if (each.job.trial.optimizer, each.job.trial.batch) == wanted]
    pairs = {
        "vs_best_stock": (fastest(rivals), ours),
        "vs_best_distributed": (fastest(rivals, [method for method in STOCK if method != "one-host"]), ours),
        "vs_one_host": (fastest(rivals, ("one-host",)), ours),
        "vs_plain_ddp": (next((each for each in rivals if each.job.trial.method == "plain"), None), ours),
        "of_free_network": (cache.clock_timing(plan.ours, FREE), ours),
        AUTO: (cache.clock_timing(plan.auto, link), ours),
        "compression_alone": (fastest(like_compressed, ("ddp",)), compressed),
    }
    return {
        name: (top.divide_by(bottom) if bottom.reached else Interval.exact(0.0), top, bottom)
        for name, (top, bottom) in pairs.items()
        if top is not None and bottom is not None and (bottom.reached or name != AUTO)
    }


def _ratio_row(link: str, name: str, ratio: Interval, numerator: Timing, denominator: Timing) -> dict[str, Any]:
    return {
        "kind": "ratio",
        "case": numerator.job.case.name,
        "link": link,
        "name": name,
        "value": ratio.value,
        "low": finite_or_none(ratio.low),
        "high": finite_or_none(ratio.high),
        "against": LABELS[numerator.job.trial.method],
        "composed": {numerator.source, denominator.source} != {"clock"},
        "at_least": not numerator.reached or numerator.source == "bound",
    }


def _time_rows(cache: Cache, plan: Plan) -> Iterator[dict[str, Any]]:
    for link in (*LINKS, FREE):
        ours = filter(None, (cache.clock_timing(job, link) for job in (plan.ours, plan.auto)))
        for timing in [*ours, *(cache.rival_timings(plan, link) if link != FREE else ())]:
            composed = cache.composed_timing(timing.job, link) if timing.source == "clock" else None
            yield {
                "kind": "time",
                "link": link,
                **_job_columns(timing.job),
                "seconds": timing.seconds,
                "samples_s": list(timing.samples_s),
                "source": timing.source,
                "composed_s": composed.seconds if composed else None,
                "start_s": timing.start_s,
                "reached": timing.reached,
                "steps_taken": timing.steps,
                "loss": finite_or_none(timing.loss),
                "sent_bytes": timing.sent_bytes,
            }


def _trial_rows(cache: Cache, plan: Plan) -> Iterator[dict[str, Any]]:
    for job in plan.jobs:
        if curve := cache.curve(job):
            yield {
                "kind": "trial",
                **_job_columns(job),
                "chosen": job.trial in plan.chosen,
                "steps_to_target": curve.steps_to(plan.case.target, job.trial.period),
                "sent_bytes": curve.sent_bytes if job.for_curve() == job else None,
                "final_loss": curve.final_loss,
                "losses": curve.losses,
            }


def _job_columns(job: Job) -> dict[str, Any]:
    trial = job.trial
    names = {
        "case": job.case.name,
        "method": trial.method,
        "label": LABELS[trial.method],
        "auto": trial.codec == "auto",
    }
    return names | {"settings": trial.describe(), "batch": trial.batch, "steps": trial.steps}


BENCHMARK = Benchmark(
    HeadlineSettings,
    measure,
    summarize,
    smallest="--cases scratch --part times --cache cache",
    passed=lambda result: result.holds and not result.notes,
)
