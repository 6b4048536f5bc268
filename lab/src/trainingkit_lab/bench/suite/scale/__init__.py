"""Measure how an invited run speeds up from 2 to 16 hosts, or rehearse a job on thousands of ranks.

It runs `trainingkit train --invite` and `trainingkit join` on simulated hosts, which wait in place of a GPU's
computation. Messages, links and time are those of an 8B LoRA fine-tune, scaled down together. It needs Linux, nftables,
and root or user namespaces. An existing --json file keeps the parts, networks and rows that are not measured again.

The part rehearsal needs only Linux. It runs the first and the last rank of a cluster job without the model's
arithmetic, and measures their bookkeeping as they start, step, save, are preempted and resume.

Examples:
  trainingkit bench scale --json scale.json
  trainingkit bench scale --parts fixed --networks home-hub --hosts 4,8
  trainingkit bench scale --parts loss
  trainingkit bench scale --parts pace --rows qlora8b-recipe-equal,rank16-trainer-varied+late
  trainingkit bench scale --parts pace --rows full500m-recipe-2and2,full500m-recipe-sharded
  trainingkit bench scale --parts homes --routes hub --hosts 4
  trainingkit bench scale --parts rehearsal --jobs 70B-1024,13B-8x64
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field, field_validator

from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit_lab.bench.launcher import HUB, RELAY, Hang
from trainingkit_lab.bench.result import Result
from trainingkit_lab.bench.store import stdlib_digest
from trainingkit_lab.bench.suite.scale.job import (
    CONCURRENT_HOSTS,
    FIXED,
    FIXED_CODEC,
    HOME_HUB,
    HOMES,
    LOSS,
    NETWORKS,
    PACE,
    PARTS,
    REHEARSAL,
    WEAK_HOSTS,
    Job,
)
from trainingkit_lab.bench.suite.scale.pace_jobs import GOALS, Row
from trainingkit_lab.bench.suite.scale.rehearsal.job import DEFAULT_JOBS, HISTORY_STEPS, ClusterJob
from trainingkit_lab.bench.suite.scale.summary import Measured, summarize_runs
from trainingkit_lab.bench.workers import TimeLimit, create_log_folder
from trainingkit_lab.netlab.preload import preloaded

if TYPE_CHECKING:
    from trainingkit_lab.bench.suite.scale.runs import Machines, ScaleRun

LARGE_WORK_FACTOR = 2.5
"""Larger sizes get a run of their own, which is slowed down by this factor so that two cores keep up."""
AUTO_SETTLING_STEPS, WEAK_SETTLING_STEPS = 7, 20
"""Enough steps for "auto" to check its choice, and for a run to review its members."""
ENDLESS = 100_000
LOSS_HOSTS, LOSS_WORK_S = 8, 2.4


class ScaleSettings(Settings):
    """The options of `bench scale`."""

    UNRECORDED = (*Settings.UNRECORDED, "folder")

    parts: tuple[Annotated[str, one_of((*PARTS, PACE, HOMES, REHEARSAL))], ...] = Field(default=PARTS, min_length=1)
    """fixed: speed with hidden int4. defaults: speed with "auto". loss: the final loss of eight hosts, one of which is
    killed. pace: whole GPU jobs at 20 Mbit/s and 60 ms, against one host. homes: the steady steps of one such job on
    --hosts homes. With --hosts 4, it also times a silent host and a slow upload. rehearsal: large cluster jobs."""
    routes: tuple[Annotated[str, one_of((HUB, RELAY))], ...] = Field(default=(HUB, RELAY), min_length=1)
    """How the part homes connects its hosts: through the first one (hub), or through a relay with a fast link."""
    jobs: tuple[str, ...] = Field(default=DEFAULT_JOBS, min_length=1)
    """The jobs of the part rehearsal, as SIZE-SHARDS or SIZE-SHARDSxREPLICAS. 13B-8x64 has 13B parameters, and
    64 replicas of 8 ranks each. The suffixes -p2, -cN and -tN add pipeline, context and tensor parallelism."""
    history: int = Field(default=HISTORY_STEPS, ge=0, le=10_000_000)
    """The steps that each rehearsed job has already recorded."""
    rows: tuple[str, ...] | None = Field(default=None, min_length=1)
    """The rows of the part pace, as JOB-ENTRY-SETUP. Jobs: qlora8b, rank16, rank32, lora1b, full500m, bert, sdxl,
    resnet50, nanogpt, and fullsize, which is qlora8b without scaling. Entries: recipe, trainer, launch. Setups, which +
    combines: equal, unequal, four, 2and1, 2and2, sharded, relay, far, overseas, lossy, late, varied, logs, and warm,
    whose hosts find compiled kernels. homes4+whole and relay8+whole are jobs of 400 steps on that many homes. The setup
    alone measures a stored single host again. Default: the manual's table."""
    job_steps: int | None = Field(default=None, ge=5, le=ENDLESS)
    """The length of each of those jobs. Default: the job's own, usually 200."""
    parallel: int = Field(default=3, ge=1, le=16)
    """How many of those rows run at the same time. Single hosts always do."""
    networks: tuple[Annotated[str, one_of(NETWORKS)], ...] = Field(default=NETWORKS, min_length=1)
    """lan; fast-hub: homes behind NAT with a fast hub; home-hub: homes, the hub among them, and two fast hosts."""
    hosts: tuple[Annotated[int, Field(ge=2, le=32)], ...] = Field(default=(2, 4, 8, 16), min_length=1)
    """The sizes through which each run grows. The part homes has one run per size."""
    weak: bool = True
    """With the defaults, add a host with a tenth of the speed to the small run, and one with a tenth of the link."""
    work: float = Field(default=16.0, ge=0.5, le=120)
    """Seconds that one host computes for a step. Raise it if the CPU is busy; the links slow down to match."""
    steps: int = Field(default=40, ge=20, le=ENDLESS)
    """Length of the runs that compare the final loss."""
    limit: float = Field(default=240.0, gt=0)
    """Seconds to wait for hosts to join, for steady steps, for a final loss or for a rehearsed rank, before a run
    counts as failed."""
    minutes: float = Field(default=45.0, gt=0)
    """Total time limit."""
    folder: Path | None = None
    """Keep the hosts' logs and records in this new folder."""

    @field_validator("rows")
    @classmethod
    def _require_rows(cls, rows: tuple[str, ...] | None) -> tuple[str, ...] | None:
        return rows and tuple(Row(name).name for name in rows)

    @field_validator("jobs")
    @classmethod
    def _require_jobs(cls, jobs: tuple[str, ...]) -> tuple[str, ...]:
        for name in jobs:
            ClusterJob.parse(name)
        return jobs


