"""Measure the time to the plain loop's validation loss, for two replicas on a slow link.

The plain loop's losses do not depend on the link, so its rates are tuned in single processes, and its time is its
number of steps times its step time on the slow link. The recipe adapts to the link, so it runs there whole.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import os
import statistics
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.core.records import EvalRecord, StepRecord
from trainingkit.core.section import Section
from trainingkit.core.status import ShowStatus, Status
from trainingkit_lab.bench.launcher import RUN_FOLDER, CommandWrapper, Hang, LabLauncher, cpu_share
from trainingkit_lab.bench.store import MeasurementStore, machine_path
from trainingkit_lab.bench.suite.titan.processes import ONE_THREAD, WHOLE_ALLOCATOR, PlainLoop, plain_steps
from trainingkit_lab.bench.suite.titan.workload import Inputs
from trainingkit_lab.bench.workers import run_records
from trainingkit_lab.netlab import Lab, LabSpec

TRANSFER_RATIO = 3.4
"""How many times as long as a step's computation its bf16 gradients take to cross the link."""
TCP_PAYLOAD = 0.956
"""The share of a netlab link's rate that is left after headers."""
UNTIMED_STEPS = 2
"""The first step compiles, and the second rebuilds DDP's buckets."""
TIMED_STEPS = 5
BUDGETS = (1.45, 1.6, 2.0)
"""The recipe's steps as multiples of the loop's. A schedule depends on its length, so each is a run of its own."""
DEADLINE_S = 3600.0
NO_PAGE_FAULTS = {"MALLOC_MMAP_MAX_": "0"}
"""glibc then reuses even the largest blocks, which shortens the runs that are not timed."""
SHARED_CACHES = ("kernels", "corpora", "text")


@dataclass(frozen=True)
class Rates:
    """The peak learning rates of the plain loop. Without `muon_lr`, AdamW updates everything."""

    lr: float
    muon_lr: float = 0.0

    def job(self, steps: int) -> dict[str, Any]:
        """Return the settings of a run. Muon gets the short warm-up and low momentum that suit a short run."""
        warmup_share, momentum = (0.02, 0.8) if self.muon_lr else (0.1, 0.9)
        warmup_steps = max(1, round(warmup_share * steps))
        return dataclasses.asdict(self) | {"steps": steps, "warmup_steps": warmup_steps, "momentum": momentum}


RATES = (
    Rates(0.007, muon_lr=0.01),
    Rates(0.003),
    Rates(0.0035, muon_lr=0.01),
    Rates(0.007, muon_lr=0.02),
    Rates(0.0015),
    Rates(0.007, muon_lr=0.04),
    Rates(0.014, muon_lr=0.02),
)
"""The candidates, each of which trains for the whole length."""


class Curve(Section):
    """The training losses of one run of the plain loop, and its final validation loss."""

    losses: list[float]
    validation_loss: float


class RecipeRun(Section):
    """One run of the recipe on the slow link.

    Attributes:
        train_s: The time from the start of the first step to the start of the final evaluation.
        codec: What "auto" had chosen at the end.
    """

    steps: int
    loss: float
    train_s: float
    step_s: float
    sent_bytes: float
    codec: str


@dataclass(frozen=True)
class Race:
    """The plain loop's best run, with its step time on `link`, and the recipe's runs to its loss.

    Attributes:
        compute_s: The loop's step time without an exchange.
        target: Its validation loss.
    """

    link: str
    compute_s: float
    step_s: float
    steps: int
    target: float
    runs: list[RecipeRun]

    @property
    def train_s(self) -> float:
        """The time that the loop needs."""
        return self.steps * self.step_s

    @property
    def recipe_s(self) -> float:
        """The time of the recipe's fastest run that has reached the target, or infinity."""
        return min((run.train_s for run in self.runs if run.loss <= self.target), default=math.inf)


def race(inputs: Inputs, folder: Path, curves: Mapping[Rates, Curve], show: ShowStatus) -> Race:
    """Time the loop with its best rates, and run the recipe with growing budgets until it reaches that loss."""
    rates = min(curves, key=lambda rates: curves[rates].validation_loss)
    target = curves[rates].validation_loss
    show(Status("Timing the plain loop"))
    compute_s = time_plain_step(inputs, folder / "compute", rates, link=None)
    link = slow_rate(inputs.parameters, compute_s)
    step_s = time_plain_step(inputs, folder / "exchange", rates, link)
    runs: list[RecipeRun] = []
    for budget in BUDGETS:
        steps = round(budget * inputs.workload.steps)
        show(Status("Training on the slow link", text=f"{steps} steps at {link}"))
        runs.append(run_recipe(inputs, folder / f"recipe-{steps}", steps, link))
        if runs[-1].loss <= target:
            break
    return Race(link, compute_s, step_s, inputs.workload.steps, target, runs)


