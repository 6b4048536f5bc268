"""The workers of `bench efficiency`, which record loss curves and time steps with `Trainer` or a plain PyTorch loop.

A stock script's start-up is timed, so this module imports TrainingKit's trainer only where it is used.
"""

from __future__ import annotations

import json
import math
import os
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import nn

from trainingkit.cluster.messages import all_gather_json
from trainingkit.config.recipe import Recipe
from trainingkit.core.errors import StepError
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section, check
from trainingkit.data.contract import IGNORED
from trainingkit.sync.codec_setting import parse_setting
from trainingkit_lab.bench import curves
from trainingkit_lab.bench.curves import Run
from trainingkit_lab.bench.loop import model_loss
from trainingkit_lab.bench.rank import Rank, Replica
from trainingkit_lab.bench.result import write_cached
from trainingkit_lab.bench.suite.efficiency.stages import SPEEDS, Measurement, Trial, Workload
from trainingkit_lab.bench.throughput import read_step_times
from trainingkit_lab.bench.trial import TrainingTrial
from trainingkit_lab.bench.workers import Worker

WARM_STEPS, SETTLING_STEPS = 2, 10
"""The untimed steps at the start. Load balancing and "auto" get the larger number, to reach their steady state."""
POWERSGD_RANK, OUTER_MOMENTUM = 4, 0.5
"""The settings that the tuning of `bench headline` has selected."""
CLOSE_S = 0.3
"""The time for the last messages to arrive, and for Gloo's threads to release them, before a group is destroyed."""


