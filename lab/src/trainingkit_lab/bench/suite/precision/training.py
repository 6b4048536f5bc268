"""Train two models in several precisions, and measure their loss, memory and step time.

The models are a byte-level decoder and a vision transformer, which train on the data of `bench.tasks`.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import cross_entropy
from torch.utils.flop_counter import FlopCounterMode

from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.core.files import cache_folder
from trainingkit.data.batch import Batch
from trainingkit.optim.small_states import SmallStates
from trainingkit.precision.build import build_compute
from trainingkit.precision.compute import ComputePrecision, choose_compute
from trainingkit.precision.matmuls import FORMATS, FakeQuantized, FormatOption
from trainingkit.precision.operands import LayerCall, OperandSamples
from trainingkit.precision.override import FormatOverride
from trainingkit.precision.policies import MEASURE_EVERY, FormatChange, MeasuredPolicy, hidden_linear_layers
from trainingkit.precision.section import PrecisionSection
from trainingkit.precision.updates import cast_weights, make_updates
from trainingkit_lab.bench.loop import StockLoop
from trainingkit_lab.bench.paired import shuffle_round
from trainingkit_lab.bench.stats import Interval, figure_interval
from trainingkit_lab.bench.tasks import LoadedTask, debian_folder
from trainingkit_lab.bench.tasks.decoder import DecoderTask
from trainingkit_lab.bench.tasks.resnet import CLASSES, FOLDER, PACKAGE, LoadedResnet, ResnetTask
from trainingkit_lab.bench.training import FixedBatchTraining, decoder_recipe, quiet_worker
from trainingkit_lab.bench.workers import Worker

CPU = torch.device("cpu")
HELD_OUT = 10_000
"""The number of validation images."""
RATE, WARMUP, DECAY = 1e-3, 20, 0.1
ROUNDS = 30
"""The number of timed steps per contender."""
FP32 = PrecisionSection(compute="fp32")
AUTO = PrecisionSection(compute="auto", emulate=True)
BF16_WEIGHTS = PrecisionSection(compute="bf16", weights="bf16")


@dataclass(frozen=True)
class PrecisionComparison:
    """The (model, seed, steps) combinations to train in both fp32 and automatic precision, and the model size."""

    scale: str
    pairs: list[tuple[str, int, int]]


@dataclass
class Pair:
    """One model trained in fp32 and in automatic precision, from the same weights and on the same batches.

    Attributes:
        fp32, auto: The final validation losses.
        low: The fraction of matmul FLOPs that ran in fp8.
        formats: The number of layers that ended in each format.
        moves: The number of format changes.
    """

    model: str
    seed: int
    fp32: float
    auto: float
    low: float
    formats: dict[str, int]
    moves: int

    @property
    def gap(self) -> float:
        """The relative increase of the loss over fp32."""
        return self.auto / self.fp32 - 1.0


@dataclass(frozen=True)
class SelectionTimes:
    """The CPU seconds of fp32 steps with and without automatic precision selection, per timing trial.

    Comparing whole steps captures every effect but is noisy. Timing only the selection code is precise but misses side
    effects such as cache misses. Both use process CPU time, so other programs have little influence.

    Attributes:
        plain: Steps without automatic precision.
        watched, sampled: Steps with automatic precision that do not, and that do, sample the matmul operands.
        inside_watched, inside_sampled: The part of those steps that the selection code took.
        every: One step in this many samples its operands.
    """

    plain: list[float]
    watched: list[float]
    sampled: list[float]
    inside_watched: list[float]
    inside_sampled: list[float]
    every: int = MEASURE_EVERY

    def step_cost(self) -> Interval:
        """Estimate the overhead of precision selection from paired step times, which cancels machine drift."""
        ratios = [np.divide(steps, self.plain).tolist() for steps in (self.watched, self.sampled)]
        return figure_interval(ratios, lambda watched, sampled: watched - 1.0 + (sampled - watched) / self.every)

    def inside_cost(self) -> Interval:
        """Estimate the overhead of precision selection from the time spent in its own code."""
        return figure_interval(
            [self.plain, self.inside_watched, self.inside_sampled],
            lambda plain, watched, sampled: watched / plain + (sampled - watched) / plain / self.every,
        )


@dataclass(frozen=True)
class Costs:
    """The decoder's memory and step times.

    Attributes:
        memory: Bytes by category, such as "activations", for fp32 and for low precision.
        bf16_speedups: Each trial's step time in fp32 divided by that in bf16. Empty if the CPU has no native bf16.
        facts: The description of each model and its data.
        auto_dtype: The dtype in which "auto" trains the decoder on this CPU.
    """

    memory: dict[str, dict[str, int]]
    selection: SelectionTimes
    bf16_speedups: list[float]
    facts: dict[str, Any]
    auto_dtype: str = "bf16"


def train_pairs(job: PrecisionComparison, worker: Worker) -> list[Pair]:
    """Train this worker's share of the models, each in fp32 and in automatic precision."""
    assigned, models, pairs = job.pairs[worker.rank :: worker.world_size], _open_models(job.scale), []

    def report(part: str, steps: int, step: int) -> None:
        worker.report(f"training in fp32 and auto: {part}", (len(pairs) + step / steps) / len(assigned))

    for name, seed, steps in assigned:
        pairs.append(train_pair(name, models[name], seed, steps, partial(report, f"{name}, seed {seed}", steps)))
    return pairs


