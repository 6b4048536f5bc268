"""Take and cache the measurements of `bench headline`, and derive each contender's time to the target loss.

That time is measured directly if the contender has completed a run on the link, and is otherwise estimated from its
loss curve and step times. Increment `VERSION` to invalidate the cache.

Baselines train in a plain PyTorch loop. "one-host" runs as identical copies, one per host, so each gets the same share
of this machine's CPUs as a host of any other contender, and the same share of the validation samples.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import torch
import torch.distributed as dist
from pydantic import Field
from torch.distributed.rendezvous import rendezvous

from trainingkit.cluster.machine import cpu_name, has_fast_bf16
from trainingkit.cluster.rendezvous import JoinedRanks
from trainingkit.config.local_settings import as_overrides
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section
from trainingkit.core.status import ProgressEstimator, ShowStatus, Status
from trainingkit.data.batch import gather, select_indices
from trainingkit.data.order import SampleOrder
from trainingkit.trainer.setup.open_data import open_data
from trainingkit_lab.bench import contenders, curves
from trainingkit_lab.bench.curves import Run
from trainingkit_lab.bench.rank import Rank, Replica
from trainingkit_lab.bench.result import hash_settings
from trainingkit_lab.bench.stats import Interval
from trainingkit_lab.bench.store import MeasurementStore, stdlib_digest
from trainingkit_lab.bench.suite.headline import cases
from trainingkit_lab.bench.suite.headline.cases import FAST, FREE, LINKS, SLOW, Case, Job, Method, Plan
from trainingkit_lab.bench.trial import ALONE, TrainingTrial
from trainingkit_lab.bench.workers import Interrupted, Worker, run_in_lab, train_arguments
from trainingkit_lab.netlab import Lab, LabSpec
from trainingkit_lab.netlab.spec import parse_rate

VERSION = 1
EVAL_BATCH = 4
DENSE_ELEMENT_BYTES = {"plain": 4, "ddp": 2, "local-sgd": 2}
LONGEST_EXCHANGE_S = 3.0
"""An exchange whose bytes alone take longer is not run. Its time is bounded from below instead."""
WARM_STEPS, TURNS, SHORTEST_TURN_S = 2, 2, 0.7
DEADLINE_S = 3600.0
AUTO_LIMIT = 2.0
"""A run of "auto" is ended when it has taken this many times as long as the hand-picked codec, if that has run."""
ONE_THREAD = {"OMP_NUM_THREADS": "1"}
NGRAM_ORDERS, DISCOUNT = (3, 4, 5, 6), 0.75


class StepTimes(Section):
    """The start-up, step and evaluation times from which a baseline's time to the target loss is estimated."""

    start_s: float = Field(description="from launch until the model is built")
    eval_s: float = Field(description="one evaluation")
    sent_bytes: float = Field(description="bytes per step that rank 0 sends")
    extra_bytes: float = Field(default=0.0, description="what the first steps send beyond that, in total")
    step_s: dict[str, float] = Field(description="by link, the fastest of the timed turns")
    bounded: list[str] = Field(description="links on which `step_s` is a lower bound from bytes and compute time")


def transfer_s(n_bytes: float, link: str) -> float:
    """Return the shortest time in which a link can carry these bytes."""
    return 8 * n_bytes / (parse_rate(link, field="link") or math.inf)


def train(job: Job, worker: Worker) -> Run | None:
    """Train a job on this rank and return its loss curve, or None if `Trainer` wrote the curve to the run folder."""
    if job.trial.method == "ours":
        return _as_trial(job).fit(worker)
    rank = _init_rank(job)
    run = curves.record_curve(rank, _as_trial(job).build_replica(rank), worker, job.trial.steps)
    dist.barrier()
    return run


