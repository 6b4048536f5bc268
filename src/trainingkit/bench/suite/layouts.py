"""Measure `parallel = "auto"` against a rule of thumb and against every mesh, on three emulated clusters.

The clusters have islands, unequal hosts and memory limits. Each layout is a launch of its own, which the kernel kills
if it exceeds a host's memory. The default takes about 11 minutes on two cores, and needs root and 6 GB of memory. Each
launch is cached, so an interrupted call resumes.

Examples:
  trainingkit bench layouts --json layouts.json
  trainingkit bench layouts --clusters unequal,memory --seconds 20
"""

from __future__ import annotations

import contextlib
import importlib
import tempfile
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any

from pydantic import Field

from trainingkit.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit.bench.result import (
    Result,
    hash_settings,
    make_check,
    make_result,
    read_cached,
    require_writable,
    write_cached,
)
from trainingkit.bench.stats import Interval, total_ratio
from trainingkit.bench.workers import TimeLimit, Worker, run_in_lab
from trainingkit.cluster.cpucap import HostLimits, enter_cgroup, host_limits
from trainingkit.cluster.machine import cpu_name, describe_versions
from trainingkit.core.errors import ClusterError
from trainingkit.core.files import cache_folder
from trainingkit.core.section import Section
from trainingkit.core.status import Status

AUTO, OUT_OF_MEMORY = "auto", "out of memory"
SLOW_STEP_S = 20.0
"""A first step this long ends its launch."""
DEADLINE_S = 150.0
"""The time that a launch may take in addition to its timed steps."""


@dataclass(frozen=True)
class Scenario:
    """A cluster and what it trains.

    Attributes:
        network: The arguments of `LabSpec`, except for the number of hosts.
        cores: Each host's CPU limit. Their sum is below two, so that no host slows another.
        samples, seq: The global batch, which is the same for all layouts.
    """

    about: str
    network: dict[str, Any]
    cores: tuple[float, ...]
    memory_bytes: int | None
    model: dict[str, int]
    samples: int
    seq: int


_SMALL = {"layers": 8, "hidden": 192, "feed_forward": 528, "heads": 4, "kv_heads": 4}
_LARGE = {"layers": 10, "hidden": 640, "feed_forward": 1728, "heads": 8, "kv_heads": 8}
SCENARIOS = {
    "islands": Scenario(
        "two islands of two hosts, with 2 Gbit/s inside, 200 Mbit/s between and 1.2 GB each, train 50M parameters",
        network={"islands": (2, 2), "link": "2gbit", "between": "200mbit"},
        cores=(0.45,) * 4,
        memory_bytes=1_200_000_000,
        model=_LARGE,
        samples=16,
        seq=32,
    ),
    "unequal": Scenario(
        "two hosts with speeds of 3 to 1, at 100 Mbit/s, train 3.7M parameters",
        network={"link": "100mbit"},
        cores=(0.9, 0.3),
        memory_bytes=None,
        model=_SMALL,
        samples=16,
        seq=64,
    ),
    "memory": Scenario(
        "two hosts with 1.2 GB each, at 1 Gbit/s, train 50M parameters",
        network={"link": "1gbit"},
        cores=(0.9, 0.9),
        memory_bytes=1_200_000_000,
        model=_LARGE,
        samples=16,
        seq=32,
    ),
}
NOTES = [
    "vs_rule is the throughput of auto divided by that of the rule of thumb: replicate the model if it fits, and "
    "otherwise shard it over the fewest ranks with which it does. What fits is found by trying.",
    "of_best compares auto with the fastest of all meshes. These keep the default schedule and micro-batches, which "
    "auto may change, so the figure can exceed 1.",
    "All layouts train on the same global batch, with the same codec between replicas and with load balancing. The "
    "second half of each launch's steps is timed. The intervals cover those steps, but not auto's own measurement.",
]


