"""Predict a rank's peak memory in each phase of a run, before launch.

The prediction adds up:

- The tensors that do not depend on the batch (`trainer.memory.footprint`).
- Activations and other temporaries, from a few steps on fake tensors (`trainer.memory.traced_run`).
- On a CPU, heap fragmentation (`trainer.memory.allocations`).
- On the host, the resident memory of the imports, of the libraries' code and workspaces, and of the opened dataset.

On a GPU only tensors count, as in `torch.cuda.max_memory_allocated`.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import nn

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.cluster.peak_memory import process_bytes
from trainingkit.codec import Codec
from trainingkit.compat.tensors import fake_tensor_mode
from trainingkit.config.compatibility import check_compatibility, checkpointing_mode
from trainingkit.config.recipe import Recipe
from trainingkit.core.errors import ModelError, TrainingKitError
from trainingkit.core.logging import LOG
from trainingkit.core.units import format_bytes
from trainingkit.data.batch import eval_batches, sample_length
from trainingkit.data.contract import Corpus
from trainingkit.kernels import layers as kernels
from trainingkit.optim.small_states import SmallStates
from trainingkit.sync.auto.levels import PLAIN
from trainingkit.sync.codec_setting import parse_setting
from trainingkit.sync.section import SyncSection
from trainingkit.trainer.memory.accounting import GRADIENTS, NOTHING_FROZEN, PROCESS, FrozenBytes
from trainingkit.trainer.memory.allocations import AllocationTracer, worker_heap
from trainingkit.trainer.memory.budget import retains_freed_memory
from trainingkit.trainer.memory.footprint import Footprint, Phases, build_on_meta, footprints
from trainingkit.trainer.memory.traced_run import TracedRun
from trainingkit.trainer.memory_model import MemoryModel, device_capacity, initial_codec
from trainingkit.trainer.setup.global_batch import ModelCosts, micro_batch_limit
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import cast_for_prediction, has_large_compact_base, predicted_compute
from trainingkit.trainer.worker_memory import require_free_memory

LIBRARIES, DATA = "libraries", "data"
TRACED_STEPS = 4
"""Number of traced steps. The heap barely grows after that."""
FALLBACK_BATCH_SIZES = (2, 4)
"""Batch sizes for models that do not run on fake tensors. BatchNorm needs at least two samples."""
FAKE_TENSOR_METHOD = "tracing a few steps with fake tensors"


@dataclass(frozen=True)
class Prediction:
    """The predicted memory of the rank that needs the most, in bytes.

    Args:
        phases: The memory that each phase adds on the training device at its peak, by category.
        host_phases: The same for the host of a GPU run; empty on a CPU.
        process: The process overhead; 0 on a GPU.
        how: A description of the prediction method.
        blocks: Number of blocks that support activation checkpointing.
        micro_batch: The samples in the micro-batch that was traced.
        frozen: The frozen part of the parameters.
        tokens: The length of the longest sample, or 0 if samples are not text.
    """

    phases: Phases
    host_phases: Phases
    process: int
    how: str
    blocks: int
    micro_batch: int = 1
    frozen: FrozenBytes = NOTHING_FROZEN
    tokens: int = 0

    @property
    def parts(self) -> Mapping[str, int]:
        """The bytes by category in the largest phase."""
        return max(self.phases.values(), key=Counter.total)

    @property
    def host(self) -> int:
        """Peak host memory of a GPU run; 0 on a CPU."""
        return max(map(Counter.total, self.host_phases.values()), default=0)

    @property
    def peak(self) -> int:
        """Peak memory without the process overhead."""
        return sum(self.parts.values())

    @property
    def total(self) -> int:
        """Peak memory including the process overhead, which is what `memory.budget` limits."""
        return self.process + self.peak


def predict(
    recipe: Recipe, *, ranks: int, device: torch.device, checkpointed: bool = False, hosts: int = 1
) -> Prediction:
    """Predict the memory of one rank without launching workers. This process retains freed memory afterwards.

    Args:
        ranks: The number of ranks on all `hosts` together.
        checkpointed: Whether to checkpoint all blocks and use the smallest automatic micro-batches.

    Raises:
        ConfigError: If the settings cannot run on this number of ranks.
        ModelError: If the model fails to run a step.
    """
    check_compatibility(recipe, world_size=ranks)
    degrees, on_gpu = recipe.degrees(ranks), device.type != "cpu"
    process = _resident_bytes()
    small = recipe.optimizer.get("states") == "8bit"
    make_codec = partial(_make_codec, recipe.sync, degrees.replicate)
    measured = Counter({PROCESS: process} if on_gpu else {LIBRARIES: _library_overhead(make_codec, small_states=small)})
    before = _resident_bytes()
    corpus: Corpus = open_data(recipe, fixed_length=True)
    measured[DATA] = max(0, _resident_bytes() - before)
    if checkpointed and recipe.batch.global_size is not None and not recipe.parallel.spreads:
        recipe = recipe.with_batch_size(1, accumulate=-(-recipe.batch.global_size // degrees.data_ranks))
    recipe = _with_largest_micro_batch(recipe, corpus, degrees.data_ranks, device)
    tracing = _RecipeTracer(recipe, corpus, device, "full" if checkpointed else checkpointing_mode(recipe))
    count = partial(footprints, recipe=recipe, info=corpus.info, degrees=degrees, on_gpu=on_gpu, hosts=hosts)
    try:
        before = _resident_bytes()
        shares = count(model := build_on_meta(tracing.build))
        if not on_gpu:
            _load_layer_kernels(recipe, model)
        measured[LIBRARIES] += max(0, _resident_bytes() - before)
        traces, how = [tracing.on_fake_tensors(each) for each in shares], FAKE_TENSOR_METHOD
    except TrainingKitError:
        raise
    except Exception as error:
        LOG.debug("tracing with fake tensors failed", exc_info=error)
        _check_free_memory(recipe, corpus, tracing.build)
        with _as_model_error():
            shares = count(model := tracing.build())
            traces = [tracing.extrapolate(each) for each in shares]
        how = f"steps on two and four samples, because this model does not run on fake tensors ({type(error).__name__})"
    phases = _pick_largest_rank([_combine(each.device, trace) for each, trace in zip(shares, traces, strict=True)])
    host = _pick_largest_rank([each.host for each in shares]) if on_gpu else phases
    host = {phase: parts + measured for phase, parts in host.items()}
    blocks = max(len(each.share.blocks) for each in shares)
    memory = (phases, host, 0) if on_gpu else (host, {}, process)
    return Prediction(*memory, how, blocks, recipe.batch.size, FrozenBytes.of(model, recipe), corpus.info.seq_len or 0)


def _with_largest_micro_batch(recipe: Recipe, corpus: Corpus, replicas: int, device: torch.device) -> Recipe:
    """Replace `batch.global` with the micro-batches that a rank forms from the longest samples."""
    if recipe.batch.global_size is None or recipe.parallel.spreads:
        return recipe.with_equal_batches(replicas)
    try:
        model = build_on_meta(lambda: recipe.build_model(corpus.info, weights=False))
    except Exception:  # The prediction reports this failure, or works around it.
        return recipe.with_equal_batches(replicas)
    costs = ModelCosts.of_model(model, recipe)
    cast_for_prediction(model, recipe, on_gpu=(on_gpu := device.type != "cpu"))
    compute = predicted_compute(recipe, on_gpu=on_gpu, model=model)
    memory = MemoryModel.of(model, recipe, ranks=replicas, on_gpu=on_gpu, compute=compute)
    room = device_capacity(recipe, device, min(replicas, recipe.workers)) - memory.frozen - memory.training_state
    limit, share = micro_batch_limit(recipe, costs, model, device), -(-recipe.batch.global_size // replicas)
    if not recipe.batch.has_size:
        checkpointed = memory.activations.blocks if recipe.parallel.recompute == "full" else 0
        limit = replace(limit, fitting=memory.activations.max_tokens(room, checkpointed))
    sample = next(eval_batches(corpus.train, 1, limit=1))
    groups = limit.group([sample_length({name: value[0].numpy() for name, value in sample.items()})] * share)
    return recipe.with_batch_size(max(map(len, groups)), accumulate=len(groups))


def _combine(counted: Phases, traced: Phases) -> Phases:
    """Add the traced memory. Only the trace shows how many gradients exist at the moment of the peak."""
    return {phase: Counter({**parts, GRADIENTS: 0}) + traced.get(phase, Counter()) for phase, parts in counted.items()}


def _pick_largest_rank(ranks: list[Phases]) -> Phases:
    return max(ranks, key=lambda phases: max(map(Counter.total, phases.values())))


class _RecipeTracer:
    """Traces a recipe on its first batch."""

    def __init__(self, recipe: Recipe, corpus: Corpus, device: torch.device, checkpointing: str) -> None:
        self._recipe, self._info, self._device, self._checkpointing = recipe, corpus.info, device, checkpointing
        self._on_gpu = device.type != "cpu"
        self._sample = next(eval_batches(corpus.train, recipe.batch.size, limit=recipe.batch.size))

    def build(self) -> nn.Module:
        """Build the recipe's model in its training dtype, without loading weights."""
        model = self._recipe.build_model(self._info, weights=False)
        cast_for_prediction(model, self._recipe, on_gpu=self._on_gpu)
        return model

    def on_fake_tensors(self, footprint: Footprint) -> Phases:
        """Trace the full batch without using memory for it."""
        model = build_on_meta(self.build)
        retains = not (self._on_gpu or self._recipe.parallel.spreads) and retains_freed_memory(self._recipe, model)
        compute = predicted_compute(self._recipe, on_gpu=False, model=model)
        retains = retains and not has_large_compact_base(model, compute)
        with fake_tensor_mode(), AllocationTracer(worker_heap() if retains else None, on_gpu=self._on_gpu) as tracer:
            run = TracedRun(tracer, model, self._recipe, footprint, self._device, self._checkpointing)
            return run.run(self._sample, TRACED_STEPS if retains else 2)

    def extrapolate(self, footprint: Footprint) -> Phases:
        """Measure real micro-batches of two and four samples and extrapolate, ignoring fragmentation."""
        parallel = self._recipe.parallel
        low, high = (size * (parallel.micro_batches if parallel.pipeline > 1 else 1) for size in FALLBACK_BATCH_SIZES)
        small_batch, large_batch = self._trace_real_samples(footprint, low), self._trace_real_samples(footprint, high)
        rows = (self._recipe.batch.size - low) / (high - low)
        return {
            phase: +Counter(
                {name: round(parts[name] + rows * (size - parts[name])) for name, size in large_batch[phase].items()}
            )
            for phase, parts in small_batch.items()
        }

    def _trace_real_samples(self, footprint: Footprint, count: int) -> Phases:
        model = self.build()
        sample = {name: value[torch.arange(count) % len(value)] for name, value in self._sample.items()}  # may repeat
        with AllocationTracer(on_gpu=self._on_gpu) as tracer:
            run = TracedRun(tracer, model, self._recipe, footprint, self._device, self._checkpointing)
            return run.run(sample, 2, separate_peaks=True)  # the whole batch may peak at another moment


