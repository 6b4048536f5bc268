"""Estimate how a recipe will fit on this host before its weights exist, and search for settings that would fit.

Every candidate is counted like the recipe itself, on a model on the meta device, so advised settings pass the check.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import nn

from trainingkit.config.compatibility import check_compatibility
from trainingkit.config.recipe import Recipe
from trainingkit.core import toml
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.section import check
from trainingkit.core.units import format_bytes
from trainingkit.models.streaming import MIN_HOST_RESERVE
from trainingkit.parallel import Degrees
from trainingkit.precision.compute import choose_compute
from trainingkit.trainer.memory.accounting import (
    ACTIVATIONS,
    EXCHANGE,
    GRADIENTS,
    MAX_REMEDIES,
    NOTHING_FROZEN,
    PARAMETERS,
    PROCESS,
    STATES,
    FrozenBytes,
    find_remedies,
    format_remedies,
    length_settings,
    shorter_length,
)
from trainingkit.trainer.memory.budget import STEP
from trainingkit.trainer.memory.footprint import Footprint, build_on_meta, footprints, lower_bound
from trainingkit.trainer.memory_model import GPU_SHARE, MemoryModel
from trainingkit.trainer.setup.moments import count_moments
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import predicted_compute
from trainingkit.trainer.tuning.compute_dtype import starts_in_fp16
from trainingkit.trainer.worker_memory import PROCESS_BYTES, HostMemory, MinimumMemory

ADVICE_SHARE = 0.85
"""The fraction of the memory that advised settings may need, so that they work although the estimate is inexact."""
MAX_CHANGES = 3
TRUNCATION_HARM = 6.0
"""The `Change.harm` of cutting samples slightly. It doubles as their length approaches zero."""


@dataclass(frozen=True)
class LaunchEstimate:
    """What a recipe needs on one host.

    Args:
        memory: The count for a whole replica.
        footprints: The tensors of each pipeline position.
        tokens: The size of the largest micro-batch that cannot be divided, or 0 if activations cannot be estimated.
        deals_by_length: Whether long samples can go to other workers.
    """

    recipe: Recipe
    host: HostMemory
    memory: MemoryModel
    footprints: Sequence[Footprint]
    tokens: int
    deals_by_length: bool

    @property
    def is_replica(self) -> bool:
        """Whether each worker trains the whole model."""
        degrees = self.footprints[0].share.degrees
        return degrees.ranks == degrees.replicate

    @property
    def bounds(self) -> list[MinimumMemory]:
        """The least memory of each pipeline position, without activations and streamed weights."""
        recipe, on_gpu = self.recipe, bool(self.host.gpus)
        movable = [EXCHANGE] if on_gpu and recipe.sync.residuals == "auto" and recipe.memory.budget is None else []
        streamed = self.memory.frozen - self.memory.streamed_minimum if self.is_replica else 0
        return [
            MinimumMemory(
                PROCESS_BYTES + lower_bound(each.host, without=movable) - (0 if on_gpu else streamed),
                lower_bound(each.device) - streamed if on_gpu else 0,
            )
            for each in self.footprints
        ]

    @property
    def bound(self) -> MinimumMemory:
        """A lower bound on a worker's memory: the mean over pipeline stages, or the minimum with several hosts."""
        columns = zip(*self.bounds, strict=True)
        return MinimumMemory(*(min(sizes) if self.host.hosts > 1 else sum(sizes) // len(sizes) for sizes in columns))

    def exceeded_gpu(self) -> tuple[int, int] | None:
        """Return (GPU bytes, required tokens) for a GPU that is too small to train on, or None."""
        gpus = self.host.gpus
        if not gpus or not self.is_replica:
            return (max(gpus), 0) if gpus and self.bound.gpu > max(gpus) else None
        # The smallest GPU may leave long samples to other workers.
        tokens = min(1, self.tokens) if self.deals_by_length else self.tokens
        if self.needed(tokens) > min(gpus):
            return min(gpus), tokens

        # Without another host, some GPU here must take the longest sample.
        if self.host.hosts == 1 and self.needed(self.tokens) > max(gpus):
            return max(gpus), self.tokens
        return None

    def needed(self, tokens: int) -> int:
        """Return the least bytes of tensors on a worker's device. Without `tokens`, this is a lower bound."""
        state = self.bound.gpu or self.bound.host - PROCESS_BYTES
        return state + (self.memory.temporaries(tokens) if tokens else 0)

    def max_tokens(self, share: float) -> int:
        """Return the most tokens per micro-batch that fit in the fraction `share` of the smallest device's memory."""
        state = self.needed(0)
        if not self.is_replica:
            state = max(parts.total() for each in self.footprints for parts in each.device.values())
        activations, room = self.memory.activations, int(share * self.host.device_bytes) - state
        if self.memory.update > room:
            return 0
        return activations.max_tokens(room, activations.blocks) * self.recipe.parallel.context

    def describe_needs(self, tokens: int) -> str:
        """Describe the required device memory by category."""
        memory, total = self.memory, self.needed(tokens)
        if not self.is_replica:
            return f"{format_bytes(total)} for a worker's part of the weights, gradients and optimizer states"
        frozen = "the largest frozen block or head" if memory.streamed_minimum < memory.frozen else "frozen weights"
        is_pass = tokens > 1 and memory.temporaries(tokens) > memory.update
        parts = {
            frozen: memory.streamed_minimum if self.recipe.freezes_weights else 0,
            "trained weights": memory.trained,
            "gradients": memory.gradients,
            "optimizer states": memory.states,
            "exchange buffers": memory.exchange,
            f"checkpointed activations of {tokens:,} tokens" if is_pass else "temporaries": total - self.needed(0),
        }
        listed = ", ".join(f"{name} {format_bytes(size)}" for name, size in parts.items() if size)
        return f"{format_bytes(total)}: {listed}"

    @property
    def capacity(self) -> int:
        """The bytes available for one worker's tensors, within `memory.budget`."""
        usable, budget = self.host.device_bytes, self.recipe.memory.budget_bytes
        usable, overhead = (int(GPU_SHARE * usable), 0) if self.host.gpus else (usable, PROCESS_BYTES)
        return usable if budget is None else max(0, min(usable, budget - overhead))

    @property
    def fits_whole(self) -> bool:
        """Whether each worker can train a replica on the longest sample without streaming."""
        memory = self.memory
        return memory.minimum(self.tokens) <= self.capacity and not memory.streamed(self.capacity, self.tokens)

    @property
    def streamed_from_disk(self) -> int:
        """The bytes of a worker's streamed weights for which the host's memory has no room."""
        host = self.host
        spare = (host.ram - MIN_HOST_RESERVE) // host.workers - self.bound.host if host.gpus else 0
        return max(0, self.memory.streamed(self.capacity, self.tokens) - max(0, spare))

    def describe_fit(self) -> str:
        """Say whether a replica will be resident, checkpointed or streamed."""
        memory, host = self.memory, self.host
        weights, state = memory.frozen + memory.trained, memory.training_state - memory.trained
        text = f"the weights take {format_bytes(weights)} and the training state {format_bytes(state)}, of "
        text += f"{format_bytes(self.capacity)} usable {'on the GPU' if host.gpus else 'in RAM'}. "
        if streamed := memory.streamed(self.capacity, self.tokens):
            source = "disk" if self.streamed_from_disk else f"RAM ({format_bytes(host.ram)} free)"
            text += f"About {format_bytes(streamed)} of frozen weights will be streamed from {source}."
            smaller = " A 4-bit base (--set model.quantization=nf4) is smaller, but changes the result."
            has_room = self.max_tokens(ADVICE_SHARE) >= self.tokens  # Dequantization raises the minimum.
            return text + (smaller if has_room and self.recipe.lora.rank and not self.recipe.quantization else "")
        if weights + state > self.capacity:
            return text + "That leaves no room for activations."
        plain = memory.activations.max_tokens(self.capacity - weights - state, 0)
        if plain >= self.tokens:
            return text + "The model stays resident."
        return text + f"The model stays resident, with activation checkpointing above about {plain:,} tokens."


class Change(NamedTuple):
    """Recipe overrides that save memory. `harm` ranks how much they alter the result or the speed."""

    harm: float
    settings: tuple[str, ...]
    costs: str


class LaunchEstimator:
    """Estimates the memory of variants of one recipe on one host, building each distinct model only once."""

    def __init__(self, info: DataInfo, host: HostMemory) -> None:
        self._info, self._host = info, host
        self._models: dict[str, nn.Module] = {}

    def estimate(self, recipe: Recipe) -> LaunchEstimate:
        """Estimate a recipe's memory. `parallel = "auto"` is assumed to shard over all ranks, except with LoRA."""
        host = self._host._replace(gpus=()) if recipe.run.device == "cpu" else self._host
        info, section, ranks, on_gpu = self._info, recipe.parallel, host.workers * host.hosts, bool(host.gpus)
        replicas = section.replicate or max(1, ranks // section.replica_ranks)
        degrees = Degrees(replicas, section.shard, section.tensor, section.pipeline, context=section.context)
        if section.auto and not recipe.lora.rank:
            degrees = Degrees(shard=ranks)
        model = self.meta_model(recipe)
        counted = footprints(model, recipe, info, degrees, on_gpu=on_gpu, hosts=host.hosts)
        compute = predicted_compute(recipe, on_gpu=on_gpu, model=model)
        if on_gpu:
            compute, _ = choose_compute(recipe.precision, gpu := torch.device("cuda", 0), cpu_has_bf16=False)
            compute = "fp16" if starts_in_fp16(recipe, gpu, several_hosts=host.hosts > 1) else compute
        moments = count_moments(model, recipe)
        memory = MemoryModel.of(model, recipe, ranks=replicas, on_gpu=on_gpu, compute=compute, moments=moments)
        tokens = (info.seq_len or 0) if info.task == "language" else 0
        is_dealt = recipe.batch.global_size is not None and not section.spreads
        if section.spreads or not (is_dealt or info.variable_length or ranks > 1):  # Balancing can shrink a batch.
            tokens *= recipe.batch.micro_size
        return LaunchEstimate(recipe, host, memory, counted, tokens, is_dealt and info.variable_length)

    def meta_model(self, recipe: Recipe) -> nn.Module:
        """Return the recipe's model on the meta device. `estimate` casts it in place to its training dtypes."""
        key = repr((recipe.lora, recipe.precision, recipe.run.device))
        if key not in self._models:
            self._models[key] = build_on_meta(lambda: recipe.build_model(self._info, weights=False))
        return self._models[key]

    def settings_that_fit(self, recipe: Recipe) -> list[Change]:
        """Return up to three sets of overrides with which the recipe fits with a margin, the least harmful first."""
        single = list(self._changes(recipe))
        groups = [group for count in range(MAX_CHANGES + 1) for group in itertools.combinations(single, count)]
        found: list[Change] = []
        for group in sorted(groups, key=lambda each: _combine(each).harm):
            if len(found) >= MAX_REMEDIES and _combine(group).harm > sorted(found)[MAX_REMEDIES - 1].harm:
                break
            if not _is_redundant(_combine(group), found):
                change = self._try_changes(recipe, group)
                found += [change] if change and change.settings and not _is_redundant(change, found) else []
        return sorted(found)[:MAX_REMEDIES]

    def _try_changes(self, recipe: Recipe, group: Sequence[Change]) -> Change | None:
        """Return the combined changes if they make the recipe fit, shortening `data.seq_len` too if necessary."""
        host, table = self._host, recipe.model_dump(mode="json", exclude_none=True)
        try:
            changed = check(Recipe, toml.apply_overrides(table, _combine(group).settings), options=True)
            check_compatibility(changed, world_size=host.workers * host.hosts)
            estimate = self.estimate(changed)
        except TrainingKitError:
            return None
        if host.workers * estimate.bound.host > host.ram:
            return None
        longest, most = self._info.seq_len or 0, estimate.max_tokens(ADVICE_SHARE)
        if most >= max(1, estimate.tokens):
            return _combine(group)
        length = shorter_length(recipe, most * longest // max(1, estimate.tokens))
        if not length:
            return None
        harm = TRUNCATION_HARM * (2 - length / longest)
        return _combine([*group, Change(harm, length_settings(recipe, length), "longer samples are cut")])

    def _changes(self, recipe: Recipe) -> Iterator[Change]:
        batch, host, pretrained = recipe.batch, self._host, recipe.model_section().is_pretrained()
        if batch.global_size is None and batch.size > 1:
            settings = ("batch.size=1", f"step.accumulate={batch.size * recipe.step.accumulate}")
            yield Change(0.5, settings, "smaller micro-batches")
        if recipe.memory.chunked_loss == "off":
            yield Change(0.1, ("memory.chunked_loss=auto",), "the loss is computed in pieces")
        if host.workers > 1 and not (recipe.parallel.spreads or recipe.parallel.auto or recipe.lora.rank):
            settings = (f"parallel.shard={host.workers}", "parallel.recompute=full")
            yield Change(1.5, settings, "each worker holds one shard")
        if getattr(recipe.optimizer_section(), "states", None) == "fp32":
            yield Change(1, ("optimizer.states=8bit",), "8-bit optimizer states")
        if recipe.precision.weights != "bf16":
            yield Change(2, ("precision.weights=bf16",), "bf16 weights with stochastic rounding")
        if pretrained and not recipe.quantization:
            yield Change(3, ("model.quantization=nf4",), "the frozen base is rounded to 4 bits")
        if pretrained and not recipe.lora.rank:
            yield Change(5, ("lora.rank=8",), "only LoRA adapters are trained")
        if recipe.lora.rank >= 4 and recipe.lora.adapter is None:
            yield Change(4, (f"lora.rank={min(8, recipe.lora.rank // 4)}",), "smaller adapters")
        if host.gpus and host.hosts == 1:
            yield Change(30, ("run.device=cpu",), "much slower")


def explain_kill(recipe: Recipe, recorded: Mapping[str, int], worker_bytes: int) -> tuple[dict[str, int], str]:
    """Return the memory by category of a worker that the kernel has killed, and advice.

    Args:
        recorded: The categories that the worker last recorded. If there are none, they are counted.
        worker_bytes: The worker's share of the host's memory.
    """
    sizes = {name: size for name, size in recorded.items() if name != "peak"}
    info, blocks, frozen = open_data(recipe).info, 0, NOTHING_FROZEN
    if recipe.model_section().parameter_count(info) is not None:  # Otherwise, building would run the user's code.
        model, mesh = build_on_meta(lambda: recipe.build_model(info, weights=False)), recipe.parallel
        degrees = Degrees(shard=mesh.weight_shards, tensor=mesh.tensor, pipeline=mesh.pipeline)
        share = footprints(model, recipe, info, degrees, on_gpu=False)[0]
        sizes = sizes or {name: share.device[STEP][name] for name in (PARAMETERS, GRADIENTS, STATES)}
        blocks, frozen = len(share.share.blocks), replace(FrozenBytes.of(model, recipe), streamable=0)
    sizes[PROCESS] = PROCESS_BYTES
    sizes[ACTIVATIONS] = max(0, worker_bytes - sum(sizes.values()))
    remedies = find_remedies(sizes, recipe, ranks=recipe.workers, blocks=blocks, frozen=frozen)
    return sizes, format_remedies(remedies, started=True)


def _combine(changes: Sequence[Change]) -> Change:
    settings = tuple(setting for each in changes for setting in each.settings)
    return Change(sum(each.harm for each in changes), settings, "; ".join(each.costs for each in changes))


def _is_redundant(change: Change, found: Sequence[Change]) -> bool:
    """Return whether a change in `found` uses a subset of these settings and is no more harmful."""

    def keys(each: Change) -> set[str]:
        return {setting.partition("=")[0] for setting in each.settings}

    return any(keys(each) <= keys(change) and each.harm <= change.harm for each in found)
