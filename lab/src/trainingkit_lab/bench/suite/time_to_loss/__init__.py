"""Compare the training time needed to reach a target loss on slow networks.

Each method (contender) is trained once on unlimited links to get its loss curve. Step times are measured separately
on rate-limited links. All measurements are cached, so parts can be run separately and interrupted.

Parts: curves (loss curves; hours on two cores, and other work may run meanwhile), bits (check that a slow link
gives bitwise equal parameters), times (step times; minutes per link and group, needs root and an idle machine),
confirm (wall-clock time of two full runs at 100 Mbit/s), every30 (loss when synchronizing every 30 steps), compose
(build the result from the cache; always runs).

Examples, part by part:
  trainingkit bench time-to-loss --part curves --budget 60
  trainingkit bench time-to-loss --part times --links 25mbit --groups judged,today
  trainingkit bench time-to-loss --part compose --json time-to-loss.json --page time-to-loss.html
  trainingkit bench time-to-loss --hosts 2 --scale tiny --steps 40 --sweep-steps 8 --seeds 1 --only plain
  trainingkit bench time-to-loss --part curves --only "all|int4+muon(ns_steps=4),every(8)|all|int4+muon"

Exits with 0 if all checks pass, and with 1 if one fails, the machine is too noisy or nothing was measured.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from trainingkit.cluster.machine import cpu_name
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.files import cache_folder
from trainingkit.core.status import ShowStatus
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit_lab.bench.result import Result, require_writable
from trainingkit_lab.bench.scales import SCALES
from trainingkit_lab.bench.suite.time_to_loss.catalog import BASELINE, GROUPS, WINNER, groups_on, list_contenders
from trainingkit_lab.bench.workers import TimeLimit
from trainingkit_lab.netlab.spec import parse_rate

if TYPE_CHECKING:
    from trainingkit_lab.bench.suite.time_to_loss.measurements import Cache

PARTS = ("curves", "bits", "times", "confirm", "every30", "compose")


class TimeToLossSettings(Settings):
    """The options of `bench time-to-loss`."""

    links: tuple[str, ...] = ("100mbit", "25mbit", "10mbit")
    """Rates of each host's link, both ways, separated by commas."""
    winner: str | None = None
    """The contender under test. Default: the settings of the recipe wan-10mbit."""
    hosts: int = Field(default=4, ge=2)
    """Ranks, one process each."""
    scale: Annotated[str, one_of(SCALES)] = "full"
    """Model size. "full": a 10.8 M-parameter decoder, 8 x 256 bytes on each host. "tiny": for a quick test."""
    steps: int = Field(default=120, ge=8)
    """Steps of the baseline, whose final loss is the target, and of the runs that tune AdamW's learning rate."""
    sweep_steps: int = Field(default=40, ge=4)
    """Steps of the initial learning rate sweep for each optimizer."""
    seeds: int = Field(default=3, ge=1)
    """Number of seeds for the winner and the baseline. Other contenders use one."""
    compute: Annotated[str, one_of(("bf16", "fp32"))] | None = None
    """bf16 or fp32, unless a contender's name sets it. Default: this machine's, the only one that can be timed."""
    part: tuple[Annotated[str, one_of(PARTS)], ...] | None = None
    """Parts, separated by commas. Default: all."""
    only: tuple[str, ...] | None = None
    """Contenders for the parts curves and bits, separated by commas. Default: the whole catalog."""
    groups: tuple[Annotated[str, one_of(GROUPS)], ...] | None = None
    """Groups of contenders to time: judged, today, ours, ablation, every30. Default: all."""
    budget: float | None = None
    """Minutes after which no new loss curve is started. Default: no limit."""
    minutes: float | None = None
    """Total time limit. Measurements that do not fit are skipped. Default: no limit."""
    no_run: bool = False
    """Build the result from cached measurements only, and list what is missing."""
    again: bool = False
    """Repeat timings that are already cached."""
    cache: Path | None = None
    """Where curves and times are kept. Default: the user's cache folder."""

    @property
    def names(self) -> Sequence[str]:
        """The contenders that should have loss curves."""
        return self.only or list_contenders(self.winner or WINNER)

    def open_cache(self) -> Cache:
        """Return the cached measurements of these settings. Raise `ConfigError` for an invalid link or contender."""
        from trainingkit_lab.bench.contenders import find_builder, parse_name
        from trainingkit_lab.bench.rank import default_compute
        from trainingkit_lab.bench.suite.time_to_loss.measurements import Cache
        from trainingkit_lab.bench.suite.time_to_loss.search import Workload, optimizer_of

        winner, compute = self.winner or WINNER, "bf16" if (self.compute or default_compute()) == "bf16" else "fp32"
        for link in self.links:
            parse_rate(link, field="--links")
        for option, name in (*(("--only", name) for name in self.only or ()), ("--winner", winner)):
            optimizer_of(name, field=option)
            find_builder(parse_name(name).method)
        workload = Workload(
            self.hosts, self.scale, self.steps, self.sweep_steps, self.seeds, winner, compute, cpu_name()
        )
        return Cache(self.cache or cache_folder("time-to-loss"), workload)