def time_steps(request: tuple[list[Job], float], worker: Worker) -> list[StepTimes]:
    """Time the baselines' steps on all links. `request` holds their jobs and the `time.time` of the launch."""
    jobs, launched_s = request
    rank = _init_rank(jobs[0])
    first = _as_trial(jobs[0].with_settings(method=ALONE, every=1)).build_replica(rank)
    ready_s = time.time()
    rank.evaluate_if_due(first, even_if_not_due=True)
    shared = {"start_s": ready_s - launched_s, "eval_s": time.time() - ready_s}
    ring_elements = contenders.dense_ring_bytes(first.model, rank.world_size, element_bytes=1)
    del first
    results = []
    for job in jobs:
        results.append(StepTimes.model_validate(shared | _time_job(rank, job, ring_elements, worker)))
        worker.save(results)
        worker.report(f"{job.case.name}: step times", len(results) / len(jobs))
    dist.barrier()
    return results


def _init_rank(job: Job) -> Rank:
    """Initialize the process group from torchrun's environment variables, and open the job's data."""
    store, rank, ranks = next(rendezvous("env://"))
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)
    assert dist.group.WORLD is not None
    joined = JoinedRanks(dist.group.WORLD, store, rank)
    return _as_trial(job).open_rank(joined, job.eval_every, job.case.eval_samples, EVAL_BATCH)


def _as_trial(job: Job) -> TrainingTrial:
    own, method = job.trial, "bf16" if job.trial.method == "ddp" else job.trial.method
    return TrainingTrial(job.recipe(), method, own.batch, own.rank, own.every, own.outer_momentum, own.codec)


def _time_job(rank: Rank, job: Job, ring_elements: int, worker: Worker) -> dict[str, object]:
    method, period = job.trial.method, job.trial.period
    dense_bytes = DENSE_ELEMENT_BYTES.get(method, 0) * ring_elements
    wire_s = {link: transfer_s(dense_bytes, link) for link in LINKS}
    bounded = [link for link in LINKS if wire_s[link] > LONGEST_EXCHANGE_S]
    step_s, sent_bytes, extra_bytes = {}, dense_bytes / period, 0.0
    if bounded or method == ALONE:
        compute_s = _fastest_step_s(rank, _build_and_warm_up(rank, job.with_settings(method=ALONE, every=1)))
        # DDP can overlap its exchange with backward, whereas a round of local SGD follows the steps.
        step_s = {link: compute_s + s / period if period > 1 else max(compute_s, s) for link, s in wire_s.items()}
    if method != ALONE and FAST not in bounded:
        rank.set_links(worker.files, FAST)
        replica = _build_and_warm_up(rank, job)
        first_bytes = replica.reported_bytes
        for link in (link for link in reversed(LINKS) if link not in bounded):
            rank.set_links(worker.files, link)
            step_s[link] = _fastest_step_s(rank, replica)
        sent_bytes = replica.reported_bytes
        extra_bytes = WARM_STEPS * max(0.0, first_bytes - sent_bytes)
        replica.contender.close()
    return {"step_s": step_s, "sent_bytes": sent_bytes, "extra_bytes": extra_bytes, "bounded": bounded}


def _build_and_warm_up(rank: Rank, job: Job) -> Replica:
    replica = _as_trial(job).build_replica(rank)
    if replica.contender.period == 1:
        rank.time_trial(replica, WARM_STEPS)
    return replica


def _fastest_step_s(rank: Rank, replica: Replica) -> float:
    """Return the step time of the fastest timing trial, which favors the baseline."""
    period = replica.contender.period
    turns = [rank.time_trial(replica, period).seconds]
    steps = period * math.ceil(SHORTEST_TURN_S / (period * turns[0]))
    if steps > period:
        turns.clear()
    turns += [rank.time_trial(replica, steps).seconds for _ in range(TURNS - len(turns))]
    return min(turns)


class NgramBaseline(Section):
    """The validation loss of a byte n-gram model. A target loss for training from scratch must be lower."""

    tokens: int = Field(description="bytes that were counted")
    loss_by_order: dict[str, float]


