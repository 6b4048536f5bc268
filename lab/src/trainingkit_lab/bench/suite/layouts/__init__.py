"""Measure `parallel = "auto"` against a rule of thumb and against every mesh, on three emulated clusters.

The clusters have islands, unequal hosts and memory limits. Each layout is a launch of its own, which the kernel kills
if it exceeds a host's memory. The default takes about 9 minutes on two cores, and needs root and 5 GB of memory. Each
launch is cached, so an interrupted call resumes. After a change to the source, choose another --cache.

With --model, it fine-tunes that chat model instead, on two invited hosts at 10 Mbit/s. It compares a pipeline with one
host, and the automatic layout with the other one under each memory limit. That takes seven launches.
Its times exclude start-up.

Examples:
  trainingkit bench layouts --json layouts.json
  trainingkit bench layouts --clusters unequal,memory --seconds 20
  trainingkit bench layouts --model HuggingFaceTB/SmolLM2-135M-Instruct --data chats.jsonl --minutes 20
"""

from __future__ import annotations

import contextlib
import importlib
import math
import multiprocessing
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any

from pydantic import Field

from trainingkit.cluster.garbage_collection import defer_full_collections, freeze_imports
from trainingkit.core import decisions
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, CachedSettings, Context, one_of
from trainingkit_lab.bench.result import Result, make_check, make_result, read_cached, write_cached
from trainingkit_lab.bench.stats import Interval, mean_interval
from trainingkit_lab.bench.store import MeasurementStore, machine_path
from trainingkit_lab.bench.suite.layouts.chats import ChatLaunch, measure_chats, summarize_chats
from trainingkit_lab.bench.workers import TimeLimit, Worker, run_in_lab
from trainingkit_lab.cpucap import HostLimits, enter_cgroup, host_limits

AUTO, OUT_OF_MEMORY = "auto", "out of memory"
DEADLINE_S = 120.0
"""The time that a launch may take in addition to its timed steps."""
BALANCED_STEPS = 14
"""The fewest steps of replicas on unequal hosts, so that load balancing has settled in the second half."""
POLL_S = 0.1
PRELOADED = ("trainingkit_lab.bench.training", "transformers.models.llama.modeling_llama")
TIMING_FILE, ERRORS_FILE = "timing.json", "errors.txt"


