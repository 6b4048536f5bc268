"""Divide the memory model among pipeline stages: how many blocks fit on a rank, and which of them it must checkpoint.

A stage needs room for its state and for the fully checkpointed activations of the longest micro-batches. Shorter
micro-batches checkpoint only as many blocks as they need, so a few long samples do not slow down every step.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import Any

from torch import nn

from trainingkit.config.recipe import Recipe
from trainingkit.data.contract import Corpus
from trainingkit.models.chunked_loss import LARGE_VOCABULARY
from trainingkit.models.forward_wrappers import Forward, Slot, get_wrapper
from trainingkit.parallel.activation_checkpointing import CheckpointedBlock, disable_kv_cache
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.parallel.micro_batches import MAX_ROW_TOKENS, micro_batch_count
from trainingkit.parallel.section import Degrees
from trainingkit.parallel.stage_planning import schedule_spec
from trainingkit.parallel.tied_rows import can_lend_rows
from trainingkit.planner.schedule import trained_schedules
from trainingkit.planner.schedule.registry import PipeShape
from trainingkit.trainer.balance.deal import CostModel
from trainingkit.trainer.balance.global_loader import SampleCosts
from trainingkit.trainer.memory_model import MAX_TOKENS, MemoryModel, ParameterBytes

PREFERRED_SHARE, SHARE_STEP = 0.85, 1.01
"""Cuts fill at most this share of a rank's memory. It grows by the second factor until all blocks have a stage."""
ACTIVATION_SHARE = 0.8
"""Estimated activations may take this share of the memory that a stage's state leaves."""


