"""One rank of a rival: the network benchmark's plain PyTorch loop, on the model and data of a headline case."""

from __future__ import annotations

import time
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.rendezvous import rendezvous

from trainingkit.bench.contenders import CONTENDERS, Builder, Contender, Setting, data_parallel, local_sgd, powersgd
from trainingkit.bench.headline.measurements import Run
from trainingkit.bench.headline.spec import Job, Trial
from trainingkit.bench.rank import Rank, RankSettings, Replica, Scale, make_replica
from trainingkit.bench.timetoloss.curve import STOPPED_S
from trainingkit.cluster.allocator import keep_freed_memory
from trainingkit.cluster.rendezvous import JoinedRanks
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.state.rng import seed_all

EVAL_BATCH = 4
ALONE = "one-host"


class StockRank(Rank):
    """Joins the ranks that torchrun's environment variables describe, and opens the data of a job's case.

    "one-host" runs as identical copies, one on each host. Each then gets the same share of this machine's CPUs as a
    host of any other contender, and the same share of the validation samples.
    """

    def __init__(self, job: Job) -> None:
        torch.set_num_threads(1)
        keep_freed_memory()
        store, rank, ranks = next(rendezvous("env://"))
        dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)
        assert dist.group.WORLD is not None
        recipe = job.recipe()
        workload = Scale(recipe.model, EVAL_BATCH, recipe.data["seq_len"], job.case.eval_samples), open_data(recipe)
        spec = RankSettings(hosts=ranks, timeout_s=STOPPED_S)
        super().__init__(spec, JoinedRanks(dist.group.WORLD, store, rank), recipe.precision.compute, workload)

    def build(self, job: Job) -> Replica:
        """Build the job's model, optimizer and method of synchronization. All ranks must call this."""
        recipe, trial = job.recipe(), job.trial
        seed_all(self.settings.seed)
        model = recipe.build_model(self.corpus.info).train()
        optimizer = recipe.optimizer_section().build(model)
        seed_all(self.settings.seed + 1 + (0 if trial.method == ALONE else self.joined.rank))
        contender = _builder(trial)(model, Setting(self.joined.group, trial.codec, STOPPED_S, optimizer))
        factor = partial(recipe.schedule_section().factor, total=trial.steps)
        replica = make_replica(trial.method, contender, model, optimizer, self.compute, trial.batch, factor)
        replica.is_alone = trial.method == ALONE
        return replica

    def train(self, job: Job, folder: JobFolder, launched_s: float) -> None:
        """Train to the end of the schedule. After each evaluation, rank 0 saves the run so far in the folder."""
        entrant, clock_s, sent_bytes = self.build(job), [], 0
        for step in range(job.trial.steps + 1):
            if step:
                entrant.step(self.batch(entrant))
                sent_bytes += entrant.contender.finish()
            due = step % job.eval_every == 0 or step == job.trial.steps
            if due:
                self.evaluate_if_due(entrant, even_if_not_due=True)
            clock_s.append(time.time() - launched_s)
            if due and self.joined.rank == 0:
                run = Run(losses=entrant.losses, clock_s=clock_s, sent_bytes=sent_bytes / max(1, step))
                folder.keep(run.model_dump_json())
        entrant.contender.close()


def _compressed(model: nn.Module, setting: Setting) -> Contender:
    from trainingkit.api import compress  # Only this contender's start-up should pay for the import.

    ddp = data_parallel(model, setting.group)
    sync = compress(ddp, setting.codec)
    counted = 0

    def finish() -> int:
        nonlocal counted
        before, counted = counted, int(sync.stats()["sent_bytes"])
        return counted - before

    return Contender("compressed", ddp, finish=finish)


def _builder(trial: Trial) -> Builder:
    if trial.method == ALONE:
        return lambda model, _setting: Contender("one host", model)
    if trial.method == "powersgd":
        return partial(powersgd, rank=trial.rank, from_first_step=True)
    if trial.method == "local-sgd":
        return partial(local_sgd, period=trial.every, outer_momentum=trial.outer_momentum)
    if trial.method == "compressed":
        return _compressed
    return CONTENDERS.get("bf16" if trial.method == "ddp" else "plain")