@dataclass(frozen=True)
class Scenario:
    """An emulated cluster, with the model and batch size to train on it.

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
_LARGE = {"layers": 8, "hidden": 512, "feed_forward": 1408, "heads": 8, "kv_heads": 8}
SCENARIOS = {
    "islands": Scenario(
        "two islands of two hosts, with 2 Gbit/s inside, 200 Mbit/s between and 950 MB each, train 26M parameters",
        network={"islands": (2, 2), "link": "2gbit", "between": "200mbit"},
        cores=(0.45,) * 4,
        memory_bytes=950_000_000,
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
        "two hosts with 950 MB each, at 1 Gbit/s, train 26M parameters",
        network={"link": "1gbit"},
        cores=(0.9, 0.9),
        memory_bytes=950_000_000,
        model=_LARGE,
        samples=16,
        seq=32,
    ),
}
NOTES = [
    "vs_rule is the throughput of auto divided by that of the rule of thumb: replicate the model if it fits, and "
    "otherwise shard it over the fewest ranks with which it does. What fits is found by trying.",
    "of_best compares auto with the fastest of all meshes. These keep the default schedule and micro-batches, which "
    "auto may change, so the figure can exceed 1. On unequal hosts, their pipeline is given the true speeds.",
    "All layouts train on the same global batch, with int4 between replicas and with load balancing. The second half "
    "of each launch's steps is timed, and the intervals cover only their variation. setup s precedes the first step, "
    "and includes auto's measurement of the cluster.",
]


class LayoutsSettings(CachedSettings):
    """The options of `bench layouts`."""

    clusters: tuple[Annotated[str, one_of(SCENARIOS)], ...] = Field(default=tuple(SCENARIOS), min_length=1)
    """The clusters to emulate."""
    seconds: float = Field(default=6.0, gt=0, le=3600)
    """How long each layout trains after its first step."""
    minutes: float = Field(default=15.0, gt=0, le=1440)
    """Total time limit. Call again to measure what did not fit."""
    model: str | None = None
    """A chat model on the Hub or in a folder, which is fine-tuned instead of emulating the clusters."""
    data: str | None = None
    """With --model: a file of chats. By default, they are generated."""
    steps: int = Field(default=6, ge=3, le=1000)
    """With --model: the steps of each launch."""
    memory_gb: tuple[Annotated[float, Field(ge=0.5, le=4096)], ...] = Field(default=(3.5, 1.6, 1.4), min_length=1)
    """With --model: the memory limits of a host."""


class Timing(Section):
    """A run's parallel layout and its step times or failure. `reason` explains why "auto" chose the layout."""

    layout: str
    setup_s: float | None = None
    step_s: list[float] = Field(default=[])
    reason: str = ""
    failure: str = ""

    @property
    def steady_s(self) -> list[float]:
        """The second half of the step times. The first half includes warm-up and the start of load balancing."""
        return self.step_s[len(self.step_s) // 2 :]


@dataclass(frozen=True)
class Job:
    """The runs to time on one cluster. `layouts` maps each layout's name to its recipe settings."""

    scenario: Scenario
    layouts: dict[str, dict[str, Any]]
    seconds: float
    limits: list[HostLimits]


def run_host(job: Job, worker: Worker) -> None:
    """Time each layout in a forked process, so that modules are imported once. Rank 0 reports the results."""
    if job.scenario.memory_bytes is not None:
        enter_cgroup(job.limits[worker.rank].memory)  # The libraries count toward the limit.
    defer_full_collections()
    for module in PRELOADED:
        importlib.import_module(module)
    freeze_imports()  # Otherwise a collection in a fork would copy the pages of these objects.
    for number, name in enumerate(job.layouts):
        worker.report(name)
        (folder := worker.folder / str(number)).mkdir(exist_ok=True)
        os.environ["MASTER_PORT"] = str(int(os.environ["MASTER_PORT"]) + 1)
        os.environ["XDG_CACHE_HOME"] = str(folder / "cache")  # A shared cache would remember the hosts' speeds.
        worker.report(name, timing=_time_layout(job, name, worker, folder).model_dump())


def _time_layout(job: Job, name: str, worker: Worker, folder: Path) -> Timing:
    """Train one layout in a forked process, and return its timing. All hosts stop as soon as one process exits."""
    kills, end_s = sum(each.oom_kills() for each in job.limits), time.monotonic() + DEADLINE_S + job.seconds
    ended = [folder / f"ended-{rank}" for rank in range(worker.world_size)]
    fork = multiprocessing.get_context("fork").Process(target=_train, args=(job, name, worker.rank, folder))
    fork.start()
    while fork.is_alive() and time.monotonic() < end_s and not any(map(Path.exists, ended)):
        fork.join(POLL_S)
    fork.kill()
    fork.join()
    ended[worker.rank].touch()
    while not all(map(Path.exists, ended)):
        time.sleep(POLL_S)
    if timing := read_cached(folder / TIMING_FILE, Timing):
        return timing
    if sum(each.oom_kills() for each in job.limits) > kills:
        return Timing(layout=name, failure=OUT_OF_MEMORY)
    errors = (folder / ERRORS_FILE).read_text(encoding="utf-8") if (folder / ERRORS_FILE).exists() else ""
    return Timing(layout=name, failure=errors.partition("\n")[0] or "timed out or crashed")


def _train(job: Job, name: str, rank: int, folder: Path) -> None:
    """Train within this host's limits. Rank 0 writes the timing and exits, which skips the final evaluation."""
    from trainingkit.trainer.callbacks.base import Callback, RunContext, StepMetrics
    from trainingkit.trainer.trainer import Trainer
    from trainingkit_lab.bench.training import decoder_recipe, quiet_worker

    enter_cgroup(job.limits[rank].cpu)
    scenario, began_s, seconds = job.scenario, time.monotonic(), list[float]()

    class Timer(Callback):
        setup_s = 0.0

        def on_train_start(self, kit: RunContext) -> None:
            self.setup_s = time.monotonic() - began_s
            seconds.clear()  # A pipeline may restart with another partition.

        def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
            seconds.append(metrics.seconds)
            recipe: Any = kit.config
            is_settling = len(set(scenario.cores)) > 1 and not recipe.parallel.spreads and len(seconds) < BALANCED_STEPS
            needs_interval = len(seconds) < 3 and metrics.seconds < 2 * job.seconds  # An interval takes two steps.
            if rank == 0 and sum(seconds[1:]) >= job.seconds and not is_settling and not needs_interval:
                chosen = decisions.read(RunFolder(kit.folder).decisions)
                reason = next((each["reason"] for each in chosen if each["choice"] == "parallel"), "")
                layout = _describe_layout(recipe, kit.world_size)
                timing = Timing(layout=layout, setup_s=self.setup_s, step_s=seconds, reason=reason)
                write_cached(folder / TIMING_FILE, timing)
                os._exit(0)

    overrides = {"batch.global": scenario.samples, "batch.size": scenario.samples, "eval.first_step": "off"}
    overrides |= {"eval.every": 0, "run.tune": "false", "sync.codec": "all|int4(block=64)", **job.layouts[name]}
    try:
        given = decoder_recipe(folder, "run", overrides, model=scenario.model, seq=scenario.seq)
        with quiet_worker():
            Trainer(given, callbacks=[Timer()]).fit()
    except Exception as error:  # The other hosts fail in turn, so the first line names the cause.
        with open(folder / ERRORS_FILE, "a", encoding="utf-8") as errors:
            errors.write(f"{type(error).__name__}: {error}\n")


def _describe_layout(recipe: Any, ranks: int) -> str:
    section, parts = recipe.parallel, [str(recipe.degrees(ranks))]
    parts += [f"{section.schedule}, {section.micro_batches} micro-batches"] * (section.pipeline > 1)
    parts += [f"{recipe.step.accumulate} accumulated"] * (recipe.step.accumulate > 1)
    parts += [f"{section.recompute} checkpointing"] * (section.recompute != "none")
    return "; ".join(parts)


def list_layouts(cores: Sequence[float]) -> dict[str, dict[str, Any]]:
    """Return recipe settings by layout name: "auto", then all meshes, starting with DDP and then FSDP."""
    from trainingkit.parallel.section import possible_meshes

    layouts: dict[str, dict[str, Any]] = {AUTO: {"parallel.auto": "true"}}
    for mesh in sorted(possible_meshes(len(cores)), key=lambda mesh: (mesh.tensor, mesh.pipeline, mesh.shard)):
        layouts[str(mesh)] = {f"parallel.{axis}": degree for axis, degree in asdict(mesh).items()}
        if mesh.pipeline == len(cores) and len(set(cores)) > 1:  # A launch ends before the stages would be rebalanced.
            layouts[str(mesh)]["balance"] = list(cores)
    return layouts


def time_cluster(
    cluster: str, settings: LayoutsSettings, show: Callable[[Status], None], store: MeasurementStore
) -> dict[str, Timing]:
    """Launch each layout of a cluster that is not cached, and return the timings of all.

    Raises:
        ClusterError: If the hosts or their limits cannot be created.
    """
    from trainingkit_lab.netlab import Lab, LabSpec

    scenario = SCENARIOS[cluster]
    layouts = list_layouts(scenario.cores)
    folder = settings.cache_folder("layouts")
    paths = {name: machine_path(folder, each, asdict(scenario), settings.seconds) for name, each in layouts.items()}
    timings = {name: timing for name in layouts if (timing := store.read(paths[name], Timing))}

    def on_report(part: str, timing: dict[str, Any] | None = None, **_: object) -> None:
        if timing is None:
            show(Status(f"{cluster}: {part}", len(timings) / len(layouts)))
            return
        timings[part] = Timing(**timing)
        if timings[part].failure in ("", OUT_OF_MEMORY):
            store.write(paths[part], timings[part], "generated")

    if missing := {name: each for name, each in layouts.items() if name not in timings}:
        show(Status(f"{cluster}: starting the hosts", len(timings) / len(layouts)))
        with contextlib.ExitStack() as stack:
            limits = [stack.enter_context(host_limits(share, scenario.memory_bytes)) for share in scenario.cores]
            lab = stack.enter_context(Lab(LabSpec(hosts=len(limits), **scenario.network)))
            job = Job(scenario, missing, settings.seconds, limits)
            deadline_s = (1 + len(missing)) * (DEADLINE_S + settings.seconds)
            run_in_lab(lab, run_host, job, deadline_s=deadline_s, on_report=on_report, env={"OMP_NUM_THREADS": "1"})
    return {name: timings[name] for name in layouts}


Measured = tuple[dict[str, dict[str, Timing]] | list[ChatLaunch], TimeLimit]


def measure(settings: LayoutsSettings, context: Context) -> Measured:
    """Time the layouts on each cluster, or the fine-tunes of `--model`. Return those that finish in the time limit."""
    if settings.model:
        settings.refuse_unused(dict.fromkeys(("clusters", "seconds"), "has no effect with --model"))
        launches, cache = list[ChatLaunch](), settings.cache_folder("layouts")
        with TimeLimit(settings.minutes) as limit:
            launches += measure_chats(settings.model, settings.data, settings.steps, settings.memory_gb, cache, context)
        return launches, limit
    settings.refuse_unused(dict.fromkeys(("data", "steps", "memory_gb"), "has no effect without --model"))
    complete: dict[str, dict[str, Timing]] = {}
    with TimeLimit(settings.minutes) as limit:
        for cluster in settings.clusters:
            complete[cluster] = time_cluster(cluster, settings, context.show, context.store)
    return complete, limit


def speedup(auto: Timing, other: Timing) -> Interval:
    """Return the throughput of "auto" relative to that of another layout, which is 0 if "auto" failed."""
    if not auto.step_s:
        return Interval.exact(0.0)
    ours, theirs = mean_interval(auto.steady_s), mean_interval(other.steady_s)
    ratio = theirs.value / ours.value
    error = math.hypot(ours.high / ours.value - 1, theirs.high / theirs.value - 1)  # The launches are independent.
    return Interval(ratio, ratio / (1 + error), ratio * (1 + error))


def find_rivals(timings: Mapping[str, Timing]) -> dict[str, str]:
    """Return the two baselines for "auto" by check name: the first DDP or FSDP mesh that fits, and the fastest mesh.

    A rival is missing if no mesh fits, or if one that might have been the rival failed for another reason.
    """
    fitting = [name for name, timing in timings.items() if name != AUTO and timing.failure != OUT_OF_MEMORY]
    by_rule = [name for name in fitting if "tensor" not in name and "pipeline" not in name][:1]
    return {
        check: min(names, key=lambda name: fmean(timings[name].steady_s))
        for check, names in (("vs_rule", by_rule), ("of_best", fitting))
        if names and all(timings[name].step_s for name in names)
    }


def summarize(settings: LayoutsSettings, measured: Measured) -> Result:
    """Build two checks for each cluster, and a row for each of its layouts."""
    clusters, limit = measured
    if isinstance(clusters, list):
        return limit.annotate(summarize_chats(clusters), "finished launches")
    checks, rows, notes = [], [], list(NOTES)
    for cluster, timings in clusters.items():
        rivals = find_rivals(timings)
        notes.append(f"{cluster}: {SCENARIOS[cluster].about}.")
        if timings[AUTO].reason:
            notes[-1] += f" Auto's reason: {timings[AUTO].reason}."
        for check, name in rivals.items():
            checks.append(make_check(f"{check}[{cluster}]", speedup(timings[AUTO], timings[name]), ">= 0.9"))
        roles = {AUTO: AUTO, "rule of thumb": rivals.get("vs_rule"), "best mesh": rivals.get("of_best")}
        for name, timing in timings.items():
            remarks = [role for role, holder in roles.items() if holder == name] + timing.failure.splitlines()
            times = {"step_s": fmean(timing.steady_s) if timing.step_s else None, "setup_s": timing.setup_s}
            rows.append({"cluster": cluster, "layout": timing.layout, **times, "remark": ", ".join(remarks)})
    facts = {"timings": {key: {name: each.model_dump() for name, each in own.items()} for key, own in clusters.items()}}
    return limit.annotate(make_result("layouts", checks=checks, rows=rows, facts=facts, notes=notes), "whole clusters")


BENCHMARK = Benchmark(LayoutsSettings, measure, summarize, smallest="--clusters unequal --seconds 0.1")
