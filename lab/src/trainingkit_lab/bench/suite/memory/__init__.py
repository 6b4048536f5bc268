"""Measure the accuracy of `trainingkit memory`, and whether steps stay within `memory.budget`.

Six small recipes differ in what fills their memory. Each is predicted, trained, and trained under a budget on the CPU,
in separate processes, because peak memory covers a whole process. --fitting measures automatic fitting instead.

Examples:
  trainingkit bench memory --json memory.json
  trainingkit bench memory --recipe 'ResNet, SGD' --rounds 2
  trainingkit bench memory --pretrained --minutes 30
  trainingkit bench memory --recipe 'SmolLM2, int4'
  trainingkit bench memory --fitting streaming,least,ample --minutes 15
"""

from __future__ import annotations

import json
import os
import statistics
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

from trainingkit.core.errors import ConfigError, StepError
from trainingkit.core.files import write_atomic
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ProgressEstimator
from trainingkit.core.units import format_bytes
from trainingkit.trainer.callbacks.base import Callback, StepMetrics
from trainingkit_lab.bench.benchmark import Benchmark, Context, Flag, Settings, one_of
from trainingkit_lab.bench.result import Result, make_check, make_result
from trainingkit_lab.bench.stats import MIN_SAMPLES, Interval, median_interval
from trainingkit_lab.bench.workers import TimeLimit, Worker, gather_here

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe
    from trainingkit.trainer.memory.budget import MemoryBudget
    from trainingkit_lab.bench.training import Training

CLASSES, SIDE = 10, 64
COMMON = (
    "run.steps=1000000",
    "run.log_every=0",
    "run.threads=1",
    "snapshot.every=0",
    "precision.compute='fp32'",
    "journal.steps='off'",
)
IMAGES = (f"data={{kind='python', ref='{__name__}:images', classes={CLASSES}}}",)
GPT2 = {"model_type": "gpt2", "n_embd": 128, "n_layer": 6, "n_head": 4, "vocab_size": 256, "n_positions": 256}
VIT = {
    "model_type": "vit",
    "image_size": SIDE,
    "patch_size": 8,
    "hidden_size": 128,
    "intermediate_size": 512,
    "num_hidden_layers": 6,
    "num_attention_heads": 4,
    "hidden_dropout_prob": 0.1,
}
RESNET = {
    "model_type": "resnet",
    "embedding_size": 16,
    "hidden_sizes": [32, 64, 128, 256],
    "depths": [3, 4, 6, 3],
    "layer_type": "basic",
}
RECIPES: dict[str, tuple[dict[str, Any] | None, tuple[str, ...]]] = {
    "decoder, AdamW": (None, ("model.hidden=128", "model.feed_forward=352", "batch.size=12")),
    "decoder, bf16 weights": (None, ("precision.weights='bf16'", "model.hidden=192", "model.feed_forward=512")),
    "decoder, two workers, int4": (None, ("workers=2", "sync.codec='all|int4(block=64)'", "batch.size=4")),
    "GPT-2 with dropout, 8-bit states": (GPT2, ("optimizer.states='8bit'", "data.seq_len=256", "batch.size=4")),
    "ViT with dropout, AdamW": (VIT, (*IMAGES, "batch.size=48")),
    "ResNet, SGD": (RESNET, (*IMAGES, "batch.size=96", "optimizer={kind='sgd'}")),
}
"""Each recipe's transformers `config.json`, if any, and its overrides of the default recipe."""


class WholeRun(NamedTuple):
    """A complete fine-tuning run of the pretrained model: its codec, check name and goal in bytes per parameter."""

    codec: str
    check: str
    goal: int


PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
WHOLE_RUNS = {
    "SmolLM2, plain": WholeRun("none", "peak_bytes@plain", 22),
    "SmolLM2, int4": WholeRun("all|int4", "peak_bytes@int4", 30),
    "SmolLM2, local": WholeRun("every(4)|all|int4", "peak_bytes@local", 32),
}
WHOLE_RUN = (
    f"model.path='{PRETRAINED}'",
    "workers=2",
    "lora.rank=0",
    "run.steps=5",
    "run.device='cpu'",
    "batch.size=2",
    "data.seq_len=64",
    "eval.samples=4",
    "eval.every=3",
    "snapshot.every=4",
    "snapshot.keep_best=false",
)
"""Overrides of the `finetune` recipe."""