@dataclass(frozen=True)
class Timing:
    """The time from launch to the target loss or, if that was not reached, to the end of the run.

    Attributes:
        samples_s: The wall-clock time of each repeat, or a single estimate.
        source: "clock" if measured, "composed" if estimated from step times, "bound" if these are lower bounds.
        start_s: The part before the first step, including the initial evaluation.
        loss: The last validation loss that was measured.
    """

    job: Job
    samples_s: Sequence[float]
    source: Literal["clock", "composed", "bound"]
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
        """Return this time divided by `other`, with worst-case bounds if both were measured at least twice."""
        value = self.seconds / other.seconds
        if min(len(self.samples_s), len(other.samples_s)) < 2:
            return Interval(value, math.nan, math.nan)
        low, high = min(self.samples_s) / max(other.samples_s), max(self.samples_s) / min(other.samples_s)
        return Interval(value, low if other.reached else math.nan, high if self.reached else math.nan)


def fastest(timings: Sequence[Timing], methods: Sequence[Method] = cases.STOCK) -> Timing | None:
    """Return the fastest trial of these methods that reached the target, or None."""
    reaching = [timing for timing in timings if timing.reached and timing.job.trial.method in methods]
    return min(reaching, key=lambda timing: timing.seconds, default=None)


@dataclass(frozen=True)
class Cache:
    """A folder of measurements, each named by a hash of its settings. A damaged file counts as missing."""

    folder: Path
    store: MeasurementStore = field(default_factory=MeasurementStore)

    def curve_path(self, job: Job) -> Path:
        """Return the path of a loss curve, which depends neither on the CPU's speed nor on the target."""
        job = job.for_curve()
        return self._path("curves", job, job.case.model_dump(exclude={"target", "title", "recipe", "ngram_samples"}))

    def times_path(self, job: Job) -> Path:
        """Return the path of a rival's step times."""
        return self._path("times", job, job.case.workload, job.case.hosts, cpu_name())

    def clock_path(self, job: Job, link: str, repeat: int) -> Path:
        """Return the cache path of a complete, wall-clock-timed run on a link."""
        case = job.case.model_dump(exclude={"title", "ngram_samples"})
        return self._path("clock", job, case, _link_for(job, link), repeat, cpu_name())

    def ngram_path(self, case: Case) -> Path:
        """Return the path of a case's n-gram baseline."""
        digest = hash_settings([VERSION, case.workload, case.eval_samples, case.ngram_samples])
        return self.folder / f"ngram-{digest[:16]}.json"

    def write(self, path: Path, measurement: Section) -> None:
        """Cache a new measurement."""
        self.store.write(path, measurement, stdlib_digest())

    def ngram(self, case: Case) -> NgramBaseline | None:
        """Read a case's n-gram baseline."""
        return self.store.read(self.ngram_path(case), NgramBaseline)

    def curve(self, job: Job) -> Run | None:
        """Read a loss curve."""
        return self.store.read(self.curve_path(job), Run)

    def whole_runs(self, job: Job, link: str) -> list[Run]:
        """Read all cached repeats of a job's complete run on a link."""
        runs: list[Run] = []
        while (run := self.store.read(self.clock_path(job, link, len(runs)), Run)) is not None:
            runs.append(run)
        return runs

    def with_target(self, plan: Plan) -> Plan:
        """Fill in a missing target loss with the single-host run's final loss, rounded up, if that run is cached."""
        alone = next((job for job in plan.rivals if job.trial.method == ALONE), None)
        curve = self.curve(alone) if alone is not None and plan.case.target is None else None
        if curve is None or curve.final_loss is None:
            return plan
        return replace(plan, case=plan.case.model_copy(update={"target": math.ceil(100 * curve.final_loss) / 100}))

    def clock_timing(self, job: Job, link: str) -> Timing | None:
        """Return the wall-clock time of the job's complete runs on a link, or None if none is cached."""
        runs = [run for run in self.whole_runs(job, link) if run.losses]
        if not runs:
            return None
        crossings = [run.steps_to(job.case.target, job.trial.period) for run in runs]
        steps = [run.steps if crossing is None else crossing for run, crossing in zip(runs, crossings, strict=True)]
        samples_s = [run.clock_s[taken] for run, taken in zip(runs, steps, strict=True)]
        first, reached = runs[0], None not in crossings
        return Timing(job, samples_s, "clock", reached, steps[0], first.clock_s[0], first.last_loss, first.sent_bytes)

    def composed_timing(self, job: Job, link: str) -> Timing | None:
        """Return start-up + steps x step time + evaluations, or None if the curve or the step times are missing."""
        curve, times = self.curve(job), self.store.read(self.times_path(job), StepTimes)
        if curve is None or times is None or link not in times.step_s:
            return None
        crossing = curve.steps_to(job.case.target, job.trial.period)
        steps = job.trial.steps if crossing is None else crossing
        evaluations = sum(step <= steps for step, _ in curve.losses)
        seconds = times.start_s + steps * times.step_s[link] + evaluations * times.eval_s
        seconds += transfer_s(times.extra_bytes, link)
        source, start_s = "bound" if link in times.bounded else "composed", times.start_s + times.eval_s
        return Timing(job, [seconds], source, crossing is not None, steps, start_s, curve.last_loss, times.sent_bytes)

    def rival_timings(self, plan: Plan, link: str) -> list[Timing]:
        """Return the time to the target loss of each baseline for which measurements are cached."""
        timings = (self.clock_timing(job, link) or self.composed_timing(job, link) for job in plan.rivals)
        return [timing for timing in timings if timing is not None]

    def _path(self, kind: str, job: Job, *more: object) -> Path:
        digest = hash_settings([VERSION, torch.__version__, has_fast_bf16(), job.trial.model_dump(), *more])[:16]
        return self.folder / kind / f"{job.case.name}-{job.trial.method}-{digest}.json"