class LayoutsSettings(Settings):
    """The options of `bench layouts`."""

    clusters: tuple[Annotated[str, one_of(SCENARIOS)], ...] = Field(default=tuple(SCENARIOS), min_length=1)
    """The clusters to emulate."""
    seconds: float = Field(default=10.0, gt=0, le=3600)
    """How long each layout trains after its first step."""
    minutes: float = Field(default=12.0, gt=0, le=1440)
    """Total time limit. Call again to measure what did not fit."""
    cache: Path | None = None
    """Where finished launches are kept. Default: the user's cache folder."""


class Timing(Section):
    """The layout of one launch and its step times, or why it has none."""

    layout: str
    step_s: list[float] = Field(default=[])
    failure: str = ""


@dataclass(frozen=True)
class Launch:
    """A job for the hosts. `parallel` holds the recipe's settings for the layout."""

    scenario: Scenario
    parallel: dict[str, Any]
    seconds: float
    limits: list[HostLimits]


class _Finished(Exception):
    """Ends a launch that has timed enough steps, without the evaluation and the snapshot of a regular stop."""

    def __init__(self, timing: Timing) -> None:
        self.timing = timing


def train(launch: Launch, worker: Worker) -> None:
    """Train within this host's limits until the launch is ended. Rank 0 reports when it has timed enough steps."""
    enter_cgroup(launch.limits[worker.rank].memory)
    from trainingkit.bench.training import decoder_recipe, quiet_worker
    from trainingkit.trainer.callbacks.base import Callback, RunContext, StepMetrics
    from trainingkit.trainer.trainer import Trainer

    importlib.import_module("transformers.models.llama.modeling_llama")
    enter_cgroup(launch.limits[worker.rank].cpu)  # Imports are not timed, so they may use a whole core.
    scenario, seconds = launch.scenario, list[float]()

    class Timer(Callback):
        def on_train_start(self, kit: RunContext) -> None:
            seconds.clear()  # A pipeline may restart with another partition.

        def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
            seconds.append(metrics.seconds)
            if sum(seconds[1:]) >= launch.seconds or seconds[0] >= SLOW_STEP_S:
                worker.report("finished", layout=_describe(kit.config, kit.world_size), step_s=seconds)

    overrides = {"batch.global": scenario.samples, "batch.size": scenario.samples, "eval.first_step": "off"}
    overrides |= {"eval.every": 0, "run.tune": "false", "sync.codec": "all|int4(block=64)", **launch.parallel}
    recipe = decoder_recipe(worker.folder, "run", overrides, model=scenario.model, seq=scenario.seq)
    with quiet_worker():
        Trainer(recipe, callbacks=[Timer()]).fit()


def _describe(recipe: Any, ranks: int) -> str:
    section, parts = recipe.parallel, [str(recipe.degrees(ranks))]
    parts += [f"{section.schedule}, {section.micro_batches} micro-batches"] * (section.pipeline > 1)
    parts += [f"{recipe.step.accumulate} accumulated"] * (recipe.step.accumulate > 1)
    parts += [f"{section.recompute} checkpointing"] * (section.recompute != "none")
    return "; ".join(parts)