def measure_costs(scale: str, worker: Worker) -> Costs:
    """Measure memory and time. No other worker may run meanwhile."""
    models = _open_models(scale)
    job, speedups = models["decoder"], []
    worker.report("memory", 0.0)
    memory = {"fp32": measure_memory(job, FP32, small=False), "few bits": measure_memory(job, BF16_WEIGHTS, small=True)}
    worker.report("overhead of precision selection", 0.0)
    selection = time_selection(job, ROUNDS)
    if has_fast_bf16():
        worker.report("bf16 against fp32", 0.0)
        steps = {name: Training(job, 0, PrecisionSection(compute=name), ROUNDS).train_step for name in ("fp32", "bf16")}
        seconds = _time_alternating(steps, ROUNDS, time.perf_counter)
        speedups = np.divide(seconds["fp32"], seconds["bf16"]).tolist()
    facts = {name: model.facts for name, model in models.items()}
    return Costs(memory, selection, speedups, facts, auto_dtype(scale, worker.folder) if speedups else "fp32")


def auto_dtype(scale: str, folder: Path) -> str:
    """Return the dtype that `trainingkit train` chooses for the decoder and its batch."""
    task = _decoder_task(scale)
    shape = {"layers": task.layers, "hidden": task.hidden, "feed_forward": task.feed_forward}
    overrides = {"batch.size": task.batch_size, "run.compile": "off"}
    recipe = decoder_recipe(folder, "auto", overrides, model=shape, seq=task.seq_len)
    with quiet_worker():
        return FixedBatchTraining(recipe).kit.session.compute


def _open_models(scale: str) -> dict[str, LoadedTask]:
    cache = cache_folder("tasks")
    return {"decoder": decoder(scale, cache), "vit": LoadedVit(scale, debian_folder(PACKAGE, FOLDER, cache))}


def decoder(scale: str, cache: Path) -> LoadedTask:
    """Create the job that trains a 0.84M-parameter byte decoder on Python's standard library."""
    return _decoder_task(scale).open(cache)


def _decoder_task(scale: str) -> DecoderTask:
    small = {"layers": 1, "hidden": 32, "feed_forward": 64, "seq_len": 16, "eval_windows": 8}
    return DecoderTask(**(small if scale == "tiny" else {}))