def _link_for(job: Job, link: str) -> str:
    """Return the link on which to run a job: `link`, or an unlimited link for a single host, which sends nothing."""
    return FREE if job.trial.method == ALONE else link


def measure_part(part: str, plan: Plan, cache: Cache, show: ShowStatus, *, links: Sequence[str], repeats: int) -> None:
    """Take the uncached measurements of one `--part`. Complete runs of the contenders alternate.

    Raises:
        ClusterError: If no lab can be created here, or a rank fails.
        ConfigError: If a complete run is requested before its target loss is known.
    """
    if part in ("tune", "curves"):
        # Our own curve also compiles the codec, so that the first timed run does not.
        _train_curves(plan, plan.jobs if part == "tune" else [*plan.rivals, plan.ours], cache, show)
    elif part == "times":
        _time_rivals(plan, cache, show)
    else:
        runs = _list_whole_runs(part, cache.with_target(plan), links, cache)
        for repeat in range(repeats):
            for job, link, limit_s in runs:
                if len(cache.whole_runs(job, link)) <= repeat:
                    cache.write(cache.clock_path(job, link, repeat), _time_complete_run(job, link, limit_s, show))


def _train_curves(plan: Plan, jobs: Sequence[Job], cache: Cache, show: ShowStatus) -> None:
    if plan.case.ngram_samples and cache.ngram(plan.case) is None:
        show(Status(f"{plan.case.name}: counting n-grams"))
        cache.write(cache.ngram_path(plan.case), _count_ngrams(plan.ours))
    for job in jobs:
        if cache.curve(job) is None:
            trained = job.for_curve().with_local_model()
            ranks = 1 if trained.trial.method == ALONE else job.case.hosts
            run = curves.train_on_loopback(train, trained, ranks, _progress_callback(job, "curve", show))
            cache.write(cache.curve_path(job), run)


def _time_rivals(plan: Plan, cache: Cache, show: ShowStatus) -> None:
    """Time a few steps of each rival in a single launch. After Ctrl-C, those that were timed are cached."""
    jobs = [job for job in plan.rivals if cache.store.read(cache.times_path(job), StepTimes) is None]
    if not jobs:
        return
    show(Status(f"{plan.case.name}: step times", 0.0))
    local_jobs, timed = [job.with_local_model() for job in jobs], []
    try:
        with Lab(_lab_spec(plan.case, FAST)) as lab:
            request = local_jobs, time.time()
            timed = run_in_lab(
                lab, time_steps, request, deadline_s=DEADLINE_S, on_report=ProgressEstimator(show), env=ONE_THREAD
            )
    except Interrupted as interrupted:
        timed = interrupted.partial or []
        raise
    finally:
        for job, times in zip(jobs, timed, strict=False):
            cache.write(cache.times_path(job), times)