class Job(Section):
    """A worker's input: a trial, its workload, and the recipe's [model] and [data] tables with local paths."""

    workload: Workload
    trial: Trial
    sources: dict[str, Any]

    @property
    def warm_steps(self) -> int:
        """The number of untimed warm-up steps."""
        return SETTLING_STEPS if self.trial.balance else WARM_STEPS

    @property
    def steps(self) -> int:
        """The length of the run. Local steps are timed over at least two whole periods."""
        trial = self.trial
        periods = 0 if trial.codec == "auto" else max(2, math.ceil(self.workload.timed_steps / trial.period))
        return trial.steps or self.warm_steps + periods * trial.period

    @property
    def eval_every(self) -> int:
        """The steps between a curve's evaluations, which is a multiple of the sync period."""
        return self.trial.period * math.ceil(self.workload.eval_every / self.trial.period)

    def tables(self) -> dict[str, Any]:
        """Return the trial's recipe as a dictionary of TOML tables."""
        trial, workload, is_curve = self.trial, self.workload, self.trial.kind == "curve"
        optimizer = {"kind": "muon", "muon_lr": trial.muon_lr, "momentum": 0.85} if trial.muon_lr else {"kind": "adamw"}
        # Like "auto", a gradient codec starts without 8-bit steps.
        setting = parse_setting(trial.codec)
        is_gradient_codec = not (setting.is_plain or setting.is_auto or setting.local_steps)
        no_warmup = {"warmup_steps": 0} if is_gradient_codec else {}
        run = {"steps": self.steps, "seed": trial.seed, "tune": False, "threads": 1, "device": "cpu", "log_every": 0}
        evaluation = {"every": self.eval_every} if is_curve else {"every": 0, "first_step": "off"}
        return self.sources | {
            "workers": 1,
            "balance": "auto" if trial.balance else "off",
            "run": run,
            "batch": {"global": workload.samples},
            "optimizer": optimizer | {"lr": trial.lr, "weight_decay": 0.0},
            "schedule": {"kind": "constant", "warmup_steps": max(2, workload.steps // 10)},
            "sync": {"codec": trial.codec, "embeddings": True, "islands": "off", **no_warmup},
            "precision": {"compute": trial.compute},
            "eval": evaluation | {"samples": 2 if trial.kind == "steps" else workload.eval_samples},
            "snapshot": {"every": 0},
        }

    def recipe(self) -> Recipe:
        """Return the trial as a recipe."""
        return check(Recipe, self.tables())


def train_curve(job: Job, worker: Worker) -> Run | None:
    """Train until the target loss. Return the curve, or None if the trainer has written it to the run folder."""
    target = job.trial.target
    if job.trial.method != "trainer":
        with _open_plain_replica(job, worker) as (rank, replica):
            return curves.record_curve(rank, replica, worker, job.steps, target=target)
    try:
        TrainingTrial(job.recipe()).fit(worker, target)
    except StepError:  # A trial that diverges keeps its curve so far, and loses the tuning.
        if target is not None:
            raise
    return None


def serve(launched_s: float, worker: Worker) -> None:
    """Read one JSON job per line of stdin and time it. Rank 0 writes each measurement to `answer_path`."""
    for number, line in enumerate(sys.stdin):
        job = check(Job, json.loads(line))
        if job.trial.method == "trainer":
            measurement = _time_trainer(job, worker.folder / f"run-{number}")
        else:
            measurement = _time_plain_loop(job, worker, launched_s)
        if worker.rank == 0:
            write_cached(answer_path(worker.folder, number), measurement)


def answer_path(folder: Path, number: int) -> Path:
    """Return the file to which `serve` writes the measurement of job `number`."""
    return folder / f"answer-{number}.json"


def _time_trainer(job: Job, folder: Path) -> Measurement:
    from trainingkit.trainer.trainer import Trainer

    Trainer(job.recipe(), run=RunFolder(folder)).fit()
    times = read_step_times([RunFolder(folder)])
    if job.trial.codec == "auto":
        return Measurement(codec=times.codec)
    step_s = [times.step_s[str(step)] for step in range(job.warm_steps + 1, job.steps + 1)]
    return Measurement(step_s=_mean_per_period(step_s, job.trial.period))


def _time_plain_loop(job: Job, worker: Worker, launched_s: float) -> Measurement:
    """Time a plain PyTorch loop. For the method "none", also time the process start-up and a checkpoint."""
    method = job.trial.method
    with _open_plain_replica(job, worker) as (rank, replica):
        restart_s, ends_s, tokens = time.time() - launched_s, [], []
        for _ in range(job.steps if method != "one-host" or worker.rank == 0 else 0):
            batch = rank.batch(replica)
            replica.step(batch)
            replica.contender.finish()
            ends_s.append(time.time())
            tokens.append(
                int(batch["attention_mask"].sum()) if "attention_mask" in batch else batch["input_ids"].numel()
            )
        save_s = _time_checkpoint(replica) if method == "none" else 0.0
        ranks = all_gather_json([ends_s, sum(tokens), restart_s, save_s], rank.joined.group)
    by_host = [own[job.warm_steps - 1 :] for own, *_ in ranks if own]
    if method != "none":
        step_s = _step_durations([max(step) for step in zip(*by_host, strict=True)])
        return Measurement(step_s=_mean_per_period(step_s, job.trial.period))
    return Measurement(
        # Each step counts as if the hosts waited for each other.
        step_s=[max(step) for step in zip(*map(_step_durations, by_host), strict=True)],
        parameters=sum(parameter.numel() for parameter in replica.model.parameters()),
        tokens=sum(own[1] for own in ranks) / job.steps,
        restart_s=[own[2] for own in ranks],
        save_s=[own[3] for own in ranks],
    )


def _step_durations(times_s: list[float]) -> list[float]:
    return [after - before for before, after in pairwise(times_s)]


def _mean_per_period(step_s: list[float], period: int) -> list[float]:
    return [statistics.fmean(step_s[start : start + period]) for start in range(0, len(step_s), period)]


def _time_checkpoint(replica: Replica) -> float:
    began_s = time.monotonic()
    with open("checkpoint.pt", "wb") as file:  # The working folder is the host's own disk.
        torch.save([replica.model.state_dict(), replica.optimizer.state_dict()], file)
        file.flush()
        os.fsync(file.fileno())
    return time.monotonic() - began_s


@contextmanager
def _open_plain_replica(job: Job, worker: Worker) -> Iterator[tuple[Rank, Replica]]:
    """Initialize the process group, and build a plain PyTorch loop. Only the baseline pads its chats."""
    method, workload = job.trial.method, job.workload
    batch = workload.samples // (1 if method == "one-host" else len(SPEEDS))
    trial = TrainingTrial(job.recipe(), method, batch, POWERSGD_RANK, job.trial.period, OUTER_MOMENTUM)
    with worker.joined(curves.TIMEOUT_S) as joined:
        rank = trial.open_rank(joined, job.eval_every, workload.eval_samples, batch)
        is_unpadded = rank.corpus.info.variable_length and method not in ("none", "plain")
        yield rank, trial.build_replica(rank, unpadded_loss if is_unpadded else model_loss)
        all_gather_json(None, joined.group)
        time.sleep(CLOSE_S)


def unpadded_loss(module: nn.Module, batch: dict[str, torch.Tensor]) -> torch.Tensor:
    """Return the mean loss over a batch's labels, from one forward pass per chat."""
    counts = (batch["labels"][:, 1:] != IGNORED).sum(1)
    losses = [
        module(**{key: batch[key][row, is_token][None] for key in ("input_ids", "labels")}).loss * counts[row]
        for row, is_token in enumerate(batch["attention_mask"].bool())
        if counts[row]
    ]
    return torch.stack(losses).sum() / counts.sum()
