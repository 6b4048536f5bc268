"""Predict which part of a model each rank will hold, without starting workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torch import nn

from trainingkit.parallel.blocks import count_parameters, model_blocks, outline_model
from trainingkit.parallel.cutting import cut
from trainingkit.parallel.degrees import Degrees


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
    tokens: int = 0,
    speeds: Sequence[float] | None = None,
) -> list[StageShare]:
    """Return the share of each pipeline position.

    Args:
        model: The full model, which may be on the meta device.
        tokens, speeds: See `cutting.cut`.

    Raises:
        ConfigError: If the model has fewer blocks than stages.
    """
    shard_ranks = degrees.shard * degrees.tensor
    outline = outline_model(model)
    if degrees.pipeline == 1:
        return [
            StageShare(
                "the whole model" if shard_ranks == 1 else f"1/{shard_ranks} of each matrix",
                count_parameters(model) // shard_ranks,
            )
        ]
    stages = cut(model, outline, schedule, degrees.pipeline, tokens=tokens, speeds=speeds)
    assert outline is not None
    blocks = model_blocks(model, outline)
    shares = []
    for numbers in stages.by_rank:
        own = [stages.ranges[stage] for stage in numbers]
        parameters = sum(count_parameters(block) for part in own for block in blocks[part.start : part.stop])
        parameters += sum(
            count_parameters(model.get_submodule(name)) for name in outline.before if any(not p.start for p in own)
        )
        last = any(part.stop == len(blocks) for part in own)
        parameters += sum(count_parameters(model.get_submodule(name)) for name in outline.after if last)
        holds = " and ".join(f"blocks {part.start + 1} to {part.stop}" for part in own)
        shares.append(
            StageShare(
                holds + (f", 1/{shard_ranks} of each matrix" if shard_ranks > 1 else ""), parameters // shard_ranks
            )
        )
    return shares
