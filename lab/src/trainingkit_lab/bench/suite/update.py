"""Measure optimizer step time on large models, the overhead of `kit.step`, and 8-bit optimizer states.

Runs on the first GPU if there is one, otherwise on the CPU. Needs 6 GiB of memory for the largest model.

Examples:
  trainingkit bench update --json update.json
  trainingkit bench update --models vit-large --minutes 2 --seeds 1
  trainingkit bench update --models none --seeds 0 --minutes 1
  trainingkit bench update --busy 2 --minutes 2
"""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from trainingkit.cluster.contention import POLICY_VARIABLES
from trainingkit.cluster.machine import physical_cores
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import choose
from trainingkit.core.status import ProgressEstimator
from trainingkit_lab.bench import paired
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit_lab.bench.paired import Plan, Turns
from trainingkit_lab.bench.result import Result, describe_aa, make_check, make_result
from trainingkit_lab.bench.stats import mean_interval

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from trainingkit.data.batch import Batch

MODELS: dict[str, dict[str, Any]] = {
    "vit-large": {"kind": "vit", "hidden": 1024, "feed_forward": 4096, "layers": 24},
    "bert-large": {"kind": "bert", "hidden": 1024, "feed_forward": 4096, "layers": 24},
    "tiny": {"kind": "vit", "hidden": 64, "feed_forward": 128, "layers": 2},
}
"""Two published model sizes, and a tiny one for quick tests."""
NO_MODEL = "none"
UPDATES_SHARE, OVERHEAD_SHARE = 0.4, 0.2
"""The fractions of the time limit for the first two parts. The training runs get the remainder."""

RECIPE, RECIPE_8BIT = "recipe", "recipe, 8-bit states"
FUSED, FUSED_AGAIN, LOOP = "torch fused", "torch fused again", "loop over tensors"
CLIP_NORM = 1.0

PLAIN, PLAIN_AGAIN, KIT = "plain loop", "plain loop again", "kit.step"
TARGET_STEP_S, MAX_SAMPLES, TRIAL_STEPS = 0.030, 256, 12
SMALL_DECODER = (
    *("model.layers=2", "model.hidden=128", "model.feed_forward=352", "data.seq_len=64"),
    *("workers=1", "run.log_every=0", "precision.compute='fp32'"),
)
"""A decoder with about 0.4 M parameters, which processes a few hundred bytes of text in a 30 ms step."""

STATES = ("fp32", "fp32_again", "8bit")
PERTURBATION, TRAINING_STEPS, EVAL_SAMPLES = 1e-6, 160, 256
NOTES = ["Recipes use torch's fused optimizer kernel, so they can match its speed but not exceed it."]

DEFAULT, DEFAULT_AGAIN = "default threads", "default threads again"
BUSY_STEPS_PER_MINUTE = 25
BUSY_LOOP = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(10**6))"


class UpdateSettings(Settings):
    """The options of `bench update`."""

    models: tuple[Annotated[str, one_of([*MODELS, NO_MODEL])], ...] = ("vit-large", "bert-large")
    """Models to time, separated by commas: vit-large, bert-large, tiny; or none."""
    minutes: float = 4.5
    """Total time limit."""
    seeds: int = 3
    """Number of seeds for comparing 8-bit with fp32 optimizer states. 0 skips this comparison."""
    busy: int = Field(default=0, ge=0, le=256)
    """Instead of the other parts, compare the default with fixed thread counts beside this many busy processes."""


@dataclass(frozen=True)
class ModelUpdates:
    """The optimizer step times of one model, and the memory of its weights plus 8-bit optimizer states."""

    turns: Turns
    parameters: int
    bytes_per_parameter: float


@dataclass(frozen=True)
class UpdateMeasurements:
    """The measurements of `bench update`.

    Attributes:
        updates: The optimizer step times, by model.
        steps: The step times of `kit.step` and of a plain loop, with `step_samples` samples per step.
        losses: For each seed, the final loss with each of `STATES`.
    """

    updates: dict[str, ModelUpdates]
    steps: Turns
    step_samples: int
    losses: list[dict[str, float]]


def measure(settings: UpdateSettings, context: Context) -> UpdateMeasurements | Turns:
    """Time optimizer steps and `kit.step`, and compare 8-bit with fp32 optimizer states, all in this process."""
    began_s, total_s, pace = time.monotonic(), 60 * settings.minutes, ProgressEstimator(context.show)
    if settings.busy:
        return _time_thread_counts(settings.busy, total_s, pace)
    models, updates = [name for name in settings.models if name != NO_MODEL], {}
    for number, name in enumerate(models):
        pace(f"updates of {name}", 0.0)
        updates[name] = _time_updates(name, budget_s=total_s * UPDATES_SHARE / len(models))
        pace(f"updates of {name}", (number + 1) / len(models))
    with tempfile.TemporaryDirectory() as folder:
        pace("steps of 30 ms", 0.0)
        share = OVERHEAD_SHARE if models or settings.seeds else 1.0
        steps, samples = _time_steps(Path(folder), budget_s=total_s * share)
        losses = _compare_states(Path(folder), settings.seeds, total_s - (time.monotonic() - began_s), pace)
    return UpdateMeasurements(updates, steps, samples, losses)


