"""Plan the pipeline stages of a model: estimate the cost of each block, and assign the blocks to ranks.

Transformers use the planner's FLOP counts. For other models, cost is taken as proportional to the parameter count. The
schedules are PyTorch's, under the names that `planner.schedule` registers. `preview_stages` predicts which part of a
model each rank will hold, without starting workers.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn
from torch.distributed.pipelining import schedules as pytorch

from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.parallel.blocks import ModelOutline, count_parameters, has_tied_embedding, model_blocks, outline_model
from trainingkit.parallel.section import Degrees
from trainingkit.parallel.stage_partition import StagePartition, stages_of
from trainingkit.planner.models import Transformer, find_model
from trainingkit.planner.schedule import trained_schedules


@dataclass(frozen=True)
class ScheduleSpec:
    """A pipeline schedule and its assignment of stages to ranks.

    Args:
        schedule: The PyTorch schedule class.
        chunks: The number of stages per rank.
        folded: Whether stages form a V shape, with the first and last stage on the first rank.
    """

    schedule: Any
    chunks: int = 1
    folded: bool = False

    def stages_of(self, rank: int, ranks: int) -> Sequence[int]:
        """Return the indices of a rank's stages."""
        return stages_of(rank, ranks, self.chunks, folded=self.folded)


def schedule_spec(name: str, chunks: int | None = None) -> ScheduleSpec:
    """Return the schedule that recipes call `name`, with `chunks` stages per rank or else its usual number."""
    entry = trained_schedules()[name]
    assert entry.trained is not None
    return ScheduleSpec(getattr(pytorch, entry.trained.pytorch), chunks or entry.trained.chunks, entry.folded)


def plan_stages(
    model: nn.Module,
    outline: ModelOutline | None,
    schedule: str,
    ranks: int,
    *,
    chunks: int | None = None,
    micro_batches: int = 1,
    tokens: int = 0,
    speeds: Sequence[float] | None = None,
    max_blocks: Sequence[int] | None = None,
    head_share: float = 1.0,
) -> StagePartition:
    """Assign blocks to stages so that the slowest stage is as fast as possible.

    Args:
        ranks: The number of ranks in one pipeline.
        chunks: The number of stages per rank. By default, the schedule's usual one.
        tokens: The sequence length, if any. Long sequences make layers more expensive relative to the head.
        speeds: Relative speeds of the ranks. None means equal speeds.
        max_blocks: The number of blocks that fit in each stage's memory, if known.
        head_share: The fraction of the tokens for which the output head runs.

    Raises:
        ConfigError: If there are fewer blocks than stages, or the schedule does not support the model.
    """
    spec = schedule_spec(schedule, chunks)
    check_stages(model, outline, spec, ranks)
    assert outline is not None
    stages = ranks * spec.chunks
    blocks = model_blocks(model, outline)
    costs, known = _planned_costs(model, len(blocks), tokens, head_share), True
    if costs is None:
        after = sum(count_parameters(model.get_submodule(name)) for name in outline.after)
        sizes = [float(count_parameters(block)) for block in blocks]
        costs, known = [*sizes[:-1], sizes[-1] + after], len(set(sizes)) == 1
    one_each = StagePartition(tuple(costs), (1,) * stages, schedule, micro_batches, known, spec.chunks)
    limits = max_blocks if max_blocks and len(max_blocks) == stages else None
    return one_each.with_speeds(speeds or [1.0] * ranks, limits)


def check_stages(model: nn.Module, outline: ModelOutline | None, spec: ScheduleSpec, ranks: int) -> None:
    """Raise ConfigError if there are fewer blocks than stages, or the schedule does not support the model."""
    stages, blocks = ranks * spec.chunks, model_blocks(model, outline)
    if outline is None or len(blocks) < stages:
        raise ConfigError(
            "The model has fewer blocks than the pipeline has stages.",
            field="parallel.pipeline",
            found=f"{len(blocks)} blocks in {type(model).__name__}",
            expected=f"at least {stages}, one for each stage",
            next_step=f"Lower parallel.{'chunks' if spec.chunks > 2 else 'pipeline'}, or use parallel.shard instead.",
        )
    if spec.folded and has_tied_embedding(model, outline):
        raise ConfigError(
            "The first and the last stage would be on one rank, and they share a parameter.",
            field="parallel.schedule",
            found="'zbv', with tied embeddings",
            expected="'1f1b' or 'interleaved'",
            next_step="Set parallel.schedule = '1f1b'.",
        )


def _planned_costs(model: nn.Module, blocks: int, tokens: int, head_share: float) -> list[float] | None:
    """Return each block's FLOPs per token, with the head added to the last, or None for an unknown model."""
    if not hasattr(model, "config"):
        return None
    try:
        shape = find_model(model)
    except TrainingKitError:
        return None
    if not isinstance(shape, Transformer) or shape.layers != blocks:
        return None
    costs = [shape.layer_flops(1, tokens, dense=_is_dense(shape, layer)) for layer in range(blocks)]
    costs[-1] += head_share * shape.head_flops(1)
    return costs


def _is_dense(shape: Transformer, layer: int) -> bool:
    """Return whether this is a dense layer in a mixture of experts; see `planner.cost.stages`."""
    if shape.dense_first:
        return layer < shape.dense_layers
    before, after = (shape.dense_layers * end // shape.layers for end in (layer, layer + 1))
    return after > before


@dataclass(frozen=True)
class StageShare:
    """The part of a model that the ranks at one pipeline position hold.

    Args:
        holds: A description for the user.
        parameters: The number of parameters on each of these ranks.
    """

    holds: str
    parameters: int


def preview_stages(
    model: nn.Module,
    degrees: Degrees,
    schedule: str,
    *,
    chunks: int | None = None,
    tokens: int = 0,
    speeds: Sequence[float] | None = None,
) -> list[StageShare]:
    """Predict which part of the model the ranks at each pipeline position will hold.

    Args:
        model: The full model, which may be on the meta device.
        chunks, tokens, speeds: See `plan_stages`.

    Raises:
        ConfigError: If the model has fewer blocks than stages.
    """
    shard_ranks = degrees.stage_ranks
    outline = outline_model(model)
    if degrees.pipeline == 1:
        holds = "the whole model" if shard_ranks == 1 else f"1/{shard_ranks} of each matrix"
        return [StageShare(holds, count_parameters(model) // shard_ranks)]
    stages = plan_stages(model, outline, schedule, degrees.pipeline, chunks=chunks, tokens=tokens, speeds=speeds)
    assert outline is not None
    blocks = model_blocks(model, outline)
    shares = []
    for stage_indices in stages.by_rank:
        ranges = [stages.ranges[stage] for stage in stage_indices]
        modules = [block for part in ranges for block in blocks[part.start : part.stop]]
        if any(part.start == 0 for part in ranges):
            modules += map(model.get_submodule, outline.before)
        if any(part.stop == len(blocks) for part in ranges):
            modules += map(model.get_submodule, outline.after)
        holds = " and ".join(f"blocks {part.start + 1} to {part.stop}" for part in ranges)
        holds += f", 1/{shard_ranks} of each matrix" if shard_ranks > 1 else ""
        shares.append(StageShare(holds, sum(map(count_parameters, modules)) // shard_ranks))
    return shares