BUDGET, STAGES_BUDGET, WHOLE_RUN_BUDGET = 0.85, 0.92, 0.98
"""Memory budgets as fractions of the unconstrained peak."""
BUDGETS = {"ResNet, SGD": STAGES_BUDGET} | dict.fromkeys(WHOLE_RUNS, WHOLE_RUN_BUDGET)
"""Looser budgets for models whose largest block holds most of the activations, or that have few activations."""
STEPS, BUDGET_STEPS = 5, 6
PREDICTIONS_DONE, PEAKS_DONE = 0.15, 0.35
"""The fractions of the benchmark's time by which these phases are complete."""
NOTES = [
    "Peak memory is measured per process and excludes the memory used after imports.",
    "peak_error is |predicted / measured - 1|, the worst of all recipes.",
    f"peak_bytes is the peak per parameter of the larger of two workers that fully train {PRETRAINED} with fp32 "
    "AdamW on batches of 2 x 64 tokens: loading, five steps, three evaluations and two snapshots.",
    f"budget_kept is the fraction of recipes in which no worker ever exceeds the budget. The budget is {BUDGET:.0%} of "
    f"the unconstrained peak; {STAGES_BUDGET:.0%} for the ResNet, whose first stage holds most activations and must "
    f"recompute them all at once; and {WHOLE_RUN_BUDGET:.0%} for SmolLM2, whose memory is mostly weights and states.",
    "budget_cost is the step time with the budget divided by the step time without it, in alternating trials of the "
    "small recipes.",
]


class MemorySettings(Settings):
    """The options of `bench memory`."""

    recipe: list[Annotated[str, one_of([*RECIPES, *WHOLE_RUNS])]] | None = None
    """Name of a recipe, as shown in the result table. May be repeated. Default: the six small ones."""
    pretrained: Flag = False
    """Add three whole runs of SmolLM2-135M. They download it, and need 10 GB of memory and 15 GB of temporary files."""
    rounds: int = 2
    """Trials per recipe, with and without the budget. --fitting takes at least five."""
    minutes: float = 6.0
    """Time limit. Partial results are reported when it is reached, and after Ctrl-C."""
    fitting: tuple[Annotated[str, one_of(["streaming", "least", "ample"])], ...] | None = None
    """Parts to run instead of the recipes, separated by commas: streaming (a LoRA step with memory for half of the
    weights), least (the least memory, against TRL), ample (the cost of fitting when memory is ample)."""
    model: str = PRETRAINED
    """The chat model of --fitting: a Hugging Face Hub name or a folder."""

    @property
    def recipes(self) -> list[str]:
        """The names of the recipes to measure."""
        return list(dict.fromkeys([*(self.recipe or RECIPES), *(WHOLE_RUNS if self.pretrained else ())]))


@dataclass(frozen=True)
class TrainingJob:
    """A recipe to train, an optional memory budget in bytes, and the number of timing trials."""

    recipe: str
    budget: int | None = None
    rounds: int = 0


@dataclass
class Peak:
    """One process's peak memory in bytes, excluding the memory that its imports use.

    Attributes:
        parts: The bytes by category. Only a prediction has them.
        parameters: The size of the model in a whole run.
        checkpointed: The number of blocks with activation checkpointing.
        slowdowns: Each trial's step time under the budget, relative to that without activation checkpointing.
        refusal: Why the trainer refused the budget, if it did.
    """

    bytes: int
    parts: dict[str, int] = field(default_factory=dict)
    parameters: int = 0
    checkpointed: int = 0
    slowdowns: list[float] = field(default_factory=list)
    refusal: str | None = None


@dataclass
class MemoryMeasurements:
    """Each recipe's peak memory: predicted, and measured with and without a budget. The time `limit` may skip some."""

    limit: TimeLimit
    predicted: dict[str, Peak] = field(default_factory=dict)
    unconstrained: dict[str, Peak] = field(default_factory=dict)
    constrained: dict[str, Peak] = field(default_factory=dict)

    def budget(self, name: str) -> int:
        """Return a recipe's budget in bytes."""
        return round(BUDGETS.get(name, BUDGET) * self.unconstrained[name].bytes)