def _time_updates(name: str, *, budget_s: float) -> ModelUpdates:
    """Time gradient clipping and AdamW in alternating trials, for a recipe's optimizer and PyTorch's implementations.

    To save memory, the contenders share parameters, gradients and fp32 moments. The first step of each is not timed.
    """
    import torch
    from torch import nn

    from trainingkit.device import find_cuda, synchronize

    device = torch.device("cuda" if find_cuda().count else "cpu")
    generator = torch.Generator(device).manual_seed(0)
    model = nn.ParameterList(
        nn.Parameter(torch.randn(shape, device=device, generator=generator).mul_(0.02)) for shape in _shapes(name)
    )
    for parameter in model:
        parameter.grad = torch.randn(parameter.shape, device=device, generator=generator)
    contenders, small = build_update_functions(model)

    def trial(contender: str) -> float:
        synchronize(device)
        began_s = time.perf_counter()
        contenders[contender]()
        synchronize(device)
        return time.perf_counter() - began_s

    for update in contenders.values():
        update()
    plan = Plan(FUSED, FUSED_AGAIN, (RECIPE,), (LOOP, RECIPE_8BIT), rounds=7, most_rounds=40, budget_s=budget_s)
    turns = paired.measure(plan, trial)
    count = sum(parameter.numel() for parameter in model)
    states = [value for state in small.state.values() for value in state.values() if isinstance(value, torch.Tensor)]
    total_bytes = sum(tensor.nbytes for tensor in [*model, *states])
    return ModelUpdates(turns, count, total_bytes / count)


def _shapes(name: str) -> list[tuple[int, ...]]:
    """Return the parameter shapes of the transformers architecture, without allocating it."""
    import torch
    from transformers import BertConfig, BertModel, ViTConfig, ViTModel

    sizes = MODELS[name]
    common = {
        "hidden_size": sizes["hidden"],
        "intermediate_size": sizes["feed_forward"],
        "num_hidden_layers": sizes["layers"],
        "num_attention_heads": sizes["hidden"] // 64,
    }
    with torch.device("meta"):
        model = ViTModel(ViTConfig(**common)) if sizes["kind"] == "vit" else BertModel(BertConfig(**common))
    return [tuple(parameter.shape) for parameter in model.parameters()]


def build_update_functions(model: nn.ParameterList) -> tuple[dict[str, Callable[[], None]], Optimizer]:
    """Return each contender's update function, and the optimizer with 8-bit states."""
    import torch

    from trainingkit.optim import OPTIMIZERS
    from trainingkit.sync.gradients.plain import SingleProcess

    own = choose(OPTIMIZERS, {"kind": "adamw"}, field="optimizer").build(model)
    small = choose(OPTIMIZERS, {"kind": "adamw", "states": "8bit"}, field="optimizer").build(model)
    groups = [{"params": group["params"], "weight_decay": group["weight_decay"]} for group in own.param_groups]
    settings = {name: own.param_groups[0][name] for name in ("lr", "betas", "eps")}
    fused = torch.optim.AdamW([dict(group) for group in groups], fused=True, **settings)
    loop = torch.optim.AdamW([dict(group) for group in groups], foreach=False, fused=False, **settings)
    for other in (fused, loop):
        other.state = own.state
    sync = SingleProcess(model)

    def recipe_update(optimizer: Optimizer) -> None:
        sync.clip(CLIP_NORM)
        optimizer.step()

    def torch_update(optimizer: Optimizer, *, foreach: bool | None) -> None:
        torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM, foreach=foreach)
        optimizer.step()

    return {
        RECIPE: lambda: recipe_update(own),
        RECIPE_8BIT: lambda: recipe_update(small),
        LOOP: lambda: torch_update(loop, foreach=False),
        **dict.fromkeys((FUSED, FUSED_AGAIN), lambda: torch_update(fused, foreach=None)),
    }, small


