"""Run the pretraining comparison of `bench efficiency` on emulated hosts with one core each.

The hosts keep their disks between launches. Before a contender's first timed launch, a short one fills their caches of
tokens and compiled code, so that no contender is charged for preparing those.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import os
import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from trainingkit.config.local_settings import as_overrides
from trainingkit.config.recipe import Recipe, load_recipe
from trainingkit.config.saved import resolved_text
from trainingkit.core.records import EvalRecord, StepRecord
from trainingkit.core.status import ShowStatus, Status
from trainingkit.data.batch import select_indices
from trainingkit.trainer.setup.open_data import open_data
from trainingkit_lab.bench import curves
from trainingkit_lab.bench.contenders import dense_ring_bytes
from trainingkit_lab.bench.launcher import RUN_FOLDER, CommandWrapper, Hang, LabLauncher, cpu_share
from trainingkit_lab.bench.rank import default_compute
from trainingkit_lab.bench.stdlib_text import write_stdlib_text
from trainingkit_lab.bench.suite.efficiency import plain_gpt
from trainingkit_lab.bench.suite.efficiency.pretraining import (
    GPT,
    ONE_HOST,
    PROBE_STEPS,
    TITLES,
    TUNING_SEED,
    TWO_HOSTS,
    Launch,
    Outcome,
)
from trainingkit_lab.bench.suite.headline.cases import FREE
from trainingkit_lab.bench.throughput import read_step_times
from trainingkit_lab.bench.trial import TrainingTrial
from trainingkit_lab.bench.workers import Worker, prepare_call, run_records
from trainingkit_lab.netlab import Lab, LabSpec

EVAL_SAMPLES, EVAL_BATCH = 128, 16
"""The recipe would derive the number of validation samples from the budget, which differs between contenders."""
DEADLINE_S = 24 * 3600.0


@dataclass(frozen=True)
class RivalJob:
    """The settings of a distributed baseline's run, and the recipe that defines its model, optimizer and schedule."""

    launch: Launch
    recipe_file: Path


def train_rival(job: RivalJob, worker: Worker) -> Outcome:
    """Train a baseline in a plain PyTorch loop for complete sync periods, evaluate once, and save the weights."""
    launch, recipe = job.launch, load_recipe(str(job.recipe_file))
    steps = launch.max_steps or launch.period * math.ceil((recipe.run.steps or 1) / launch.period)
    recipe = load_recipe(str(job.recipe_file), [f"run.steps={steps}", f"precision.compute={default_compute()}"])
    batch = (recipe.batch.global_size or 0) // worker.world_size
    trial = TrainingTrial(recipe, launch.method, batch, launch.rank, launch.period, launch.outer_momentum)
    with worker.joined(curves.TIMEOUT_S) as joined:
        rank = trial.open_rank(joined, steps, EVAL_SAMPLES, EVAL_BATCH)
        replica, sent_bytes, clock_s = trial.build_replica(rank), 0, [time.monotonic()]
        for _ in range(steps):
            replica.step(rank.batch(replica))
            sent_bytes += replica.contender.finish()
            clock_s.append(time.monotonic())
        rank.evaluate_if_due(replica)
        torch.save(replica.model.state_dict(), worker.folder / f"model-{worker.rank}.pt")
    share = sent_bytes / steps / dense_ring_bytes(replica.model, worker.world_size)
    step_tokens = batch * worker.world_size * (rank.corpus.info.seq_len or 0)
    return Outcome.from_clock(clock_s, replica.losses[-1][1], step_tokens, sent_share=share)