@contextlib.contextmanager
def _as_model_error() -> Iterator[None]:
    try:
        yield
    except TrainingKitError:
        raise
    except Exception as error:
        raise ModelError(
            f"The model cannot take a step: {error}",
            field="model",
            found=type(error).__name__,
            expected="a model that accepts a batch as keyword arguments and returns a loss",
            next_step="Try it with: trainingkit train --workers 1 --set run.steps=1",
        ) from error


def _check_free_memory(recipe: Recipe, corpus: Corpus, build: Callable[[], nn.Module]) -> None:
    """Raise ConfigError before building the model if a real step would not fit in free memory."""
    if not recipe.model_section().parameter_count(corpus.info):
        return
    model = build_on_meta(build).float()  # It is built in fp32 before it is cast.
    memory = MemoryModel.of(model, recipe, ranks=1, on_gpu=False, compute="fp32")
    needed = sum(each.nbytes for each in model.parameters()) + memory.gradients + memory.states
    require_free_memory(
        needed,
        "This model does not run on fake tensors, and is too large to measure on this machine.",
        field="model",
        found=f"at least {format_bytes(needed)} for parameters, gradients and states",
        next_step="Run this on a machine with more memory, or with a smaller model of the same kind.",
    )


def _make_codec(section: SyncSection, replicas: int) -> Codec | None:
    """Return the initial codec of a CPU run, or None if it does not compress."""
    codec = initial_codec(section, on_gpu=False).codec
    if replicas == 1 or codec == PLAIN:
        return None
    return Codec(parse_setting(codec).message_codec)