def measure(settings: MemorySettings, context: Context) -> MemoryMeasurements | Result:
    """Measure the recipes until the time limit or Ctrl-C.

    Raises:
        ClusterError: If a worker failed.
        KeyboardInterrupt: If interrupted before the first recipe was measured.
    """
    if (settings.recipe or settings.pretrained) if settings.fitting else settings.model != PRETRAINED:
        raise ConfigError(
            "`--model` needs `--fitting`, which excludes `--recipe` and `--pretrained`.",
            field="--fitting",
            next_step="Measure the recipes and the fitting in separate commands.",
        )
    if settings.fitting:
        from trainingkit_lab.bench.suite.memory.fitting import measure_fitting

        rounds = max(settings.rounds, MIN_SAMPLES)
        return measure_fitting(
            settings.fitting, settings.model, rounds=rounds, minutes=settings.minutes, context=context
        )
    pace, recipes = ProgressEstimator(context.show), settings.recipes
    measured = MemoryMeasurements(TimeLimit(settings.minutes))
    peaks = measured.unconstrained
    with measured.limit:
        pace("predictions", 0.0)
        measured.predicted = dict(zip(recipes, gather_here(predict_each, recipes, workers=len(recipes)), strict=True))
        pace("steps without a budget", PREDICTIONS_DONE)
        if alone := [name for name in recipes if _worker_count(name) == 1]:
            peaks |= zip(alone, gather_here(train_each, alone, workers=len(alone)), strict=True)
        for name in (name for name in recipes if name not in alone):
            done = PREDICTIONS_DONE + (PEAKS_DONE - PREDICTIONS_DONE) * len(peaks) / len(recipes)
            pace(f"without a budget: {name}", done)
            peaks[name] = _highest_peak(TrainingJob(name))
        for number, name in enumerate(recipes):
            pace(f"within a budget: {name}", PEAKS_DONE + (1 - PEAKS_DONE) * number / len(recipes))
            measured.constrained[name] = _highest_peak(TrainingJob(name, measured.budget(name), settings.rounds))
    if not peaks:
        raise KeyboardInterrupt
    return measured


def _worker_count(name: str) -> int:
    overrides = WHOLE_RUN if name in WHOLE_RUNS else RECIPES[name][1]
    return next((int(text.partition("=")[2]) for text in overrides if text.startswith("workers=")), 1)


def _highest_peak(job: TrainingJob) -> Peak:
    return max(gather_here(train_together, job, workers=_worker_count(job.recipe)), key=lambda peak: peak.bytes)


def predict_each(recipes: list[str], worker: Worker) -> Peak:
    """Predict the peak memory of one recipe per worker."""
    import torch

    from trainingkit.trainer.memory.predict import predict

    torch.set_num_threads(1)
    recipe = make_recipe(recipes[worker.rank], _isolate_worker(worker))
    prediction = predict(recipe, ranks=recipe.workers, device=torch.device("cpu"))
    return Peak(prediction.peak, dict(prediction.parts))


def train_each(recipes: list[str], worker: Worker) -> Peak:
    """Train one recipe per worker. They run concurrently, which does not affect their memory."""
    return _train(TrainingJob(recipes[worker.rank]), _isolate_worker(worker))


def train_together(job: TrainingJob, worker: Worker) -> Peak:
    """Train one recipe on all workers."""
    return _train(job, worker.folder)


def _isolate_worker(worker: Worker) -> Path:
    """Hide the other ranks from the trainer, and return a folder for this worker only."""
    for name in ("RANK", "WORLD_SIZE"):
        os.environ.pop(name, None)
    folder = worker.folder / str(worker.rank)
    folder.mkdir()
    return folder


def _train(job: TrainingJob, folder: Path) -> Peak:
    """Train and return the peak memory. If the job has a budget, also time the cost of activation checkpointing."""
    import torch

    from trainingkit.cluster.peak_memory import lifetime_peak_bytes, process_bytes
    from trainingkit.trainer.session.session import open_session
    from trainingkit.trainer.trainer import Trainer
    from trainingkit_lab.bench.training import Training

    torch.set_num_threads(1)
    after_imports = process_bytes()["VmRSS"]
    overrides = () if job.budget is None else (f"memory.budget='{after_imports + job.budget}B'",)
    recipe, run = make_recipe(job.recipe, folder, overrides), RunFolder(folder / "run")
    try:
        if job.recipe in WHOLE_RUNS:
            model = _ModelRecorder()
            Trainer(recipe, run=run, callbacks=[model]).fit()
            peak = lifetime_peak_bytes() - after_imports
            return Peak(peak, parameters=model.parameters, checkpointed=model.checkpointed)
        training = Training(open_session(recipe, run=run), recipe)
        budget = training.kit.parts()[1].budget
        for _ in range(STEPS if budget is None else BUDGET_STEPS):
            training.train_steps(0 if training.kit.stopped else 1)
    except StepError as error:
        return Peak(lifetime_peak_bytes() - after_imports, refusal=f"refused: {error.found}")
    peak = lifetime_peak_bytes() - after_imports
    if budget is None:
        return Peak(peak)
    slowdowns = [_time_slowdown(training, budget, index) for index in range(0 if training.kit.stopped else job.rounds)]
    return Peak(peak, checkpointed=len(budget.checkpointed), slowdowns=slowdowns)


class _ModelRecorder(Callback):
    """Records the size of a run's model and how many of its blocks are checkpointed."""

    parameters = checkpointed = 0

    def on_step_end(self, kit: Any, metrics: StepMetrics) -> None:
        from trainingkit.parallel.blocks import count_parameters

        self.parameters, budget = count_parameters(kit.local_model), kit.parts()[1].budget
        self.checkpointed = len(budget.checkpointed) if budget else 0


