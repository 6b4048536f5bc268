"""Break down a rank's memory use, and suggest settings that reduce it, with their savings and costs.

`trainingkit memory`, the error for an exceeded budget and the out-of-memory error all use these suggestions.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.cluster.machine import staging_limit
from trainingkit.cluster.peak_memory import peak_bytes, process_bytes
from trainingkit.compat.parallel import local_bytes
from trainingkit.config.changed_settings import LOCKED
from trainingkit.config.compatibility import allows_layout
from trainingkit.config.local_settings import covered_by
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.config.sections import NO_BALANCE
from trainingkit.core.errors import OutOfMemory, TrainingKitError, is_out_of_memory
from trainingkit.core.units import format_bytes
from trainingkit.models.deferred import StreamedTensor
from trainingkit.models.quantization import quantizable_layers
from trainingkit.models.streaming import weight_stream
from trainingkit.optim.small_states import supports_small_states
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.trainer.memory_model import PACKED_BYTES, MemoryModel, ParameterBytes, device_capacity, streams_weights

PARAMETERS, GRADIENTS, STATES = "parameters", "gradients", "optimizer states"
ACTIVATIONS = "activations"
EXCHANGE = "exchange buffers"
PROCESS = "the process itself"
MAX_REMEDIES = 3
MIN_SAVING = 0.03
"""Remedies that save less than this fraction of all memory are listed last."""
QUANTIZABLE_OPTIMIZERS = ("adamw", "sgd")
"""Optimizers that support 8-bit states."""
QUANTIZED_STATE_RATIO = 0.26
"""Size of an 8-bit state, including its scales, relative to fp32."""
MIN_LENGTH, LENGTH_STEP = 32, 16
"""The shortest `data.seq_len` that is advised, and the number that it is a multiple of."""
BALANCE_ADVICE = (
    "If other ranks have free memory, balance = 'auto' gives this rank a smaller part of each batch. This needs "
    "trainingkit's Loader, or a DataLoader with a DistributedSampler."
)


@dataclass(frozen=True)
class FrozenBytes:
    """The frozen part of a rank's parameters.

    Args:
        streamable: The most that streaming can keep off the device.
        bf16_share, nf4_share: The fraction that bf16 weights and a 4-bit base would save.
        dequantized: What a 4-bit base adds for its largest matrix, in fp32 and in the compute dtype.
    """

    total: int = 0
    streamable: int = 0
    bf16_share: float = 0.0
    nf4_share: float = 0.0
    dequantized: int = 0

    @classmethod
    def of(cls, model: nn.Module, config: KitConfig) -> FrozenBytes:
        """Measure the frozen weights of a model in its training dtypes, assuming that a mesh shards them evenly."""
        sizes = ParameterBytes(model, config)
        frozen = [each for each in model.parameters() if not each.requires_grad]
        total, weights, ranks = sizes.weights(frozen), [], 1
        in_fp32 = sizes.weights(each for each in frozen if each.dtype == torch.float32 and each not in sizes.quantized)
        if isinstance(config, Recipe):
            ranks = config.parallel.replica_ranks
            if config.lora.rank and not config.quantization and config.model_section().is_pretrained():
                weights = [model.get_parameter(f"{name}.weight") for name in quantizable_layers(model)]
        dequantized = 6 * max((each.numel() for each in weights), default=0)
        packing = sizes.weights(weights) - PACKED_BYTES * sum(each.numel() for each in weights)
        return cls(
            total // ranks, sizes.streamable(), in_fp32 / 2 / max(1, total), packing / max(1, total), dequantized
        )


NOTHING_FROZEN = FrozenBytes()


class MemoryAccounting:
    """Attributes a loop's memory to categories. Create it before the first step, to get a clean baseline.

    Args:
        ranks: The world size.
        local_model: The module that holds this rank's parameter shards. Defaults to `model`.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        device: torch.device,
        config: KitConfig,
        *,
        ranks: int,
        local_model: nn.Module | None = None,
    ) -> None:
        self._model = model
        # The parameters are listed now, because FSDP swaps them during a step.
        self._parameters = list((model if local_model is None else local_model).parameters())
        self._optimizer = optimizer
        self._device = device
        self._config = config
        self._ranks = ranks
        on_host = device.type == "cpu"
        if on_host:
            return_free_pages()  # exclude memory freed by an earlier loop
        self._process = max(0, process_bytes().get("VmRSS", 0) - sum(self._tensors().values())) if on_host else 0

    def parts(self, peak: int) -> dict[str, int]:
        """Return bytes per category, largest first. Unexplained memory counts as activations."""
        sizes = self._tensors() | {PROCESS: self._process}
        if self._config.frees_gradients_early and sizes[STATES] and not sizes[GRADIENTS]:
            sizes[GRADIENTS] = local_bytes(each for each in self._parameters if each.requires_grad)
        sizes[ACTIVATIONS] = max(0, peak - sum(sizes.values()))
        return dict(sorted(sizes.items(), key=lambda part: -part[1]))

    def _tensors(self) -> dict[str, int]:
        """Return the bytes of parameters, gradients and optimizer states."""
        states = [value for state in self._optimizer.state.values() for value in state.values()]
        stream = weight_stream(self._model)
        resident = local_bytes(each for each in self._parameters if not isinstance(each, StreamedTensor))
        return {
            PARAMETERS: resident + (stream.working_bytes + stream.cached_bytes if stream else 0),
            GRADIENTS: local_bytes(each.grad for each in self._parameters if each.grad is not None),
            STATES: local_bytes(value for value in states if isinstance(value, torch.Tensor)),
        }

    def staging_bytes(self) -> int:
        """Return an upper bound on the device memory that snapshots will keep for staging."""
        if self._device.type != "cpu":
            return 0
        config, tensors = self._config, self._tensors()
        limit = staging_limit(config.snapshot.staging, on_gpu=False, budgeted=config.memory.budget is not None)
        return min(limit, tensors[PARAMETERS] + tensors[STATES])

    def format_breakdown(self, peak: int) -> str:
        """Format the breakdown as one line."""
        return ", ".join(f"{name} {format_bytes(size)}" for name, size in self.parts(peak).items() if size)

    def advice(self, peak: int, *, missing: int = 0, tokens: int = 0) -> str:
        """Describe the three cheapest ways to reduce memory use.

        Args:
            missing: The bytes to save, if that is known.
            tokens: The length of a sample that did not fit even alone.
        """
        config, parts, on_gpu = self._config, self.parts(peak), self._device.type != "cpu"
        trainable = [each for each in self._parameters if each.requires_grad]
        trained = local_bytes(trainable)
        parts[GRADIENTS] = parts[GRADIENTS] or trained  # The first step may have failed before backward.
        if not parts[STATES] and type(self._optimizer).__name__ in ("AdamW", "Adam"):
            parts[STATES] = 2 * trained
        frozen = replace(FrozenBytes.of(self._model, config), total=parts[PARAMETERS] - trained, streamable=0)
        checkpoints_itself = on_gpu and isinstance(config, Recipe) and not config.parallel.spreads
        remedies = find_remedies(
            parts,
            config,
            ranks=self._ranks,
            blocks=0 if checkpoints_itself else len(model_blocks(self._model, outline_model(self._model))),
            missing=missing,
            limit=device_capacity(config, self._device, 1) if on_gpu else None,
            small_states=supports_small_states(self._optimizer),
            frozen=frozen,
        )
        if tokens and isinstance(config, Recipe):
            remedies.sort(key=lambda remedy: -remedy.saves)  # The shortfall is unknown.
            remedies = [*self._truncation_remedy(config, tokens), *remedies][:MAX_REMEDIES]
        return format_remedies(remedies, started=isinstance(config, Recipe))

    def _truncation_remedy(self, recipe: Recipe, tokens: int) -> Iterator[Remedy]:
        """Yield a remedy with a `data.seq_len` that fits even in fp32 and is at most half of `tokens`."""
        on_gpu = self._device.type != "cpu"
        memory = MemoryModel.of(self._model, recipe, ranks=self._ranks, on_gpu=on_gpu, compute="fp32")
        room = device_capacity(recipe, self._device, 1) - memory.streamed_minimum - memory.training_state
        most = memory.activations.max_tokens(room, memory.activations.blocks)
        if length := shorter_length(recipe, min(most, tokens // 2)):
            saved = min(room, memory.minimum(tokens) - memory.minimum(length))
            yield Remedy(length_settings(recipe, length), saved, "longer samples are cut")

    def explain_error(self, error: BaseException) -> BaseException:
        """Convert an allocation failure to `OutOfMemory` with a breakdown and remedies.

        Other errors are returned unchanged. The explanation is also added as a note to the original error, for scripts
        that catch it.
        """
        if isinstance(error, TrainingKitError) or not is_out_of_memory(error):
            return error
        peak = peak_bytes(self._device)
        first_line = (str(error).strip() or "no memory left").splitlines()[0]
        explanation = OutOfMemory(
            "A worker ran out of memory.",
            field="memory",
            found=f"{format_bytes(peak)} in use: {self.format_breakdown(peak)} ({first_line})",
            expected="enough memory for these and for the next operation",
            next_step=self.advice(peak) + (f"\n             {BALANCE_ADVICE}" if self._may_be_balanced() else ""),
        )
        error.add_note(str(explanation))
        explanation.__cause__ = error  # Keep the original traceback for the log.
        return explanation

    def _may_be_balanced(self) -> bool:
        """Return whether enabling `balance` could move samples from this rank to others."""
        is_model_parallel = isinstance(self._config, Recipe) and self._config.parallel.spreads
        return self._ranks > 1 and self._config.balance == NO_BALANCE and not is_model_parallel


@dataclass(frozen=True)
class Remedy:
    """One change that reduces memory use.

    Args:
        settings: Recipe overrides as `section.key=value`; empty if it applies to scripts only.
        saves: Approximate bytes saved.
        costs: A description of the trade-off.
        in_script: The equivalent change in a user's own script.
    """

    settings: tuple[str, ...]
    saves: int
    costs: str
    in_script: str = ""

    @property
    def sentence(self) -> str:
        """The suggestion as shown to the user."""
        change = self.in_script or " ".join(f"--set {setting}" for setting in self.settings)
        return f"{change} saves about {format_bytes(self.saves)}: {self.costs}."


def find_remedies(
    parts: Mapping[str, int],
    config: KitConfig,
    *,
    ranks: int,
    blocks: int,
    missing: int = 0,
    limit: int | None = None,
    small_states: bool = True,
    frozen: FrozenBytes = NOTHING_FROZEN,
    tokens: int = 0,
) -> list[Remedy]:
    """Return the three cheapest remedies.

    Args:
        parts: Current bytes per category.
        blocks: Number of blocks that could still be checkpointed.
        missing: Bytes that must be saved. Remedies that save enough come first.
        limit: The value to suggest for `memory.budget`. None suggests somewhat less than the current use.
        small_states: Whether the optimizer of a user's own loop supports 8-bit states.
        frozen: The frozen part of the parameters in `parts`.
        tokens: The length of the longest sample, if cutting it may be suggested.
    """
    if isinstance(config, Recipe) and config.parallel.spreads:
        candidates = _model_parallel_remedies(parts, config, ranks, blocks, frozen)
    else:
        candidates = _replicated_remedies(parts, config, ranks, blocks, limit, small_states, frozen)
    if isinstance(config, Recipe):
        candidates = [*candidates, *_result_changing_remedies(parts, config, frozen, tokens, missing)]
    useful = [remedy for remedy in candidates if remedy.saves > 0]
    significant = [
        remedy for remedy in useful if remedy.saves >= MIN_SAVING * (sum(parts.values()) - frozen.streamable)
    ]
    sufficient = [remedy for remedy in significant if remedy.saves >= missing]
    ordered = [*sufficient, *significant, *useful]
    shown = list(dict.fromkeys(ordered))[:MAX_REMEDIES]
    largest = max(useful, key=lambda remedy: remedy.saves, default=None)
    if not missing and largest is not None and largest not in shown:
        shown[-1] = largest  # the shortfall is unknown, so the cheap remedies may all be too small
    return shown


def format_remedies(remedies: Sequence[Remedy], *, started: bool = False) -> str:
    """Format remedies as the "next step" of an error. If the run has `started`, mark those that `resume` refuses."""
    if not remedies:
        return "Choose a smaller model, or a machine with more memory."
    lines = []
    for remedy in remedies:
        is_locked = started and any(covered_by(each.partition("=")[0], LOCKED) for each in remedy.settings)
        lines.append(remedy.sentence + (" This needs a new run." if is_locked else ""))
    return "\n             ".join(lines)


def shorter_length(recipe: Recipe, most: int) -> int:
    """Return a `data.seq_len` of at most `most` tokens that is worth suggesting, or 0 if there is none."""
    return most - most % LENGTH_STEP if most >= MIN_LENGTH and hasattr(recipe.data_section(), "seq_len") else 0


def length_settings(recipe: Recipe, length: int) -> tuple[str, ...]:
    """Return the overrides that limit samples to `length` tokens. Rows of a transformers model's data are then cut."""
    if recipe.model["kind"] == "hf" and recipe.data["kind"] in ("auto", "text", "hf"):
        return f"data.seq_len={length}", "data.truncate=true"
    return (f"data.seq_len={length}",)


def _result_changing_remedies(
    parts: Mapping[str, int], recipe: Recipe, frozen: FrozenBytes, tokens: int, missing: int
) -> Iterator[Remedy]:
    """Yield a 4-bit base, LoRA and shorter samples, where they apply."""
    if recipe.parallel.weight_shards * recipe.parallel.tensor == 1:
        saved = round(frozen.nf4_share * (frozen.total - frozen.streamable)) - frozen.dequantized
        yield Remedy(("model.quantization=nf4",), saved, "the frozen base is rounded to 4 bits")
    if not recipe.lora.rank and recipe.parallel.tensor == 1 and recipe.model_section().is_pretrained():
        saved = sum(parts.get(name, 0) for name in (GRADIENTS, STATES, EXCHANGE))
        yield Remedy(("lora.rank=8",), saved, "only LoRA adapters are trained")
    activations = max(1, parts.get(ACTIVATIONS, 0))
    if length := shorter_length(recipe, int(tokens * min(0.5, 1 - missing / activations))):
        saved = round(activations * (1 - length / tokens))
        yield Remedy(length_settings(recipe, length), saved, "longer samples are cut")


def _model_parallel_remedies(
    parts: Mapping[str, int], recipe: Recipe, ranks: int, blocks: int, frozen: FrozenBytes
) -> Iterator[Remedy]:
    """Yield the remedies that work with model parallelism, cheapest first."""
    parallel, degrees = recipe.parallel, recipe.parallel.degrees(ranks)
    equal = recipe.with_equal_batches(degrees.data_ranks)
    if degrees.pipeline == 1 or equal.batch.size // 2 % parallel.micro_batches == 0:
        yield from _halve_batch_remedy(parts, equal)
    if blocks > 1 and parallel.recompute != "full" and recipe.memory.budget is None:
        saved = round(parts.get(ACTIVATIONS, 0) * (1 - 1 / blocks))
        costs = "activation checkpointing, about a third more time per step"
        yield Remedy(("parallel.recompute=full",), saved, costs)
    if degrees.replicate > 1 and _can_be_sharded(recipe):
        settings = (f"parallel.shard={degrees.shard * degrees.replicate}",)
        settings += ("parallel.replicate=1",) if parallel.replicate else ()
        yield _sharding_remedy(parts, settings, degrees.replicate)
    if _can_quantize_states(recipe):
        yield _8bit_states_remedy(parts)
    if recipe.precision.weights != "bf16":
        yield _bf16_weights_remedy(parts, frozen)


def _replicated_remedies(
    parts: Mapping[str, int],
    config: KitConfig,
    ranks: int,
    blocks: int,
    limit: int | None,
    small_states: bool,
    frozen: FrozenBytes,
) -> Iterator[Remedy]:
    """Yield the remedies for a fully replicated model, cheapest first."""
    activations = parts.get(ACTIVATIONS, 0)
    recipe = config if isinstance(config, Recipe) else None
    if recipe is None:
        yield Remedy(
            (),
            activations // 2,
            "the same number of samples per step (in a recipe: batch.size)",
            "Halving the batch and doubling step.accumulate",
        )
    else:
        yield from _halve_batch_remedy(parts, recipe)
        small_states = _can_quantize_states(recipe)
    if small_states:
        yield _8bit_states_remedy(parts, "" if recipe else "trainingkit.small_states(optimizer)")
    current_budget = config.memory.budget_bytes
    too_large = current_budget is not None and limit is not None and limit < current_budget
    if blocks > 1 and (current_budget is None or too_large):
        saved = round(activations * (1 - 1 / blocks))
        budget = limit if limit is not None else sum(parts.values()) - saved // 2
        yield Remedy(
            (f"memory.budget={max(1, int(budget / 1e6))}MB",),
            saved if limit is not None else saved // 2,
            "activation checkpointing where needed, at most a third more time per step",
            "" if recipe else f"memory.budget = '{max(1, int(budget / 1e6))}MB'",
        )
    if config.precision.weights != "bf16":
        yield _bf16_weights_remedy(parts, frozen, "" if recipe else "model.bfloat16() and precision.weights = 'bf16'")
    if ranks > 1 and recipe is not None and _can_be_sharded(recipe) and not streams_weights(recipe):
        yield _sharding_remedy(parts, (f"parallel.shard={ranks}",), ranks)


def _halve_batch_remedy(parts: Mapping[str, int], recipe: Recipe) -> Iterator[Remedy]:
    size = recipe.batch.size if recipe.batch.has_size else 1  # Automatic micro-batches shrink by themselves.
    if half := size // 2:
        settings = (f"batch.size={half}", f"step.accumulate={-(-size * recipe.step.accumulate // half)}")
        if recipe.batch.global_size is not None:
            settings = (f"batch.global={recipe.batch.global_size}", f"batch.size={half}")
        saved = round(parts.get(ACTIVATIONS, 0) * (1 - half / size))
        yield Remedy(settings, saved, "smaller micro-batches, the same number of samples per step")


def _can_quantize_states(recipe: Recipe) -> bool:
    return recipe.optimizer.get("kind") in QUANTIZABLE_OPTIMIZERS and recipe.optimizer.get("states") != "8bit"


def _8bit_states_remedy(parts: Mapping[str, int], in_script: str = "") -> Remedy:
    saved = round((1 - QUANTIZED_STATE_RATIO) * parts.get(STATES, 0))
    costs = "8-bit optimizer states, with almost no effect on the loss"
    return Remedy(("optimizer.states=8bit",), saved, costs, in_script)


def _bf16_weights_remedy(parts: Mapping[str, int], frozen: FrozenBytes, in_script: str = "") -> Remedy:
    saved = max(0, parts.get(PARAMETERS, 0) - frozen.total + parts.get(GRADIENTS, 0)) // 2
    saved += round(frozen.bf16_share * (frozen.total - frozen.streamable))
    return Remedy(("precision.weights=bf16",), saved, "bf16 weights with stochastic rounding", in_script)


def _can_be_sharded(recipe: Recipe) -> bool:
    return allows_layout(recipe, {"shard": 2})


def _sharding_remedy(parts: Mapping[str, int], settings: tuple[str, ...], shards: int) -> Remedy:
    sharded_bytes = sum(parts.get(name, 0) for name in (PARAMETERS, GRADIENTS, STATES, EXCHANGE))
    return Remedy(
        settings,
        round(sharded_bytes * (1 - 1 / shards)),
        "each worker holds one shard, at the cost of more communication",
    )