def measure(settings: ScaleSettings, context: Context) -> tuple[Measured, TimeLimit]:
    """Run the selected parts until Ctrl-C or the time limit, and return them together with the stored ones."""
    if PACE not in settings.parts:
        settings.refuse_unused(dict.fromkeys(("rows", "job_steps", "parallel"), "needs --parts pace"))
    if REHEARSAL not in settings.parts:
        settings.refuse_unused(dict.fromkeys(("jobs", "history"), "needs --parts rehearsal"))
    if HOMES not in settings.parts:
        settings.refuse_unused({"routes": "needs --parts homes"})
    if set(settings.parts).isdisjoint(PARTS):
        unused = ["networks", "weak", "work", "steps"]
        if HOMES not in settings.parts:
            unused.append("hosts")
        settings.refuse_unused(dict.fromkeys(unused, f"does not apply to the part {settings.parts[0]}"))
    store = context.store

    def so_far() -> Measured:
        return {case: (store.work[case], stages) for case, stages in store.cases.items() if stages}

    store.resume(settings.json_, "scale", lambda stored: stored.facts["runs"], lambda: summarize_runs(so_far()))
    with tempfile.TemporaryDirectory(prefix="scale-") as temporary, TimeLimit(settings.minutes) as limit:
        folder = create_log_folder(settings.folder) if settings.folder else Path(temporary)
        if REHEARSAL in settings.parts:
            _rehearse(settings, context, folder)
        if set(settings.parts) != {REHEARSAL}:
            _measure_on_hosts(settings, context, folder)
    return so_far(), limit