def _time_steps(folder: Path, *, budget_s: float) -> tuple[Turns, int]:
    """Time `kit.step` and an equivalent plain loop on one thread, and return the trials and their batch size."""
    from trainingkit.config.recipe import load_recipe
    from trainingkit.data.batch import eval_batches
    from trainingkit.trainer.kit import Kit
    from trainingkit.trainer.loss import call_model
    from trainingkit.trainer.session.session import open_session
    from trainingkit_lab.bench.training import ENDLESS_STEPS, build_model

    recipe = load_recipe("default", [*SMALL_DECODER, "run.threads=1", f"run.steps={ENDLESS_STEPS}", "step.clip_norm=0"])
    session, corpus = open_session(recipe, run=RunFolder(folder / "step")), recipe.data_section().open()
    samples = next(eval_batches(corpus.train, MAX_SAMPLES, limit=MAX_SAMPLES))
    with Kit(session, *build_model(recipe, corpus, session), recipe, data=corpus.info) as kit:
        steps = {name: _make_plain_step(*build_model(recipe, corpus, session)) for name in (PLAIN, PLAIN_AGAIN)}
        steps[KIT] = lambda batch: kit.step(call_model, batch)
        batch = _slice_for_target_time(steps[PLAIN], samples)

        def trial(name: str) -> float:
            return _seconds_per_step(steps[name], batch, TRIAL_STEPS)

        plan = Plan(PLAIN, PLAIN_AGAIN, (KIT,), rounds=12, budget_s=budget_s / (TRIAL_STEPS + 1))
        return paired.measure(plan, trial), len(next(iter(batch.values())))


def _make_plain_step(model: nn.Module, optimizer: Optimizer) -> Callable[[Batch], float]:
    from trainingkit.trainer.loss import call_model, find_loss

    def step(batch: Batch) -> float:
        loss = find_loss(call_model(model, batch))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
        return loss.item()

    return step


def _seconds_per_step(step: Callable[[Batch], float], batch: Batch, count: int) -> float:
    """Time `count` steps after an untimed one."""
    step(batch)
    began_s = time.perf_counter()
    for _ in range(count):
        step(batch)
    return (time.perf_counter() - began_s) / count


def _slice_for_target_time(step: Callable[[Batch], float], batch: Batch) -> Batch:
    """Return the slice of the batch whose step time is closest to 30 ms."""
    seconds: dict[int, float] = {}
    for size in (2**exponent for exponent in range(MAX_SAMPLES.bit_length())):
        seconds[size] = _seconds_per_step(step, {name: tensor[:size] for name, tensor in batch.items()}, 1)
        if seconds[size] > TARGET_STEP_S:
            break
    best = min(seconds, key=lambda size: abs(seconds[size] - TARGET_STEP_S))
    return {name: tensor[:best] for name, tensor in batch.items()}


def _compare_states(folder: Path, seeds: int, budget_s: float, pace: ProgressEstimator) -> list[dict[str, float]]:
    """Compare the losses with 8-bit and fp32 optimizer states. Later seeds are skipped if `budget_s` runs out.

    A second fp32 run, whose initial weights are perturbed by one part in a million, gives the noise level. Its loss
    differs by up to 1 %, so a few seeds can reveal only larger gaps.
    """
    began_s, losses = time.monotonic(), []
    for seed in range(seeds):
        if seed and (time.monotonic() - began_s) * (seed + 1) / seed > budget_s:
            break
        losses.append({})
        for number, states in enumerate(STATES):
            pace("trainings", (seed + number / len(STATES)) / seeds, seed=seed, states=states)
            losses[-1][states] = _final_loss(folder / f"{states}-{seed}", states, seed)
    return losses


def _final_loss(folder: Path, states: str, seed: int) -> float:
    import torch

    from trainingkit.config.recipe import load_recipe
    from trainingkit.data.batch import eval_batches
    from trainingkit.trainer.session.session import open_session
    from trainingkit_lab.bench.training import Training

    run = [f"run.steps={TRAINING_STEPS}", f"run.seed={seed}", "snapshot.every=0"]
    recipe = load_recipe("default", [*SMALL_DECODER, *run, f"optimizer.states='{states.removesuffix('_again')}'"])
    training = Training(open_session(recipe, run=RunFolder(folder)), recipe)
    with training.kit as kit:
        if states == "fp32_again":
            generator = torch.Generator().manual_seed(0)
            for parameter in kit.model.parameters():
                noise = torch.randn(parameter.shape, generator=generator).to(parameter.device)
                parameter.detach().mul_(1 + PERTURBATION * noise)
        training.train_steps(TRAINING_STEPS)
        return kit.evaluate(eval_batches(training.corpus.validation, recipe.batch.size, limit=EVAL_SAMPLES))["loss"]


