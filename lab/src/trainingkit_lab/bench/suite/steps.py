"""Measure the steps and time that Muon saves over AdamW at equal validation loss, with equal tuning.

A decoder and a ResNet train from scratch, and a pretrained encoder is fine-tuned. The data and weights are those of
`bench.tasks`. The default takes about 14 minutes on two cores. Each run is cached, so an interrupted call resumes.

Examples:
  trainingkit bench steps --json steps.json
  trainingkit bench steps --tasks decoder --seeds 5
"""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from trainingkit.cluster.machine import usable_cores
from trainingkit.core.files import cache_folder
from trainingkit.core.section import Section
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, CachedSettings, Context, one_of
from trainingkit_lab.bench.result import Result, finite_or_none, make_check, make_result
from trainingkit_lab.bench.stats import Interval, mean_interval
from trainingkit_lab.bench.store import MeasurementStore, machine_path
from trainingkit_lab.bench.workers import Worker, run_here

if TYPE_CHECKING:
    from trainingkit_lab.bench.tasks import LoadedTask, Task

ADAMW, MUON = "AdamW", "Muon"
WORKLOADS: dict[str, tuple[str, dict[str, int], int]] = {
    "encoder": ("bert", {"steps": 64, "batch_size": 16, "layers": 2}, 1000),
    "decoder": ("decoder", {"steps": 200, "batch_size": 8}, 128),
    "resnet": ("resnet", {"steps": 400, "batch_size": 32}, 2000),
}
"""The task, its settings and the number of validation samples, the most expensive first."""
TUNING_SEED = 0
WARMUP_SHARE = 0.1
MAX_HALVINGS = 3
NOTES = [
    "Each optimizer gets the same search for its learning rate on a seed of its own, which the results do not use. "
    "Muon's two rates are scaled together. Every run warms up for a tenth of its steps, then decays to zero.",
    "steps_saved: for each seed, the worse final loss is the target. The better optimizer repeats the whole schedule "
    "with half the steps until it misses the target, and its steps are interpolated on a logarithmic scale. It is not "
    "tuned again, so its lead is understated. A negative value means that Muon needs more.",
    "time_saved multiplies those steps by each optimizer's CPU time per step. Muon's update costs the same at any "
    "batch size, so these small batches count against it.",
]


class StepsSettings(CachedSettings):
    """The options of `bench steps`."""

    tasks: tuple[Annotated[str, one_of(WORKLOADS)], ...] = Field(default=tuple(WORKLOADS), min_length=1)
    """The models to train."""
    seeds: int = Field(default=3, ge=1, le=100)
    """Comparisons per model, each with other initial weights and batches."""
    trials: int = Field(default=5, ge=1, le=20)
    """Learning rates that each optimizer may try."""
    length: float = Field(default=1.0, gt=0, le=1000)
    """A factor on the steps of all runs, and below 1 also on the validation samples."""


class Run(Section):
    """One training run. Its rates are the task's defaults times 2 to the power of `exponent`."""

    task: str
    optimizer: str
    exponent: float
    seed: int
    steps: int
    loss: float | None = None
    step_s: float = 0.0

    @property
    def score(self) -> float:
        """The final validation loss, or infinity if the run diverged."""
        return math.inf if self.loss is None else self.loss


@dataclass(frozen=True)
class Comparison:
    """The runs of one seed, and Muon's steps and time to equal loss as multiples of AdamW's."""

    runs: list[Run]
    steps_ratio: float
    time_ratio: float


Train = Callable[[str, float, int, int], Run]
"""Trains one task with an optimizer, an exponent, a seed and a number of steps."""


def tune(train: Train, optimizer: str, steps: int, trials: int) -> list[Run]:
    """Double or halve the rate while the loss falls, then bisect around the best one. Return the runs, best first."""
    runs: dict[float, Run] = {}
    exponent = 0.0
    for _ in range(trials):
        runs[exponent] = train(optimizer, exponent, TUNING_SEED, steps)
        tried = sorted(runs)
        best = min(tried, key=lambda each: runs[each].score)
        if best in (tried[0], tried[-1]):
            exponent = best + (1 if best == tried[-1] else -1)
        else:
            neighbors = tried[tried.index(best) - 1], tried[tried.index(best) + 1]
            exponent = (best + min(neighbors, key=lambda each: runs[each].score)) / 2
    return sorted(runs.values(), key=lambda run: run.score)