def record_curve(inputs: Inputs, rates: Rates) -> Curve:
    """Train the plain loop on whole batches in one process."""
    settings = rates.job(inputs.workload.steps) | {"evaluates": True}
    with tempfile.TemporaryDirectory() as folder, PlainLoop(inputs, Path(folder), settings, 1, NO_PAGE_FAULTS) as loop:
        validation_loss = loop.validation_loss()
        return Curve(losses=[round(step.loss, 4) for step in loop.steps()], validation_loss=validation_loss)


def slow_rate(parameters: int, compute_s: float) -> str:
    """Return the rate at which bf16 gradients take `TRANSFER_RATIO` times `compute_s`. Each of two ranks sends all."""
    return f"{16e-6 * parameters / (TRANSFER_RATIO * compute_s) / TCP_PAYLOAD:.1f}mbit"


def time_plain_step(inputs: Inputs, folder: Path, rates: Rates, link: str | None) -> float:
    """Return the plain loop's median step time on two hosts. Without a `link`, they compute and exchange nothing."""
    settings = rates.job(UNTIMED_STEPS + TIMED_STEPS) | {"exchanges": link is not None}
    with _two_hosts(folder, link or "10gbit", WHOLE_ALLOCATOR) as (hosts, wraps):
        hosts.start_ranks(inputs.write_job(folder, settings), wraps)
        _wait_for_exit(hosts)
    return statistics.median(step.ended_s - step.began_s for step in plain_steps(folder)[UNTIMED_STEPS:])


def run_recipe(inputs: Inputs, folder: Path, steps: int, link: str) -> RecipeRun:
    """Run `cluster` with its defaults on two hosts, as one replica each."""
    from trainingkit_lab.bench.throughput import read_step_times

    arguments = inputs.recipe_arguments({"run.steps": steps, "run.folder": RUN_FOLDER, "parallel.replicate": 2})
    with _two_hosts(folder, link, {}) as (hosts, wraps):
        hosts.launch("2", [lambda argv, wrap=wrap: wrap([*argv, "--workers", "1"]) for wrap in wraps], arguments)
        _wait_for_exit(hosts)
        run = hosts.run_folder(0)
    records = run_records(run, StepRecord)
    evaluation = run_records(run, EvalRecord)[-1]
    return RecipeRun(
        steps=steps,
        loss=evaluation.metrics["loss"],
        train_s=evaluation.time_s - evaluation.seconds - (records[0].time_s - records[0].step_s),
        step_s=statistics.median(record.step_s for record in records),
        sent_bytes=statistics.fmean(record.wire_bytes for record in records),
        codec=read_step_times([run]).codec,
    )


@contextlib.contextmanager
def _two_hosts(folder: Path, link: str, env: Mapping[str, str]) -> Iterator[tuple[LabLauncher, list[CommandWrapper]]]:
    """Yield two hosts, and the wrappers that give each one core. They share this machine's tokens and kernels."""
    from huggingface_hub.constants import HF_HOME

    folder.mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        lab = stack.enter_context(Lab(LabSpec(hosts=2, link=link, disks=folder / "disks")))
        hosts = LabLauncher(lab, folder, folder.name, env={**os.environ, **ONE_THREAD, **env, "HF_HOME": HF_HOME})
        for host in lab.hosts:
            hosts.share_caches(host, SHARED_CACHES)
        yield hosts, [stack.enter_context(cpu_share(1, host)) for host in lab.hosts]


def _wait_for_exit(hosts: LabLauncher) -> None:
    with contextlib.suppress(Hang):
        hosts.until(lambda: not hosts.running, "exit", deadline_s=DEADLINE_S)
    for host, code in sorted(enumerate(hosts.exit_codes()), key=lambda each: each[1] is None):
        if code != 0:
            raise hosts.failure(host, f"exit code {code}")


def cached_curve(store: MeasurementStore, inputs: Inputs, rates: Rates) -> Curve:
    """Return the plain loop's curve from the cache, or record it."""
    path = machine_path(
        inputs.folder, rates.job(inputs.workload.steps), dataclasses.asdict(inputs.workload), inputs.digest
    )
    return store.get(path, Curve, lambda: record_curve(inputs, rates), inputs.digest)
