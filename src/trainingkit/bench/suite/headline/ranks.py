"""What the ranks of the headline benchmark run: a job's whole schedule, or a few timed steps of each rival.

The rivals train in the stock loop. "one-host" runs as identical copies, one on each host. Each then gets the same share
of this machine's CPUs as a host of any other contender, and the same share of the validation samples. The rivals'
start-up is timed, so this module imports TrainingKit's trainer and `compress` only where they are used.
"""

from __future__ import annotations

import math
import time
from functools import partial

import torch
import torch.distributed as dist
from pydantic import Field
from torch import nn
from torch.distributed.rendezvous import rendezvous

from trainingkit.bench import contenders
from trainingkit.bench.contenders import Builder, Contender, Setting
from trainingkit.bench.curves import RUN_FOLDER, TIMEOUT_S, Run, record_curve
from trainingkit.bench.rank import Rank, RankSettings, Replica, make_replica
from trainingkit.bench.scales import Scale
from trainingkit.bench.suite.headline.cases import FAST, LINKS, Job, Method, Trial
from trainingkit.bench.workers import Worker
from trainingkit.cluster.allocator import keep_freed_memory
from trainingkit.cluster.rendezvous import JoinedRanks
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section
from trainingkit.netlab.spec import parse_rate
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.state.rng import seed_all

ALONE = "one-host"
EVAL_BATCH = 4
DENSE_ELEMENT_BYTES = {"plain": 4, "ddp": 2, "local-sgd": 2}
LONGEST_EXCHANGE_S = 3.0
"""An exchange whose bytes alone take longer is not run. Its time is bounded from below instead."""
WARM_STEPS, TURNS, SHORTEST_TURN_S = 2, 2, 0.7


class StepTimes(Section):
    """The times from which a rival's time to the target is composed."""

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
    """Train to the end of the schedule. TrainingKit's trainer leaves its curve in the run folder instead."""
    if job.trial.method == "ours":
        from trainingkit.trainer.trainer import Trainer

        Trainer(job.recipe(), run=RunFolder(worker.folder / RUN_FOLDER)).fit(capture=True)
        return None
    rank = _join(job)
    run = record_curve(rank, _build(rank, job), worker, job.trial.steps)
    dist.barrier()
    return run


def time_steps(request: tuple[list[Job], float], worker: Worker) -> list[StepTimes]:
    """Time rivals of one case on all links. `request` holds their jobs and the `time.time` of the launch."""
    jobs, launched_s = request
    rank = _join(jobs[0])
    first = _build(rank, jobs[0].with_settings(method=ALONE, every=1))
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


def _join(job: Job) -> Rank:
    """Join the ranks that torchrun's variables describe as a plain script would, and open the data of the case."""
    torch.set_num_threads(1)
    keep_freed_memory()
    store, rank, ranks = next(rendezvous("env://"))
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)
    assert dist.group.WORLD is not None
    recipe = job.recipe()
    workload = Scale(recipe.model, EVAL_BATCH, recipe.data["seq_len"], job.case.eval_samples), open_data(recipe)
    settings = RankSettings(ranks, eval_every=job.eval_every, timeout_s=TIMEOUT_S)
    return Rank(settings, JoinedRanks(dist.group.WORLD, store, rank), recipe.precision.compute, workload)


def _build(rank: Rank, job: Job) -> Replica:
    recipe, trial, is_alone = job.recipe(), job.trial, job.trial.method == ALONE
    seed_all(rank.settings.seed)
    model = recipe.build_model(rank.corpus.info).train()
    optimizer = recipe.optimizer_section().build(model)
    seed_all(rank.settings.seed + 1 + (0 if is_alone else rank.joined.rank))
    contender = _builder(trial)(model, Setting(rank.joined.group, trial.codec, TIMEOUT_S, optimizer))
    lr_factor = partial(recipe.schedule_section().factor, total=trial.steps)
    replica = make_replica(trial.method, contender, model, optimizer, rank.compute, trial.batch, lr_factor)
    replica.is_alone = is_alone
    return replica


def _builder(trial: Trial) -> Builder:
    builders: dict[Method, Builder] = {
        ALONE: lambda model, _setting: Contender("one host", model),
        "plain": contenders.plain_ddp,
        "ddp": contenders.bf16_ddp,
        "powersgd": partial(contenders.powersgd, rank=trial.rank, from_first_step=True),
        "local-sgd": partial(contenders.local_sgd, period=trial.every, outer_momentum=trial.outer_momentum),
        "compressed": _with_compress,
    }
    return builders[trial.method]


def _with_compress(model: nn.Module, setting: Setting) -> Contender:
    from trainingkit.api import compress

    ddp = contenders.data_parallel(model, setting.group)
    sync, counted = compress(ddp, setting.codec), 0

    def finish() -> int:
        nonlocal counted
        before, counted = counted, int(sync.stats()["sent_bytes"])
        return counted - before

    return Contender("compressed", ddp, finish=finish)


def _time_job(rank: Rank, job: Job, ring_elements: int, worker: Worker) -> dict[str, object]:
    method, period = job.trial.method, job.trial.period
    dense_bytes = DENSE_ELEMENT_BYTES.get(method, 0) * ring_elements
    wire_s = {link: transfer_s(dense_bytes, link) for link in LINKS}
    bounded = [link for link in LINKS if wire_s[link] > LONGEST_EXCHANGE_S]
    step_s, sent_bytes, extra_bytes = {}, dense_bytes / period, 0.0
    if bounded or method == ALONE:
        compute_s = _step_s(rank, _build_and_warm_up(rank, job.with_settings(method=ALONE, every=1)))
        # DDP can overlap its exchange with backward, whereas a round of local SGD follows the steps.
        step_s = {link: compute_s + s / period if period > 1 else max(compute_s, s) for link, s in wire_s.items()}
    if method != ALONE and FAST not in bounded:
        rank.set_links(worker.files, FAST)
        replica = _build_and_warm_up(rank, job)
        first_bytes = replica.reported_bytes
        for link in (link for link in reversed(LINKS) if link not in bounded):
            rank.set_links(worker.files, link)
            step_s[link] = _step_s(rank, replica)
        sent_bytes = replica.reported_bytes
        extra_bytes = WARM_STEPS * max(0.0, first_bytes - sent_bytes)
        replica.contender.close()
    return {"step_s": step_s, "sent_bytes": sent_bytes, "extra_bytes": extra_bytes, "bounded": bounded}


def _build_and_warm_up(rank: Rank, job: Job) -> Replica:
    replica = _build(rank, job)
    if replica.contender.period == 1:
        rank.turn(replica, WARM_STEPS)
    return replica


def _step_s(rank: Rank, replica: Replica) -> float:
    """Return the step time of the fastest turn, which favors the rival."""
    period = replica.contender.period
    turns = [rank.turn(replica, period).seconds]
    steps = period * math.ceil(SHORTEST_TURN_S / (period * turns[0]))
    if steps > period:
        turns.clear()
    turns += [rank.turn(replica, steps).seconds for _ in range(TURNS - len(turns))]
    return min(turns)