def _list_whole_runs(part: str, plan: Plan, links: Sequence[str], cache: Cache) -> list[tuple[Job, str, float]]:
    """Return the job, link and time limit of each complete training run that a `--part` needs."""
    if plan.case.target is None:
        raise ConfigError(
            f"The target loss of {plan.case.name} is not known yet, because it comes from the single-host run.",
            field="--part",
            found=part,
            next_step="Run --part curves first.",
        )
    if part == "free":
        return [(plan.ours, FREE, DEADLINE_S)]
    if part == "auto":
        recipes = {link: cache.clock_timing(plan.ours, link) for link in links}
        return [(plan.auto, link, AUTO_LIMIT * ours.seconds if ours else DEADLINE_S) for link, ours in recipes.items()]
    best = fastest(cache.rival_timings(plan, SLOW)) if SLOW in links else None
    rivals = [] if best is None else [(best.job, _link_for(best.job, SLOW), DEADLINE_S)]
    return [*((plan.ours, link, DEADLINE_S) for link in links), *rivals]


def _time_complete_run(job: Job, link: str, limit_s: float, show: ShowStatus) -> Run:
    job = job.with_local_model()

    def command(run_folder: Path) -> list[str]:
        return train_arguments(job.case.recipe, [*job.overrides(), *as_overrides({"run.folder": str(run_folder)})])

    lab, watch = _lab_spec(job.case, link), _progress_callback(job, link, show)
    ours = command if job.trial.method == "ours" else None
    return curves.train_in_lab(
        train, job, lab, watch, target=job.case.target, limit_s=limit_s, env=ONE_THREAD, arguments=ours
    )


def _lab_spec(case: Case, link: str) -> LabSpec:
    return LabSpec(hosts=case.hosts, link=link, delay_s=0.0 if link == FREE else cases.DELAY_S)


def _progress_callback(job: Job, stage: str, show: ShowStatus) -> Callable[[Run], None]:
    return curves.show_progress(show, f"{job.case.name}: {cases.LABELS[job.trial.method]}, {stage}", job.trial.steps)


def _count_ngrams(job: Job) -> NgramBaseline:
    """Fit n-gram models to the first training samples, and evaluate them on the validation samples."""
    corpus = open_data(job.recipe())
    batches = (
        gather(corpus.train, SampleOrder(len(corpus.train), 0).indices(0, job.case.ngram_samples)),
        gather(corpus.validation, select_indices(len(corpus.validation), job.case.eval_samples)),
    )
    counted, validation = ([bytes(row) for row in batch["input_ids"].tolist()] for batch in batches)
    losses = {str(order): ngram_loss(counted, validation, order) for order in NGRAM_ORDERS}
    return NgramBaseline(tokens=sum(map(len, counted)), loss_by_order=losses)


def ngram_loss(counted: Sequence[bytes], validation: Sequence[bytes], order: int) -> float:
    """Return the mean loss in nats of all but the first byte of each validation window, as for a decoder.

    The counts of all orders are interpolated with absolute discounting (Ney, Essen and Kneser, 1994).
    """
    counts = Counter(gram for window in counted for grams in _ngrams(window, order) for gram in grams)
    totals: Counter[bytes] = Counter()
    for gram, count in counts.items():
        totals[gram[:-1]] += count
    followers = Counter(gram[:-1] for gram in counts)
    losses = []
    for window in validation:
        for grams in _ngrams(window, order):
            probability = 1 / 256
            for gram in grams:
                if total := totals[gram[:-1]]:
                    spared = DISCOUNT * followers[gram[:-1]] * probability
                    probability = (max(0.0, counts[gram] - DISCOUNT) + spared) / total
            losses.append(-math.log(probability))
    return sum(losses) / len(losses)


def _ngrams(window: bytes, order: int) -> Iterator[list[bytes]]:
    """For each byte of `window` after the first, yield the n-grams that end at that byte, shortest first."""
    for end in range(2, len(window) + 1):
        yield [window[end - length : end] for length in range(1, min(order, end) + 1)]
