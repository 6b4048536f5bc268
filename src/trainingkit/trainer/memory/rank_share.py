"""Determine which part of a model the ranks at each pipeline position hold."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from torch import nn

from trainingkit.config.recipe import Recipe
from trainingkit.models.parameters import embeddings, head, parameter_ids
from trainingkit.parallel import Degrees
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.parallel.stage_planning import plan_stages
from trainingkit.planner.schedule import trained_schedules
from trainingkit.planner.schedule.registry import Shape


@dataclass(frozen=True)
class RankShare:
    """One rank's part of a model.

    Args:
        elements: The local elements of each parameter on this rank, by name.
        blocks: The indices of its blocks.
        in_flight: The number of micro-batches whose activations it holds at once.
    """

    degrees: Degrees
    elements: Mapping[str, int]
    blocks: frozenset[int]
    in_flight: float = 1.0


def rank_shares(model: nn.Module, recipe: Recipe, degrees: Degrees, tokens: int) -> list[RankShare]:
    """Return the share of each pipeline position, assuming equal speeds unless `balance` lists them."""
    outline = outline_model(model)
    blocks = model_blocks(model, outline)
    unsplit = parameter_ids(embeddings(model)) - parameter_ids(head(model))  # tensor parallelism does not split these

    def local(modules: list[nn.Module]) -> dict[str, int]:
        own = {id(parameter) for module in modules for parameter in module.parameters()}
        return {
            name: -(-p.numel() // (degrees.shard * (degrees.tensor if p.dim() > 1 and id(p) not in unsplit else 1)))
            for name, p in model.named_parameters()
            if id(p) in own
        }

    if degrees.pipeline == 1:
        return [RankShare(degrees, local([model]), frozenset(range(len(blocks))))]
    section, balance = recipe.parallel, recipe.balance
    speeds = None if isinstance(balance, str) or len(balance) != degrees.pipeline else balance
    stages = plan_stages(
        model,
        outline,
        section.schedule,
        degrees.pipeline,
        micro_batches=section.micro_batches,
        tokens=tokens,
        speeds=speeds,
    )
    assert outline is not None
    shares = []
    for place, numbers in enumerate(stages.by_rank):
        own = frozenset(index for number in numbers for index in stages.ranges[number])
        ends = [*(outline.before if 0 in own else ()), *(outline.after if len(blocks) - 1 in own else ())]
        modules = [*(blocks[index] for index in own), *map(model.get_submodule, ends)]
        shape = Shape(degrees.pipeline, section.micro_batches, len(numbers))
        shares.append(RankShare(degrees, local(modules), own, trained_schedules()[section.schedule].held(shape, place)))
    return shares