def compare(train: Train, exponents: Mapping[str, float], seed: int, steps: int) -> Comparison:
    """Train with both optimizers, and shorten the better one's run until it no longer reaches the other's loss."""
    adamw, muon = runs = [train(name, exponents[name], seed, steps) for name in (ADAMW, MUON)]
    better, worse = sorted(runs, key=lambda run: run.score)
    longer, needed = better, float(steps)
    while better.score < worse.score and len(runs) < 2 + MAX_HALVINGS and longer.steps > 1:
        runs.append(shorter := train(better.optimizer, better.exponent, seed, longer.steps // 2))
        if shorter.score > worse.score:
            fraction = (worse.score - longer.score) / (shorter.score - longer.score)
            needed = longer.steps * (shorter.steps / longer.steps) ** fraction
            break
        longer, needed = shorter, shorter.steps
    ratio = needed / steps if better is muon else steps / needed
    return Comparison(runs, ratio, ratio * muon.step_s / adamw.step_s)


@cache
def _open_task(name: str) -> tuple[Task, LoadedTask]:
    from trainingkit_lab.bench.tasks import TASKS

    kind, values, _ = WORKLOADS[name]
    task = TASKS.get(kind)(**values)
    return task, task.open(cache_folder("tasks"))


def _train(run: Run, samples: int) -> Run:
    """Carry out a run with the optimizer that a recipe would build."""
    from transformers.utils import logging

    from trainingkit.optim import OPTIMIZERS
    from trainingkit_lab.bench.loop import StockLoop

    logging.set_verbosity_error()  # Each load of the encoder would list the layers that it leaves out.
    logging.disable_progress_bar()
    task, job = _open_task(run.task)
    model, factor = job.build(run.seed).train(), 2**run.exponent
    values = {"lr": factor * task.lr, "weight_decay": task.weight_decay, "beta2": task.beta2}
    values |= {"muon_lr": factor * task.muon_lr} if run.optimizer == MUON else {}
    warmup = max(1, round(WARMUP_SHARE * run.steps))

    def lr_factor(step: int) -> float:
        decayed = (step - warmup) / max(1, run.steps - warmup)
        return (step + 1) / warmup if step < warmup else 0.5 + 0.5 * math.cos(math.pi * decayed)

    optimizer = OPTIMIZERS.get(run.optimizer.lower())(**values).build(model)
    loop, seconds = StockLoop(model, optimizer, loss=job.loss, clip_norm=task.clip_norm, lr_factor=lr_factor), []
    for step in range(run.steps):
        batch, began_s = job.batch(step, run.seed), time.process_time()
        loop.step(batch)
        seconds.append(time.process_time() - began_s)
    loss = finite_or_none(job.validation_loss(model.eval(), samples))
    return run.model_copy(update={"loss": loss, "step_s": statistics.median(seconds)})


def _cached_trainer(
    settings: StepsSettings, name: str, store: MeasurementStore, report: Callable[..., None]
) -> tuple[Train, int]:
    """Return the function that trains a task or reads the result from the cache, and the steps of a full run."""
    task, job = _open_task(name)
    samples = math.ceil(WORKLOADS[name][2] * min(1.0, settings.length))
    folder = settings.cache_folder("steps")

    def train(optimizer: str, exponent: float, seed: int, steps: int) -> Run:
        planned = Run(task=name, optimizer=optimizer, exponent=exponent, seed=seed, steps=steps)
        report(part=f"{name} with {optimizer}, seed {seed}, {steps} steps")
        path = machine_path(folder, planned.model_dump(), task.model_dump(), job.facts, samples)
        return store.get(path, Run, lambda: _train(planned, samples), job.facts["sha256"])

    return train, max(2, round(task.steps * settings.length))


def _run_unit(
    settings: StepsSettings, unit: tuple[str, str | int], store: MeasurementStore, report: Callable[..., None]
) -> Any:
    """Tune the learning rate if `unit` is (task, optimizer), or compare the tuned optimizers if it is (task, seed)."""
    (train, steps), choice = _cached_trainer(settings, unit[0], store, report), unit[1]
    if isinstance(choice, str):
        return tune(train, choice, steps, settings.trials)
    exponents = {each: tune(train, each, steps, settings.trials)[0].exponent for each in (ADAMW, MUON)}
    return compare(train, exponents, choice, steps)


def fill_cache(job: tuple[StepsSettings, list[tuple[str, str | int]]], worker: Worker) -> None:
    """Run the learning-rate searches or optimizer comparisons that no other worker has claimed."""
    settings, units = job
    for unit in worker.claim(units):
        _run_unit(settings, unit, MeasurementStore(), worker.files.report)


def measure(settings: StepsSettings, context: Context) -> tuple[list[list[Run]], list[Comparison]]:
    """Tune both optimizers and then compare them, with one worker per core."""
    settings.cache_folder("steps")  # An unwritable folder fails here, and not in a worker.
    context.show(Status("opening the data"))
    for name in settings.tasks:
        _open_task(name)  # Downloads happen once, and their errors reach the user.
    workers = min(usable_cores(), 2 * len(settings.tasks))

    def on_all_cores(choices: Sequence[str | int], phase: str) -> list[Any]:
        units = [(name, choice) for name in settings.tasks for choice in choices]
        show = lambda part: context.show(Status(f"{phase}: {part}"))  # noqa: E731
        run_here(fill_cache, (settings, units), workers=workers, on_report=show)
        return [_run_unit(settings, unit, context.store, lambda **_: None) for unit in units]

    seeds = range(TUNING_SEED + 1, TUNING_SEED + 1 + settings.seeds)
    return on_all_cores((MUON, ADAMW), "tuning (1 of 2)"), on_all_cores(seeds, "comparing (2 of 2)")


def saving(ratios: list[float]) -> Interval:
    """Return the fraction saved, which is 1 minus the geometric mean of the ratios, with a t confidence interval."""
    logarithm = mean_interval([math.log(each) for each in ratios])
    return Interval(*(1 - math.exp(each) for each in (logarithm.value, logarithm.high, logarithm.low)))


def summarize(settings: StepsSettings, measured: tuple[list[list[Run]], list[Comparison]]) -> Result:
    """Build two checks for each task, and a row for each of its optimizers."""
    searches, comparisons = measured
    checks, rows, notes = [], [], list(NOTES)
    for name in dict.fromkeys(settings.tasks):
        own = [each for each in comparisons if each.runs[0].task == name]
        checks.append(make_check(f"steps_saved[{name}]", saving([each.steps_ratio for each in own]), ">= 0"))
        checks.append(make_check(f"time_saved[{name}]", saving([each.time_ratio for each in own]), ">= 0"))
        for index, optimizer in enumerate((ADAMW, MUON)):
            search = next(runs for runs in searches if (runs[0].task, runs[0].optimizer) == (name, optimizer))
            best, task, runs = search[0], _open_task(name)[0], [each.runs[index] for each in own]
            row = {"task": name, "optimizer": optimizer, "steps": best.steps, "lr": task.lr * 2**best.exponent}
            row["muon_lr"] = task.muon_lr * 2**best.exponent if optimizer == MUON else None
            row["loss"] = finite_or_none(statistics.fmean(run.score for run in runs))
            rows.append(row | {"step_s": statistics.fmean(run.step_s for run in runs)})
            if best.exponent in (min(run.exponent for run in search), max(run.exponent for run in search)):
                notes.append(f"The best rate of {optimizer} for the {name} is at the edge of its search.")
    all_runs = [run for runs in (*searches, *(each.runs for each in comparisons)) for run in runs]
    facts = {"seeds": settings.seeds, "trials": settings.trials, "runs": [run.model_dump() for run in all_runs]}
    return make_result("steps", checks=checks, rows=rows, facts=facts, notes=notes)


BENCHMARK = Benchmark(StepsSettings, measure, summarize, smallest="--tasks decoder --seeds 1 --trials 1 --length 0.02")