def _time_slowdown(training: Training, budget: MemoryBudget, trial_index: int) -> float:
    """Return the time of a step with the budget's activation checkpointing, relative to one without it."""
    seconds = {}
    for keep_all in (False, True) if trial_index % 2 else (True, False):
        with budget.without_checkpointing(keep_all):
            began_s = time.perf_counter()
            training.train_steps(1)
            seconds[keep_all] = time.perf_counter() - began_s
    return seconds[False] / seconds[True]


def make_recipe(name: str, folder: Path, more: tuple[str, ...] = ()) -> Recipe:
    """Build a benchmark recipe, writing its model configuration or data to `folder`."""
    from trainingkit.config.recipe import load_recipe

    if name in WHOLE_RUNS:
        text = folder / "text.txt"
        write_atomic(text, "".join(f"The square of {n} is {n * n}.\n" for n in range(2000)))
        own = (f"data.path='{text}'", f"sync.codec='{WHOLE_RUNS[name].codec}'")
        return load_recipe("finetune", [*COMMON, *WHOLE_RUN, *own, *more])
    config, settings = RECIPES[name]
    if config is not None:
        place = folder / config["model_type"]
        place.mkdir(parents=True, exist_ok=True)
        (place / "config.json").write_text(json.dumps(config), encoding="utf-8")
        settings = (f"model={{kind='hf', path='{place}', from_scratch=true}}", *settings)
    return load_recipe("default", ["workers=1", *COMMON, *settings, *more])


def images() -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Generate random training and validation images, since memory use does not depend on their content."""
    import numpy as np

    rng = np.random.default_rng(0)
    rows = [
        {"pixel_values": rng.standard_normal((3, SIDE, SIDE), dtype=np.float32), "labels": np.array(number % CLASSES)}
        for number in range(256)
    ]
    return rows[64:], rows[:64]


def summarize(settings: MemorySettings, measured: MemoryMeasurements | Result) -> Result:
    """Build the checks and one row per recipe. A budget that was not measured does not count as met."""
    if isinstance(measured, Result):
        return measured
    rows = [_recipe_row(name, measured) for name in settings.recipes if name in measured.unconstrained]
    worst_error = Interval.spanning([abs(row["error"]) for row in rows], max)
    share_met = sum(row.get("kept", 0) for row in rows) / len(settings.recipes)
    checks = []
    for name, peak in measured.unconstrained.items():
        if (run := WHOLE_RUNS.get(name)) is not None:
            size = peak.bytes / peak.parameters
            checks.append(make_check(run.check, size, f"<= {run.goal}", unit="bytes per parameter", bounds="one run"))
    checks += [
        make_check("peak_error", worst_error, "<= 0.1", bounds="smallest and largest over the recipes"),
        make_check("budget_kept", share_met, ">= 1", bounds="of all recipes"),
    ]
    if slowdowns := [ratio for peak in measured.constrained.values() for ratio in peak.slowdowns]:
        checks.append(make_check("budget_cost", median_interval(slowdowns), "<= 1.34"))
    facts = {"budget": {name: BUDGETS.get(name, BUDGET) for name in settings.recipes}}
    result = make_result("memory", checks=checks, rows=rows, facts=facts, notes=NOTES)
    return measured.limit.annotate(result, "recipes and budgets")


def _recipe_row(name: str, measured: MemoryMeasurements) -> dict[str, Any]:
    predicted, peak = measured.predicted[name], measured.unconstrained[name]
    parts = sorted(predicted.parts.items(), key=lambda part: -part[1])
    row = {
        "recipe": name,
        "predicted": format_bytes(predicted.bytes),
        "measured": format_bytes(peak.bytes),
        "error": round(predicted.bytes / peak.bytes - 1, 3),
        "most_of_it": ", ".join(f"{part} {format_bytes(size)}" for part, size in parts[:4]),
    }
    if (constrained := measured.constrained.get(name)) is None:
        return row
    row["budget"] = format_bytes(measured.budget(name))
    if constrained.refusal is not None:
        return row | {"peak_within_it": constrained.refusal, "kept": 0}
    return row | {
        "peak_within_it": format_bytes(constrained.bytes),
        "kept": int(constrained.bytes <= measured.budget(name)),
        "blocks_again": constrained.checkpointed,
        "cost": round(statistics.median(constrained.slowdowns), 2) if constrained.slowdowns else None,
    }


BENCHMARK = Benchmark(MemorySettings, measure, summarize, smallest="--recipe 'decoder, AdamW' --rounds 1")