def _library_overhead(make_codec: Callable[[], Codec | None], *, small_states: bool) -> int:
    """Measure the one-time memory of a first matmul, backward pass and update: threads, workspaces and code.

    The tensors have the size of a typical layer, beyond which workspaces stop growing.

    Args:
        make_codec: Creates the codec, whose kernels load a compiler.
        small_states: Whether 8-bit optimizer states are used. Their kernels load the compiler too.
    """
    before = _resident_bytes()
    weight = torch.zeros(1024, 1024, requires_grad=True)
    (torch.zeros(2048, 1024) @ weight).sum().backward()
    torch.optim.AdamW([weight], fused=True).step()
    if small_states:
        optimizer = SmallStates(torch.optim.AdamW([weight]))
        optimizer.step()  # Allocates the states.
        optimizer.step()  # Runs the compiled kernels.
    codec = make_codec()
    if codec is not None:
        codec.warm()
    convolution = torch.nn.Conv2d(3, 64, 3)
    convolution(torch.zeros(4, 3, 32, 32)).sum().backward()
    del weight, convolution
    return max(0, _resident_bytes() - before)


def _load_layer_kernels(recipe: Recipe, model: nn.Module) -> None:
    """Load the compiler of the CPU kernels if a run would, so that its memory is measured."""
    is_fused = recipe.run.fused_kernels != "off" and recipe.model.get("kind") == "hf"
    is_wide = getattr(getattr(model, "config", None), "hidden_size", 0) >= kernels.MIN_WIDTH
    is_wanted = is_fused and is_wide and kernels.are_enabled(recipe.run.fused_version)
    if is_wanted and predicted_compute(recipe, on_gpu=False, model=model) == "fp32":
        kernels.are_available()


def _resident_bytes() -> int:
    return_free_pages()
    return process_bytes().get("VmRSS", 0)