def _rehearse(settings: ScaleSettings, context: Context, folder: Path) -> None:
    """Rehearse each job, and store the counts of its first and its last rank."""
    from trainingkit_lab.bench.suite.scale.rehearsal.stage import RankFailed, open_stage

    context.store.begin(REHEARSAL, {"part": REHEARSAL, "history": settings.history}, "")
    names = list(dict.fromkeys(settings.jobs))
    with open_stage() as rehearse:
        for number, name in enumerate(names):
            context.show(Status(REHEARSAL, number / len(names), text=name))
            try:
                ranks = rehearse(ClusterJob.parse(name, settings.history), folder / name, settings.limit)
                stage = {str(rank): counts for rank, counts in ranks.items()}
            except RankFailed as error:
                stage = {"failure": str(error)}
            context.store.add(REHEARSAL, name, stage)


def _measure_on_hosts(settings: ScaleSettings, context: Context, folder: Path) -> None:
    """Run the selected parts that need simulated hosts."""
    from trainingkit.sync.auto.levels import PLAIN, START_CODEC, all_levels
    from trainingkit_lab.bench.suite.scale.runs import Machines

    env = {**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    codecs = {level.codec for level in all_levels()} - {PLAIN} if settings.parts != (FIXED,) else {START_CODEC}
    with preloaded(Path(__file__).with_name("worker.py"), sorted(codecs), env) as fork:
        machines = Machines(fork, env, folder, settings.limit)
        _measure_speed(settings, context, machines)
        if LOSS in settings.parts:
            _measure_loss(settings, context, machines)
        if PACE in settings.parts:
            _measure_pace(settings, context, machines)
        if HOMES in settings.parts:
            _measure_homes(settings, context, machines)


def _begin(case: str, settings: ScaleSettings, context: Context, **work: Any) -> None:
    """Drop the stored measurements of a run that is about to be repeated."""
    context.store.begin(case, work, stdlib_digest())
    context.store.discard(case, *context.store.cases[case])


def _measure_speed(settings: ScaleSettings, context: Context, machines: Machines) -> None:
    """Grow two runs for each part and network: one through the small sizes, and one through the large sizes."""
    small = sorted({size for size in settings.hosts if size <= CONCURRENT_HOSTS})
    large, networks = sorted(set(settings.hosts) - set(small)), list(dict.fromkeys(settings.networks))

    def grow(case: str, run: ScaleRun, sizes: Sequence[int]) -> dict[str, dict[str, Any]]:
        stages = {}
        for total in [*sizes, *range(sizes[-1] + 1, len(run.lab.hosts) + 1)]:
            context.show(Status(case, (total - 1) / len(run.lab.hosts), text=f"{total} hosts"))
            settling_steps = 2 if case.startswith(FIXED) else min(total, AUTO_SETTLING_STEPS)
            try:
                stages[str(total)] = run.grow(total, WEAK_SETTLING_STEPS if total > sizes[-1] else settling_steps)
            except Hang as error:
                return stages | {str(total): {"hosts": total, "failure": str(error)}}
        return stages

    def measure_together(part: str, jobs: Sequence[Job], sizes: Sequence[int]) -> None:
        with ThreadPoolExecutor(len(jobs)) as pool, contextlib.ExitStack() as labs:
            started = {}
            for job in jobs:
                case = f"{part}-{job.network}-{'small' if sizes == small else 'large'}"
                _begin(case, settings, context, part=part, network=job.network, work_s=job.work_s)
                run = machines.open_run(case, job, FIXED_CODEC if part == FIXED else "auto", ENDLESS)
                started[case] = pool.submit(grow, case, labs.enter_context(run), sizes)
            for case, future in started.items():
                for name, stage in future.result().items():
                    context.store.add(case, name, stage)

    for part in (part for part in PARTS if part in settings.parts and part != LOSS):
        weak = WEAK_HOSTS if settings.weak and part != FIXED else ()
        if small:
            measure_together(part, [Job(network, settings.work, small[-1], weak) for network in networks], small)
        for network in networks if large else ():
            measure_together(part, [Job(network, LARGE_WORK_FACTOR * settings.work, large[-1])], large)


def _measure_loss(settings: ScaleSettings, context: Context, machines: Machines) -> None:
    """Train on one host, and then on eight with and without compression, killing a fast host halfway."""
    _begin(LOSS, settings, context, part=LOSS, steps=settings.steps)
    jobs = {
        "one-host": (Job(HOME_HUB, LOSS_WORK_S / 100, 1), "none"),
        "none": (Job(HOME_HUB, LOSS_WORK_S / 4, LOSS_HOSTS, link_factor=10), "none"),
        "auto": (Job(HOME_HUB, LOSS_WORK_S, LOSS_HOSTS, from_scratch=True), "auto"),
    }
    for number, (name, (job, codec)) in enumerate(jobs.items()):
        context.show(Status(LOSS, number / len(jobs), text=name))
        with machines.open_run(f"{LOSS}-{name}", job, codec, settings.steps) as run:
            try:
                outcome = run.train_to_end(settings.steps // 2 if job.hosts > 1 else None)
            except Hang as error:
                outcome = {"failure": str(error)}
        context.store.add(LOSS, name, {"hosts": job.hosts, **outcome})


def _measure_pace(settings: ScaleSettings, context: Context, machines: Machines) -> None:
    """Time the single hosts that are not stored yet, and then the rows."""
    from trainingkit_lab.bench.suite.scale.pace_runs import open_row

    store = context.store
    # The stand-ins sleep for their steps, so a single host's time hardly depends on the CPU.
    store.begin(PACE, {"part": PACE, "job_steps": settings.job_steps or "default"}, "", same_cpu=False)
    selected = [Row(name) for name in dict.fromkeys(settings.rows or GOALS)]
    rows = [row.name for row in selected if row.hosts > 1]
    stored = {name for name, stage in store.cases[PACE].items() if "job_s" in stage}
    baselines = {row.baseline for row in selected if row.hosts == 1 or row.baseline not in stored}
    groups = [sorted(baselines)] if baselines else []
    groups += [rows[first : first + settings.parallel] for first in range(0, len(rows), settings.parallel)]
    starting = threading.Lock()
    for number, group in enumerate(groups):
        context.show(Status(PACE, number / len(groups), text=", ".join(group)))
        with ThreadPoolExecutor(len(group)) as pool, contextlib.ExitStack() as labs:
            runs = {name: labs.enter_context(open_row(Row(name, settings.job_steps), machines)) for name in group}
            started = {pool.submit(run.measure, starting): name for name, run in runs.items()}
            for future in as_completed(started):
                store.add(PACE, started[future], future.result())
                runs[started[future]].lab.close()


def _measure_homes(settings: ScaleSettings, context: Context, machines: Machines) -> None:
    """Time one run for each route and number of hosts."""
    from trainingkit_lab.bench.suite.scale.many_hosts import name_row, open_homes

    context.store.begin(HOMES, {"part": HOMES}, "", same_cpu=False)
    names = list(dict.fromkeys(name_row(route, hosts) for route in settings.routes for hosts in settings.hosts))
    for number, name in enumerate(names):
        context.show(Status(HOMES, number / len(names), text=name))
        with open_homes(name, machines) as run:
            context.store.add(HOMES, name, run.measure_steps())


def summarize(settings: ScaleSettings, measured: tuple[Measured, TimeLimit]) -> Result:
    """Build the checks, and one row per size of each run."""
    runs, limit = measured
    return limit.annotate(summarize_runs(runs), "later runs")


BENCHMARK = Benchmark(ScaleSettings, measure, summarize, smallest="--parts fixed --networks lan --hosts 2 --work 1")
