"""Find out how much state a recipe's optimizer keeps, without allocating it."""

from __future__ import annotations

import torch
from torch import nn

from trainingkit.config.recipe import Recipe


def count_moments(model: nn.Module, recipe: Recipe) -> dict[nn.Parameter, int]:
    """Count each parameter's full-size optimizer states, by running a step on a tiny matrix in each group."""
    optimizer = recipe.optimizer_section().model_copy(update={"states": "fp32"}).build(model)
    members = {}
    for group in optimizer.param_groups:
        tiny = nn.Parameter(torch.ones(4, 4))
        tiny.grad = torch.ones(4, 4)
        members[tiny], group["params"] = group["params"], [tiny]
    optimizer.step()
    averages = int(recipe.averages_weights)
    return {
        parameter: averages
        + sum(getattr(state, "shape", None) == tiny.shape for state in optimizer.state[tiny].values())
        for tiny, parameters in members.items()
        for parameter in parameters
    }