def time_layout(scenario: Scenario, name: str, parallel: dict[str, Any], seconds: float) -> Timing:
    """Launch one layout on new hosts, and return its steady step times.

    Raises:
        ClusterError: If the hosts or their limits cannot be created.
    """
    from trainingkit.netlab import Lab, LabSpec

    def finish(layout: str, step_s: list[float], **_: object) -> None:
        raise _Finished(Timing(layout=layout, step_s=step_s[len(step_s) // 2 :]))

    with contextlib.ExitStack() as stack:
        limits = [stack.enter_context(host_limits(share, scenario.memory_bytes)) for share in scenario.cores]
        env = {"XDG_CACHE_HOME": stack.enter_context(tempfile.TemporaryDirectory())}  # It would remember the speeds.
        lab = stack.enter_context(Lab(LabSpec(hosts=len(limits), **scenario.network)))
        launch, failure = Launch(scenario, parallel, seconds, limits), "The run ended early."
        try:
            run_in_lab(lab, train, launch, deadline_s=DEADLINE_S + seconds, on_report=finish, env=env)
        except _Finished as finished:
            return finished.timing
        except ClusterError as error:
            failure = OUT_OF_MEMORY if any(each.ran_out_of_memory() for each in limits) else error.problem
        return Timing(layout=name, failure=failure)


def list_layouts(ranks: int) -> dict[str, dict[str, Any]]:
    """Return the recipe settings of "auto" and of every mesh by name, with the rule of thumb's candidates in order."""
    from trainingkit.parallel.section import possible_meshes

    meshes = sorted(possible_meshes(ranks), key=lambda mesh: (mesh.tensor, mesh.pipeline, mesh.shard))
    settings = {str(mesh): {f"parallel.{axis}": degree for axis, degree in asdict(mesh).items()} for mesh in meshes}
    return {AUTO: {"parallel.auto": "true"}, **settings}


def measure(settings: LayoutsSettings, context: Context) -> tuple[dict[str, dict[str, Timing]], TimeLimit]:
    """Launch each layout that is not cached, and return the timings of the clusters that are complete."""
    require_writable(folder := (settings.cache or cache_folder("layouts")).expanduser().absolute())
    complete: dict[str, dict[str, Timing]] = {}
    with TimeLimit(settings.minutes) as limit:
        for cluster in settings.clusters:
            scenario, timings = SCENARIOS[cluster], dict[str, Timing]()
            layouts = list_layouts(len(scenario.cores))
            for name, parallel in layouts.items():
                context.show(Status(f"{cluster}: {name}", len(timings) / len(layouts)))
                key = hash_settings([asdict(scenario), parallel, settings.seconds, cpu_name(), describe_versions()])
                path = folder / f"{key[:24]}.json"
                timings[name] = read_cached(path, Timing) or time_layout(scenario, name, parallel, settings.seconds)
                if timings[name].failure in ("", OUT_OF_MEMORY):
                    write_cached(path, timings[name])
            complete[cluster] = timings
    return complete, limit


def speedup(auto: Timing, other: Timing) -> Interval:
    """Return the throughput of "auto" relative to that of another layout, which is 0 if "auto" failed."""
    count = min(len(auto.step_s), len(other.step_s))
    return total_ratio(other.step_s[-count:], auto.step_s[-count:]) if count else Interval.exact(0.0)


def find_rivals(timings: Mapping[str, Timing]) -> dict[str, str]:
    """Return the rule of thumb's mesh and the fastest mesh, by the names of their checks. Either may be missing."""
    ran = [name for name, timing in timings.items() if timing.step_s and name != AUTO]
    by_rule = next((name for name in ran if "tensor" not in name and "pipeline" not in name), None)
    best = min(ran, key=lambda name: fmean(timings[name].step_s), default=None)
    return {check: name for check, name in (("vs_rule", by_rule), ("of_best", best)) if name is not None}


def summarize(settings: LayoutsSettings, measured: tuple[dict[str, dict[str, Timing]], TimeLimit]) -> Result:
    """Build two checks for each cluster, and a row for each of its layouts."""
    clusters, limit = measured
    checks, rows, notes = [], [], list(NOTES)
    for cluster, timings in clusters.items():
        rivals = find_rivals(timings)
        notes.append(f"{cluster}: {SCENARIOS[cluster].about}.")
        for check, name in rivals.items():
            checks.append(make_check(f"{check}[{cluster}]", speedup(timings[AUTO], timings[name]), ">= 0.9"))
        for name, timing in timings.items():
            roles = {AUTO: AUTO, "rule of thumb": rivals.get("vs_rule"), "best mesh": rivals.get("of_best")}
            remarks = [role for role, holder in roles.items() if holder == name]
            remarks += timing.failure.splitlines()[:1]
            step_s = fmean(timing.step_s) if timing.step_s else None
            rows.append({"cluster": cluster, "layout": timing.layout, "step_s": step_s, "remark": ", ".join(remarks)})
    facts = {"timings": {key: {name: each.model_dump() for name, each in own.items()} for key, own in clusters.items()}}
    return limit.annotate(make_result("layouts", checks=checks, rows=rows, facts=facts, notes=notes), "whole clusters")


BENCHMARK = Benchmark(LayoutsSettings, measure, summarize, smallest="--clusters unequal --seconds 0.1")