def _time_thread_counts(busy: int, budget_s: float, pace: ProgressEstimator) -> Turns:
    """Time the default and fixed thread counts while `busy` processes load the CPU. Each trial is a new run."""
    from trainingkit.core.records import StepRecord
    from trainingkit.trainer.trainer import Trainer
    from trainingkit_lab.bench.workers import run_records

    cores, steps = physical_cores(), max(2, round(BUSY_STEPS_PER_MINUTE * budget_s / 60))
    fixed = {f"run.threads={count}": count for count in (1, max(1, cores // 2), max(1, cores - busy), cores)}
    common = [*SMALL_DECODER, "batch.size=8", "run.device=cpu", "snapshot.every=0", "eval.every=0", "eval.samples=8"]
    with contextlib.ExitStack() as stack:
        folder, numbers = stack.enter_context(tempfile.TemporaryDirectory()), itertools.count()

        def trial(name: str, steps: int = steps) -> float:
            own = [f"run.threads={fixed.get(name, 0)}", f"run.steps={steps}"]
            trainer = Trainer("default", [*common, *own], run=Path(folder, str(next(numbers))))
            with contextlib.redirect_stdout(io.StringIO()):
                return sum(record.step_s for record in run_records(trainer.fit().run, StepRecord))

        pace("thread counts", 0.0)
        trial(DEFAULT, steps=2)
        for _ in range(busy):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", BUSY_LOOP, str(os.getpid())]))
            stack.callback(process.kill)
        plan, began_s = Plan(DEFAULT, DEFAULT_AGAIN, tuple(fixed), budget_s=budget_s), time.monotonic()

        def has_time(_name: str) -> bool:
            pace("thread counts", done := min(1.0, (time.monotonic() - began_s) / budget_s))
            return done < 1.0

        return paired.measure(plan, trial, has_time=has_time)


def _summarize_thread_counts(busy: int, turns: Turns) -> Result:
    best = min(turns.seconds.keys() - {DEFAULT, DEFAULT_AGAIN}, key=turns.median_s)
    overriding = [name for name in ("OMP_NUM_THREADS", *POLICY_VARIABLES) if os.environ.get(name)]
    return make_result(
        "update",
        checks=[make_check("default_vs_best_threads", turns.ratio(DEFAULT, best), "<= 1.3")],
        rows=[{"part": "threads", "way": name, "median_s": turns.median_s(name)} for name in sorted(turns.seconds)],
        aa=describe_aa(turns.ratio(DEFAULT_AGAIN, DEFAULT), turns.rounds, DEFAULT),
        facts={"busy_processes": busy, "best_fixed": best},
        notes=[f"{name} is set, which changes the default. Unset it to measure the default." for name in overriding],
    )


def summarize(settings: UpdateSettings, measured: UpdateMeasurements | Turns) -> Result:
    """Build the checks and rows of all parts."""
    if isinstance(measured, Turns):
        return _summarize_thread_counts(settings.busy, measured)
    checks, rows, notes, steps = [], [], list(NOTES), measured.steps
    for name, updates in measured.updates.items():
        checks += [
            make_check(f"vs_torch_fused[{name}]", updates.turns.ratio(FUSED, RECIPE), ">= 1.0"),
            make_check(f"vs_loop[{name}]", updates.turns.ratio(LOOP, RECIPE), ">= 1.0"),
            make_check(
                f"bytes_per_parameter[{name}]", updates.bytes_per_parameter, "<= 7", unit="bytes", bounds="exact"
            ),
        ]
        for contender, seconds in updates.turns.seconds.items():
            median_s = updates.turns.median_s(contender)
            row = {"part": name, "way": contender, "median_s": median_s}
            rows.append(row | {"ns_per_parameter": 1e9 * median_s / updates.parameters, "turns": len(seconds)})
    checks.append(make_check("step_cost", steps.ratio(KIT, PLAIN), "<= 1.01"))
    rows += [{"part": "step", "way": name, "median_s": steps.median_s(name)} for name in (PLAIN, PLAIN_AGAIN, KIT)]
    for seed, losses in enumerate(measured.losses):
        rows.append({"part": "training", "way": f"seed {seed}", **{f"loss_{name}": losses[name] for name in STATES}})
    if measured.losses:
        gap = mean_interval([2 * loss["8bit"] / (loss["fp32"] + loss["fp32_again"]) - 1 for loss in measured.losses])
        checks.append(make_check("state_loss_gap", gap, "<= 0.005", bounds="90 % interval of the mean over seeds"))
        noise = statistics.fmean(abs(loss["fp32_again"] / loss["fp32"] - 1) for loss in measured.losses)
        notes.append(
            "Noise level: two fp32 runs whose initial weights differ by one part in a million end "
            f"{100 * noise:.2f} % apart."
        )
    aa = describe_aa(steps.ratio(PLAIN_AGAIN, PLAIN), steps.rounds, PLAIN)
    facts = {"models": ", ".join(measured.updates), "samples_of_a_step": measured.step_samples}
    return make_result("update", checks=checks, rows=rows, aa=aa, facts=facts, notes=notes)


BENCHMARK = Benchmark(UpdateSettings, measure, summarize, smallest="--models tiny --minutes 0.02 --seeds 0")