class LoadedVit(LoadedResnet):
    """Trains a transformers ViT with 0.2M parameters and 17 positions instead of the ResNet.

    Weight initialization is scaled to the model's width. The default of 0.02 suits a width of 2500. With it, a 240-step
    run would end while the loss is still falling fast, where noise dominates the comparison.
    """

    def __init__(self, scale: str, folder: Path) -> None:
        super().__init__(ResnetTask(batch_size=4 if scale == "tiny" else 32), folder)
        self._sizes = {"hidden_size": 64, "intermediate_size": 256, "num_hidden_layers": 4, "num_attention_heads": 4}
        if scale == "tiny":
            self._sizes = {name: 1 if "layers" in name else size // 4 for name, size in self._sizes.items()}
        self._initializer_range = self._sizes["hidden_size"] ** -0.5

    def build(self, seed: int) -> nn.Module:
        """Create the model from a seed."""
        from transformers import ViTConfig, ViTForImageClassification

        torch.manual_seed(seed)
        config = ViTConfig(
            image_size=28,
            patch_size=7,
            num_channels=1,
            num_labels=CLASSES,
            initializer_range=self._initializer_range,
            **self._sizes,
        )
        return ViTForImageClassification(config)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the cross-entropy of a batch."""
        return cross_entropy(model(pixel_values=batch["pixels"]).logits, batch["labels"])

    def evaluate(self, model: nn.Module) -> float:
        """Return the cross-entropy on the validation images."""
        return self.validation_loss(model, HELD_OUT)


class Training:
    """One model, its optimizer and its precision."""

    def __init__(self, job: LoadedTask, seed: int, section: PrecisionSection, steps: int) -> None:
        self.model = job.build(seed).train()
        self.compute = build_cpu_compute(section, self.model)
        self._job, self._seed = job, seed
        self._loop = StockLoop(
            self.model,
            torch.optim.AdamW(self.model.parameters(), lr=RATE, weight_decay=DECAY, betas=(0.9, 0.99)),
            loss=job.loss,
            forward_context=lambda: self.compute.forward(),  # noqa: PLW0108 (`_enable_selection` replaces `compute`)
            clip_norm=1.0,
            lr_factor=lambda step: min((step + 1) / WARMUP, 0.5 + 0.5 * math.cos(math.pi * min(1.0, step / steps))),
        )

    def train_step(self, number: int) -> int:
        """Run one step and return the number of layers that changed format."""
        loss = self._loop.step(self._job.batch(number, self._seed))
        return len(self.compute.after_step(loss.item(), committed=True))


def build_cpu_compute(section: PrecisionSection, model: nn.Module) -> ComputePrecision:
    """Build the precision policy of a single process on a CPU without native bf16."""
    usual, _ = choose_compute(section, CPU, cpu_has_bf16=False)
    return build_compute(section, usual, CPU, model, max_reduce=list, gather=lambda offer: [offer])


def train_pair(name: str, job: LoadedTask, seed: int, steps: int, report: Callable[[int], None]) -> Pair:
    """Train in fp32 and with `precision.compute = "auto"`, alternating between them at each step."""
    plain, auto = (Training(job, seed, section, steps) for section in (FP32, AUTO))
    shares = flop_shares(job, job.build(seed))
    low, moves = 0.0, 0
    for step in range(steps):
        formats = auto.compute.formats()
        low += sum(shares[layer] for layer, chosen in formats.items() if chosen == "fp8") / steps
        plain.train_step(step)
        moves += auto.train_step(step)
        report(step)
    losses = {"fp32": job.evaluate(plain.model.eval()), "auto": job.evaluate(auto.model.eval())}
    return Pair(name, seed, **losses, low=low, formats=dict(Counter(auto.compute.formats().values())), moves=moves)


def flop_shares(job: LoadedTask, model: nn.Module) -> dict[str, float]:
    """Return each inner layer's fraction of a step's total matmul FLOPs, including attention."""
    work: dict[str, float] = {}

    def count(name: str, layer: nn.Module, args: tuple[Any, ...]) -> None:
        assert isinstance(layer, nn.Linear)
        work[name] = work.get(name, 0.0) + 6.0 * args[0].numel() * layer.out_features  # forward, and two in backward

    layers = hidden_linear_layers(model)
    handles = [layer.register_forward_pre_hook(partial(count, name)) for name, layer in layers.items()]
    with FlopCounterMode(display=False) as counter, sdpa_kernel(SDPBackend.MATH):
        job.loss(model, job.batch(0, 0)).backward()
    for handle in handles:
        handle.remove()
    return {name: flops / counter.get_total_flops() for name, flops in work.items()}


def measure_memory(job: LoadedTask, section: PrecisionSection, *, small: bool) -> dict[str, int]:
    """Return the bytes used by each category in the second step. `small` selects 8-bit optimizer states."""
    model = job.build(0).train()
    cast_weights(model, section.weights)
    optimizer: torch.optim.Optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    optimizer = SmallStates(optimizer) if small else optimizer
    names = {parameter: name for name, parameter in model.named_parameters()}
    updates = make_updates(optimizer, names, weights=section.weights, seed=0, notify=lambda _: None) or optimizer
    compute, saved_bytes = build_cpu_compute(section, model), dict[int, int]()

    def count(saved: Tensor) -> Tensor:
        saved_bytes[saved.untyped_storage().data_ptr()] = saved.untyped_storage().nbytes()  # Views count once.
        return saved

    for step in range(2):
        optimizer.zero_grad()
        saved_bytes.clear()
        with torch.autograd.graph.saved_tensors_hooks(count, lambda saved: saved), compute.forward():
            loss = job.loss(model, job.batch(step, 0))
        loss.backward()
        updates.step()
    weights = {parameter.untyped_storage().data_ptr() for parameter in model.parameters()}
    state = (value for each in optimizer.state.values() for value in each.values() if isinstance(value, torch.Tensor))
    return {
        "activations": sum(size for address, size in saved_bytes.items() if address not in weights),
        "weights": sum(each.nbytes for each in model.parameters()),
        "gradients": sum(each.grad.nbytes for each in model.parameters() if each.grad is not None),
        "optimizer": sum(tensor.nbytes for tensor in state),
    }


class _Stopwatch:
    """Accumulates the CPU time spent in its context. `laps` holds the total of each trial."""

    def __init__(self) -> None:
        self.laps: list[float] = []
        self._sum = self._began = 0.0

    def __enter__(self) -> None:
        self._began = time.process_time()

    def __exit__(self, *_: object) -> None:
        self._sum += time.process_time() - self._began

    def lap(self) -> None:
        """Record the current total and reset it."""
        self.laps.append(self._sum)
        self._sum = 0.0


class _TimedSamples(OperandSamples):
    """Times the sampling of operands in the forward and backward passes."""

    def __init__(self, watch: _Stopwatch) -> None:
        super().__init__()
        self._watch = watch

    def add(self, call: LayerCall, name: str, values: torch.Tensor) -> None:
        """Sample an operand and time the call."""
        with self._watch:
            super().add(call, name, values)


class _TimedCompute(ComputePrecision):
    """Times the format selection that runs between steps."""

    watch: _Stopwatch

    def after_step(self, loss: float, *, committed: bool) -> list[FormatChange]:
        """Update the formats and time the call."""
        with self.watch:
            return super().after_step(loss, committed=committed)


def _time_alternating(
    contenders: Mapping[str, Callable[[int], object]], rounds: int, clock: Callable[[], float]
) -> dict[str, list[float]]:
    """Return each contender's trial times, after one warm-up trial."""
    seconds: dict[str, list[float]] = {name: [] for name in contenders}
    for number in range(rounds + 1):
        for name in shuffle_round(list(contenders), number, seed=0):
            began = clock()
            contenders[name](number)
            if number:
                seconds[name].append(clock() - began)
    return seconds


def time_selection(job: LoadedTask, rounds: int) -> SelectionTimes:
    """Time steps with and without automatic precision selection. All steps compute in fp32, to isolate its overhead."""
    trainings = {name: Training(job, 0, FP32, rounds) for name in ("plain", "watched", "sampled")}
    watches = {name: _enable_selection(trainings[name], always=name == "sampled") for name in ("watched", "sampled")}

    def timed_step(name: str, number: int) -> None:
        trainings[name].train_step(number)
        if name in watches:
            watches[name].lap()

    seconds = _time_alternating({name: partial(timed_step, name) for name in trainings}, rounds, time.process_time)
    inside = [watch.laps[1:] for watch in watches.values()]
    return SelectionTimes(seconds["plain"], seconds["watched"], seconds["sampled"], inside[0], inside[1])


def _enable_selection(training: Training, *, always: bool) -> _Stopwatch:
    """Enable precision selection with thresholds that always choose fp32, and return the stopwatch that times it."""
    watch = _Stopwatch()
    overrides = {name: FormatOverride(layer, CPU) for name, layer in hidden_linear_layers(training.model).items()}
    options = [FormatOption("fp8", FakeQuantized(FORMATS["fp8"])), FormatOption("fp32")]
    policy = MeasuredPolicy(
        overrides,
        options,
        "fp32",
        max_reduce=list,
        least_db=1e9,
        is_measured=lambda _: always,
        make_sampler=lambda: _TimedSamples(watch),
    )
    training.compute = compute = _TimedCompute("fp32", CPU, training.model, overrides=overrides, policy=policy)
    compute.watch = watch
    return watch