class WholeRuns:
    """Tokenizes a corpus, and times each contender's training run on it from launch to exit.

    Attributes:
        work: The model size and data hash, which must be equal for runs to be comparable.
    """

    def __init__(self, corpus: Path | None, size: str, tokens: int, folder: Path, show: ShowStatus) -> None:
        self._corpus = corpus.expanduser().absolute() if corpus else write_stdlib_text(folder / "stdlib.txt")
        self._size, self._folder, self._show = size, folder, show
        self._warm: set[tuple[str, bool]] = set()
        recipe = self._recipe(Launch(GPT, tokens))
        data = open_data(recipe)
        self._seq_len = data.info.seq_len or 0
        self._warm_up_tokens = PROBE_STEPS * (recipe.batch.global_size or 1) * self._seq_len
        indices = select_indices(len(data.train) - 1, 2 * tokens // self._seq_len)  # The last window may be shorter.
        samples = np.stack([data.train.sample(int(index))["input_ids"] for index in indices]).astype(np.int32)
        indices = select_indices(len(data.validation), EVAL_SAMPLES)
        validation = [torch.tensor(data.validation.sample(int(index))["input_ids"]) for index in indices]
        torch.save((torch.from_numpy(samples), validation), folder / "tokens.pt")
        model: Any = recipe.build_model(data.info)
        parameters = sum(each.numel() for each in model.parameters())
        self.work: dict[str, Any] = {
            "parameters": parameters,
            "gpt": plain_gpt.matching_shape(model.config.to_dict(), parameters, self._seq_len),
            "data": hashlib.sha256(torch.cat(validation).numpy().tobytes()).hexdigest()[:16],
            "bytes_per_token": data.info.bytes_per_token,
        }

    def run(self, launch: Launch) -> Outcome:
        """Run a contender, after a warm-up run if it needs one. Raise ClusterError if it fails."""
        is_ours, is_timed = launch.method in (ONE_HOST, TWO_HOSTS), launch.seed != TUNING_SEED
        start, kind = self._run_recipe if is_ours else self._run_stock_loop, (launch.method, launch.compiled)
        self._show(Status(TITLES.get(launch.method, "fp32 DDP"), text=launch.describe("method")))
        needs_warm_up = launch.compiled if launch.method == GPT else is_ours or (TWO_HOSTS, False) not in self._warm
        if is_timed and needs_warm_up and kind not in self._warm:
            start(replace(launch, tokens=self._warm_up_tokens))
            self._warm.add(kind)
        return start(launch).model_copy(update={"times_our_code": is_timed and is_ours})

    def _recipe(self, launch: Launch) -> Recipe:
        settings = {"data.path": str(self._corpus), "pretrain.size": self._size, "pretrain.tokens": launch.tokens}
        return load_recipe("pretrain", as_overrides(settings | {"run.seed": launch.seed}))

    def _run_recipe(self, launch: Launch) -> Outcome:
        arguments = ["pretrain", "--data", str(self._corpus), "--size", self._size, "--tokens", str(launch.tokens)]
        arguments += [
            f"--set=run.seed={launch.seed}",
            f"--set=run.folder={RUN_FOLDER}",
            f"--set=eval.samples={EVAL_SAMPLES}",
        ]
        with self._open_hosts(launch) as (hosts, wraps):
            launched_s = time.monotonic()
            hosts.launch("2" if launch.method == TWO_HOSTS else "", wraps, arguments)
            total_s, folder = _wait_for_exit(hosts) - launched_s, hosts.run_folder(0)
            steps, loss = run_records(folder, StepRecord), run_records(folder, EvalRecord)[-1].metrics["loss"]
            clock_s = [steps[0].time_s - steps[0].step_s, *(each.time_s for each in steps)]
            step_tokens = (load_recipe(str(folder.recipe)).batch.global_size or 0) * self._seq_len
            codec = read_step_times([folder]).codec
        wait_s = sum(each.phases.get("stall", 0.0) + each.phases.get("wire", 0.0) for each in steps)
        update_s = sum(each.phases.get("update", 0.0) for each in steps)
        return Outcome.from_clock(
            clock_s, loss, step_tokens, total_s=total_s, wait_s=wait_s, update_s=update_s, setting=codec
        )

    def _run_stock_loop(self, launch: Launch) -> Outcome:
        if launch.method == GPT:
            job = plain_gpt.GptJob(launch, self.work["gpt"], self._folder / "tokens.pt")
            prepared = prepare_call(plain_gpt.train, job)
        else:
            recipe_file = self._folder / "recipe.toml"
            recipe_file.write_text(resolved_text(self._recipe(launch)), encoding="utf-8")
            prepared = prepare_call(train_rival, RivalJob(launch, recipe_file))
        with prepared as call, self._open_hosts(launch) as (hosts, wraps):
            launched_s = time.monotonic()
            hosts.start_ranks(call.arguments, wraps)
            total_s, setting = _wait_for_exit(hosts) - launched_s, launch.describe("method", "tokens", "seed", "link")
            return call.value().model_copy(update={"total_s": total_s, "setting": setting})

    @contextlib.contextmanager
    def _open_hosts(self, launch: Launch) -> Iterator[tuple[LabLauncher, list[CommandWrapper]]]:
        """Create emulated hosts and delete earlier runs. Yield their launcher and CPU-pinning command wrappers."""
        count = 1 if launch.method in (GPT, ONE_HOST) else 2
        with contextlib.ExitStack() as stack:
            lab = stack.enter_context(Lab(LabSpec(hosts=count, link=launch.link or FREE, disks=self._folder / "disks")))
            hosts = LabLauncher(lab, self._folder, launch.describe(), env=os.environ | {"OMP_NUM_THREADS": "1"})
            for host in lab.hosts:
                shutil.rmtree(hosts.run_folder(host).root, ignore_errors=True)
            yield hosts, [stack.enter_context(cpu_share(1, host)) for host in lab.hosts]


def _wait_for_exit(hosts: LabLauncher) -> float:
    """Return the time at which all commands have ended. Raise ClusterError if one fails."""
    with contextlib.suppress(Hang):
        hosts.until(lambda: not hosts.running, "exit", deadline_s=DEADLINE_S)
    for host, code in sorted(enumerate(hosts.exit_codes()), key=lambda each: each[1] is None):
        if code != 0:
            raise hosts.failure(host, f"exit code {code}")
    return time.monotonic()