def measure(settings: TimeToLossSettings, context: Context) -> tuple[Cache, TimeLimit]:
    """Add the missing measurements of the selected parts to the cache."""
    cache = replace(settings.open_cache(), store=context.store)
    with TimeLimit(settings.minutes) as limit:
        if not settings.no_run:
            _run_parts(settings, cache, limit, context.show)
    return cache, limit


def _run_parts(settings: TimeToLossSettings, cache: Cache, limit: TimeLimit, show: ShowStatus) -> None:
    """Run the selected parts. Timing comes first because it takes minutes, while curves take hours."""
    from trainingkit_lab.bench.rank import default_compute

    parts, workload, usual = settings.part or PARTS, cache.workload, default_compute()
    if workload.compute != usual and (timed := [part for part in ("times", "confirm") if part in parts]):
        raise ConfigError(
            f"Steps can only be timed in this machine's default precision, {usual}.",
            field="--compute",
            found=workload.compute,
            expected=f"{usual} for the part{'s' if len(timed) > 1 else ''} {', '.join(timed)}",
            next_step="Choose other parts with --part, or leave --compute out.",
        )
    require_writable(cache.folder)
    for link in settings.links if "times" in parts else ():
        for group in groups_on(link, settings.groups or tuple(GROUPS)):
            cache.time_group(link, group, limit, show, again=settings.again)
    if "curves" in parts:
        cache.train_missing(lambda search: search.missing_runs(settings.names), settings.budget, show)
    if "every30" in parts:
        cache.train_missing(lambda search: search.missing_every30_runs(), settings.budget, show)
    if "bits" in parts:
        cache.run_shaped((*workload.compared, *settings.names), show, whole=False)
    if "confirm" in parts:
        cache.run_shaped((BASELINE, workload.winner), show, whole=True)


def summarize(settings: TimeToLossSettings, measured: tuple[Cache, TimeLimit]) -> Result:
    """Build the result from the cache. Raise `TrainingKitError` if it is empty although measuring was asked for."""
    from trainingkit_lab.bench.suite.time_to_loss.measurements import Summary

    cache, limit = measured
    search, times = cache.search(), {link: cache.times(link) for link in settings.links}
    result = Summary(cache, search, times, settings.names, settings.groups or tuple(GROUPS)).result()
    if result.rows or any(search.curves.values()) or settings.no_run or limit.stopped:
        return limit.annotate(result, "curves and times")
    limits = {"--minutes": settings.minutes, "--budget": settings.budget}
    if parts := ", ".join(part for part in settings.part or PARTS if part != "compose"):
        why = f"the parts {parts} ended before completing any curve or timing"
        advice = "Give it more minutes, or begin with --part times"
    else:
        why, advice = "no part that measures was asked for", "Measure first, for example with --part times,curves"
    raise TrainingKitError(
        "Nothing was measured, so the time to the target loss is unknown.",
        field=" ".join(f"{option} {minutes:g}" for option, minutes in limits.items() if minutes is not None)
        or "--part",
        found=f"{why}; nothing is cached for these settings in {cache.folder}",
        expected="at least one curve or one group of times",
        next_step=f"{advice}; --no-run lists what is missing.",
    )


BENCHMARK = Benchmark(
    TimeToLossSettings,
    measure,
    summarize,
    smallest="--part curves --only plain --hosts 2 --scale tiny --steps 8 --sweep-steps 8 --seeds 1 --cache cache",
)
