"""Estimate the compute cost of each block and assign blocks to pipeline stages.

Transformers use the planner's FLOP counts. For other models, cost is taken as proportional to the parameter count.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.parallel.blocks import ModelOutline, count_parameters, has_tied_ends, model_blocks
from trainingkit.parallel.schedules import SCHEDULES, ScheduleSpec
from trainingkit.parallel.stage_cut import StagePartition
from trainingkit.planner.models import Transformer, find_model


def cut(
    model: nn.Module,
    outline: ModelOutline | None,
    schedule: str,
    ranks: int,
    *,
    micro_batches: int = 1,
    tokens: int = 0,
    speeds: Sequence[float] | None = None,
    most: Sequence[int] | None = None,
) -> StagePartition:
    """Assign blocks to stages so that the slowest stage is as fast as possible.

    Args:
        ranks: The number of ranks in one pipeline.
        tokens: The sequence length, if any. Long sequences make layers more expensive relative to the head.
        speeds: Relative speeds of the ranks. None means equal speeds.
        most: The number of blocks that fit in each stage's memory, if known.

    Raises:
        ConfigError: If there are fewer blocks than stages, or the schedule does not support the model.
    """
    kind = SCHEDULES[schedule]
    stages, blocks = ranks * kind.chunks, model_blocks(model, outline)
    if outline is None or len(blocks) < stages:
        raise ConfigError(
            "The model has fewer blocks than the pipeline has stages.",
            field="parallel.pipeline",
            found=f"{len(blocks)} blocks in {type(model).__name__}",
            expected=f"at least {stages}, one for each stage",
            next_step="Lower parallel.pipeline, or use parallel.shard instead.",
        )
    _check_ends(model, outline, kind)
    costs, known = _planned_costs(model, len(blocks), tokens), True
    if costs is None:
        after = sum(count_parameters(model.get_submodule(name)) for name in outline.after)
        sizes = [float(count_parameters(block)) for block in blocks]
        costs, known = [*sizes[:-1], sizes[-1] + after], len(set(sizes)) == 1
    one_each = StagePartition(tuple(costs), (1,) * stages, schedule, micro_batches, known)
    return one_each.with_speeds(speeds or [1.0] * ranks, most if most and len(most) == stages else None)


def _planned_costs(model: nn.Module, blocks: int, tokens: int) -> list[float] | None:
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
    costs[-1] += shape.head_flops(1)
    return costs


def _is_dense(shape: Transformer, layer: int) -> bool:
    """Return whether this is a dense layer in a mixture of experts; see `planner.cost.stages`."""
    if shape.dense_first:
        return layer < shape.dense_layers
    before, after = (shape.dense_layers * end // shape.layers for end in (layer, layer + 1))
    return after > before


def _check_ends(model: nn.Module, outline: ModelOutline, kind: ScheduleSpec) -> None:
    """Raise ConfigError if two stages on the same rank would share a parameter."""
    if kind.folded and has_tied_ends(model, outline):
        raise ConfigError(
            "The first and the last stage would be on one rank, and they share a parameter.",
            field="parallel.schedule",
            found="'zbv', with tied embeddings",
            expected="'1f1b' or 'interleaved'",
            next_step="Set parallel.schedule = '1f1b'.",
        )
