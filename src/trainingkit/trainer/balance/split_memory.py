"""Divide the memory model among the GPUs over which one worker splits its frozen base (`parallel/gpu_split.py`)."""

from __future__ import annotations

import bisect
import functools
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace

from torch import nn

from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.parallel.stage_partition import partition_blocks
from trainingkit.trainer.balance.stage_memory import PREFERRED_SHARE
from trainingkit.trainer.memory_model import ActivationBytes, MemoryModel, ParameterBytes, streams_weights


def split_obstacle(recipe: Recipe, info: DataInfo) -> str | None:
    """Return why a worker cannot split this recipe's model over several GPUs, or None."""
    if recipe.parallel.spreads or recipe.parallel.auto:
        return "[parallel] already determines the layout"
    if not streams_weights(recipe):
        return "the model has no frozen pretrained weights"
    if recipe.model["kind"] != "hf" or info.task != "language" or info.objective not in (None, "sft", "causal_lm"):
        return "the model is not a causal language model of transformers"
    if recipe.precision.frozen == "int8":
        return "precision.frozen is 'int8'"
    return None


def check_split(recipe: Recipe, info: DataInfo) -> None:
    """Raise ConfigError if `gpus_per_worker` asks for a split that the recipe does not support."""
    if recipe.splits_over_gpus and (obstacle := split_obstacle(recipe, info)):
        raise ConfigError(
            "A worker cannot split this model over several GPUs.",
            field="gpus_per_worker",
            found=f"{recipe.gpus_per_worker}, but {obstacle}",
            expected="a causal language model with a frozen base, as under LoRA",
            next_step="Add --set gpus_per_worker=1 to the command.",
        )


@functools.cache
def checkpointing_order(counts: tuple[int, ...]) -> list[tuple[int, int]]:
    """Return (GPU, block) pairs in which every GPU checkpoints about the same fraction of its `counts` blocks."""
    fractions = [(index / count, gpu) for gpu, count in enumerate(counts) for index in range(count)]
    order = sorted(range(len(fractions)), key=fractions.__getitem__)
    return [(fractions[block][1], block) for block in order]


@dataclass(frozen=True)
class SplitActivations(ActivationBytes):
    """The activations of a split model. A peak fits on all GPUs if it is within the first GPU's room.

    Args:
        counts: The number of blocks on each GPU.
        deficits: How many bytes less room than the first GPU each one has.
    """

    counts: tuple[int, ...] = ()
    deficits: tuple[int, ...] = ()

    @classmethod
    def of(cls, whole: ActivationBytes, counts: Sequence[int], rooms: Sequence[int]) -> SplitActivations:
        """Divide a model's activations among GPUs that have `rooms` bytes for them."""
        return cls(**vars(_undivided(whole)), counts=tuple(counts), deficits=tuple(rooms[0] - room for room in rooms))

    def peak(self, tokens: int, checkpointed: int) -> int:
        """Return the largest sum of a GPU's peak and its deficit."""
        owners = [gpu for gpu, _ in checkpointing_order(self.counts)[:checkpointed]]
        peaks = (share.peak(tokens, owners.count(gpu)) for gpu, share in enumerate(self._shares))
        return max(peak + deficit for peak, deficit in zip(peaks, self.deficits, strict=True))

    @functools.cached_property
    def _shares(self) -> list[ActivationBytes]:
        return [_share_of(_undivided(self), gpu, count) for gpu, count in enumerate(self.counts)]


class SplitMemory:
    """Counts the bytes on each GPU of a worker. The first GPU also holds everything but the frozen blocks.

    Args:
        model: The whole model in its training dtypes. Its weights are not read.
        longest: The tokens of the longest sample.
    """

    def __init__(self, model: nn.Module, config: KitConfig, memory: MemoryModel, longest: int) -> None:
        sizes = ParameterBytes(model, config)
        blocks = [list(block.parameters()) for block in model_blocks(model, outline_model(model))]
        self._frozen = [sizes.weights(each for each in block if not each.requires_grad) for block in blocks]
        self._trained = [sizes.weights(each for each in block if each.requires_grad) for block in blocks]
        self._memory = memory
        self._longest = longest

    def fits(self, capacities: Sequence[float]) -> bool:
        """Return whether these GPUs hold the model without streaming, each with at least one block."""
        limits = self._block_limits(capacities)
        return min(limits) > 0 and sum(limits) >= len(self._frozen) >= len(limits)

    def divide(self, capacities: Sequence[float]) -> list[int]:
        """Return each GPU's number of blocks. The first GPU gets those that fit nowhere, because it can stream them."""
        blocks = len(self._frozen)
        for share in (PREFERRED_SHARE, 1.0):
            usable = [share * capacity for capacity in capacities]
            if self.fits(usable):
                ranges = partition_blocks([1.0] * blocks, [1.0] * len(usable), self._block_limits(usable))
                return list(map(len, ranges))
        counts: list[int] = []
        for limit in self._block_limits(capacities)[1:]:
            counts.append(min(limit, blocks - 1 - sum(counts)))
        return [blocks - sum(counts), *counts]

    def on_first_gpu(self, blocks: int) -> MemoryModel:
        """Return the memory of the first GPU if it has this many blocks."""
        frozen = self._memory.frozen - sum(self._frozen[blocks:])
        return replace(self._memory, frozen=frozen, activations=_share_of(self._memory.activations, 0, blocks))

    def lent_bytes(self, blocks: int) -> int:
        """Return the bytes that a pass adds to another GPU for copies of trainable parameters and their gradients."""
        return 2 * blocks * max(self._trained)

    def activation_rooms(self, counts: Sequence[int], capacities: Sequence[int]) -> list[int]:
        """Return the bytes that are left for activations on GPUs with these numbers of blocks."""
        return [capacities[gpu] - self._state(gpu, blocks) for gpu, blocks in enumerate(counts)]

    def _state(self, gpu: int, blocks: int) -> int:
        if gpu == 0:
            first = self.on_first_gpu(blocks)
            return first.frozen + first.training_state + first.optional_exchange
        return blocks * max(self._frozen) + self.lent_bytes(blocks)

    def _needed(self, gpu: int, blocks: int) -> int:
        activations = _share_of(self._memory.activations, gpu, blocks).peak(self._longest, blocks)
        return self._state(gpu, blocks) + max(activations, self._memory.update if gpu == 0 else 0)

    def _block_limits(self, capacities: Sequence[float]) -> list[int]:
        counts = range(1, len(self._frozen) + 1)
        return [
            bisect.bisect_right(counts, capacity, key=functools.partial(self._needed, gpu))
            for gpu, capacity in enumerate(capacities)
        ]


def _undivided(activations: ActivationBytes) -> ActivationBytes:
    return ActivationBytes(**{field.name: getattr(activations, field.name) for field in fields(ActivationBytes)})


def _share_of(whole: ActivationBytes, gpu: int, blocks: int) -> ActivationBytes:
    return replace(whole, blocks=blocks, logits=whole.logits if gpu == 0 else 0.0)