@dataclass(frozen=True)
class StepTokens:
    """The tokens of one data-parallel rank's step in a pipeline. They are 0 for data other than text.

    Args:
        sample: The tokens of a mean sample.
        usual, longest: The tokens of a mean and of the largest micro-batch, on one context rank.
        head_share: The fraction of the tokens for which the output head runs.
    """

    micro_batches: int = 1
    sample: float = 0.0
    usual: int = 0
    longest: int = 0
    head_share: float = 1.0

    @classmethod
    def of(cls, recipe: Recipe, corpus: Corpus, data_ranks: int) -> StepTokens:
        """Estimate the sizes from evenly spaced samples."""
        info, count = corpus.info, recipe.parallel.micro_batches
        longest = (info.seq_len or 0) if info.task == "language" else 0
        sizes = SampleCosts(corpus.train, CostModel()).sizes or [(longest, longest)]
        tokens, labels = map(fmean, zip(*sizes, strict=True))
        skips_unlabeled = (info.vocab_size or 0) >= LARGE_VOCABULARY and recipe.run.fused_kernels != "off"
        samples = recipe.with_mesh_batches(data_ranks).batch.size
        if recipe.has_flexible_stages and info.variable_length:
            limit = max(longest, MAX_ROW_TOKENS)
            count = micro_batch_count(tokens * samples, samples, recipe.parallel.pipeline, count)
            count = max(count, math.ceil(tokens * samples / limit))
            longest = min(limit, longest * math.ceil(samples / count))
        elif recipe.has_flexible_stages:
            count = max(count, math.ceil(samples / max(1, MAX_ROW_TOKENS // (info.seq_len or 1))))
        usual = math.ceil(tokens * samples / count / recipe.parallel.context)
        longest = math.ceil(longest / recipe.parallel.context)
        return cls(count, tokens, usual, max(usual, longest), labels / tokens if tokens and skips_unlabeled else 1.0)


class StageMemory:
    """Counts the bytes of the stages of a pipeline. A rank with several stages divides its memory equally.

    Args:
        model: The whole model in its training dtypes. Its weights are not read.
        memory: Its count for `degrees.replicate` replicas.

    Attributes:
        positions: The pipeline position of each stage.
    """

    def __init__(self, model: nn.Module, recipe: Recipe, memory: MemoryModel, degrees: Degrees, tokens: StepTokens):
        outline, sizes, section = outline_model(model), ParameterBytes(model, recipe), recipe.parallel
        assert outline is not None
        schedule = schedule_spec(section.schedule, section.chunks)
        blocks = model_blocks(model, outline)
        growth = memory.training_state / max(1, memory.trained) + (degrees.replicate > 1)
        growth += memory.activations.cached / max(1, memory.trained)

        def state(parameters: set[nn.Parameter]) -> float:
            total = sum(sizes.weights([each]) * (growth if each.requires_grad else 1) for each in parameters)
            return total / degrees.stage_ranks

        first, last = (
            {each for name in names for each in model.get_submodule(name).parameters()}
            for names in (outline.before, outline.after)
        )
        may_lend = section.tied_rows and recipe.model["kind"] != "python" and degrees.stage_ranks == 1
        if may_lend and can_lend_rows(model, outline):
            first -= {each for each in last if each.requires_grad}
        self._first, self._last = state(first), state(last)
        self._block = max(state(set(block.parameters())) for block in blocks)
        self._in_block = 6 * max(sizes.shape(each).numel() for block in blocks for each in block.parameters())
        self._in_embedding = sizes.weights(each for each in first if each.requires_grad)
        self._memory, self._tokens, self._blocks, self._chunks = memory, tokens, len(blocks), schedule.chunks
        owners = {s: rank for rank in range(degrees.pipeline) for s in schedule.stages_of(rank, degrees.pipeline)}
        self.positions = [owners[stage] for stage in sorted(owners)]
        shape = PipeShape(degrees.pipeline, tokens.micro_batches, schedule.chunks)
        self._in_flight = [trained_schedules()[section.schedule].held(shape, each) for each in self.positions]
        if schedule.chunks == 1:  # To hide slow transfers, a stage runs further ahead.
            self._in_flight = [min(tokens.micro_batches, 2 * each - 1) for each in self._in_flight]

    def needed(self, stage: int, blocks: int) -> float:
        """Return the least memory in which a stage with this many blocks trains."""
        activations = self._activations(stage, blocks, blocks, self._tokens.longest)
        return self._state(stage, blocks) + max(activations, self._memory.update)

    def fitting_blocks(self, capacities: Sequence[float]) -> list[int]:
        """Return each stage's maximum block count, given the memory of a rank at each pipeline position."""
        counts = range(1, self._blocks + 1)
        return [
            bisect.bisect_right(counts, capacities[position] / self._chunks, key=lambda n, s=stage: self.needed(s, n))
            for stage, position in enumerate(self.positions)
        ]

    def fits(self, capacities: Sequence[float]) -> bool:
        """Return whether every stage has room for a block, and all of them together for the model."""
        limits = self.fitting_blocks(capacities)
        return min(limits) > 0 and sum(limits) >= self._blocks

    def block_limits(self, capacities: Sequence[float]) -> list[int]:
        """Return each stage's maximum block count. If the model does not fit, scale all capacities until it does."""
        usable = [PREFERRED_SHARE * max(1.0, each) for each in capacities]
        while sum(limits := [max(1, each) for each in self.fitting_blocks(usable)]) < self._blocks:
            usable = [SHARE_STEP * each for each in usable]
        return limits

    def token_limits(self, stage: int, blocks: int, capacity: float) -> list[int]:
        """Return, for each block of a stage, the micro-batch token count above which it is checkpointed."""
        room = int(ACTIVATION_SHARE * (capacity / self._chunks - self._state(stage, blocks)))
        peaks = (partial(self._activations, stage, blocks, earlier) for earlier in range(blocks))
        return [bisect.bisect_right(range(1, MAX_TOKENS), room, key=peak) for peak in peaks]

    def _state(self, stage: int, blocks: int) -> float:
        return blocks * self._block + self._first * (stage == 0) + self._last * (stage == len(self.positions) - 1)

    def _activations(self, stage: int, blocks: int, checkpointed: int, tokens: int) -> float:
        """Return a stage's peak activation bytes, including all micro-batches in flight and the message buffers."""
        whole, is_last = self._memory.activations, stage == len(self.positions) - 1
        fixed = whole.fixed - whole.cached
        fixed = fixed if is_last else min(fixed, max(self._in_block, self._in_embedding * (stage == 0)))
        peak = replace(whole, blocks=blocks, fixed=fixed, logits=whole.logits * is_last).peak(tokens, checkpointed)
        saved = (blocks - checkpointed) * (tokens * whole.block + whole.casts + whole.cached / self._blocks)
        saved += checkpointed * tokens * whole.boundary
        return peak + (self._in_flight[stage] - 1) * saved + 2 * self._tokens.micro_batches * tokens * whole.boundary


class LengthCheckpointedBlock(CheckpointedBlock):
    """Checkpoints a block in the micro-batches that have more than `max_tokens` tokens."""

    def __init__(self, module: nn.Module, max_tokens: int) -> None:
        super().__init__(module)
        self.max_tokens = max_tokens

    def choose_mode(self, forward: Forward, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return "full" for a long micro-batch. The first argument is the hidden state."""
        return "full" if args[0].shape[:-1].numel() > self.max_tokens else "none"


def checkpoint_by_length(model: nn.Module, blocks: Sequence[nn.Module], limits: Sequence[int]) -> None:
    """Checkpoint each block of a stage above its limit of tokens."""
    disable_kv_cache(model)
    for block, limit in zip(blocks, limits, strict=True):
        LengthCheckpointedBlock(block, limit)


def checkpoint_all_lengths(model: nn.Module) -> bool:
    """Checkpoint a pipeline's blocks in every micro-batch from now on. Return whether that is a change."""
    wrappers = [get_wrapper(module, Slot.CHECKPOINTING) for module in model.modules()]
    limited = [each for each in wrappers if isinstance(each, LengthCheckpointedBlock) and each.max_tokens]
    for each in limited:
        each.max_tokens = 0
    return bool(limited)
