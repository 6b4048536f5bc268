"""Let `trainingkit.muon(model)` load a `state_dict` whose groups followed the parameters' dimensions.

Such a `state_dict` numbers the parameters instead of naming them, so its groups must be derived from the model again.
`upgrade.optimizer_groups` then converts it like a snapshot.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from torch import nn
from torch.optim import Optimizer

from trainingkit.models.parameters import embeddings, head, parameter_ids
from trainingkit.optim.roles import CONVOLUTIONS
from trainingkit.upgrade.optimizer_groups import upgrade_group, upgrade_parameter_state


def accept_earlier_groups(optimizer: Optimizer, model: nn.Module) -> None:
    """Make the optimizer's `load_state_dict` convert a state with groups by dimension."""
    optimizer.register_load_state_dict_pre_hook(partial(_convert, _groups_by_dimension(model)))


def _groups_by_dimension(model: nn.Module) -> list[list[nn.Parameter]]:
    convolutions = [module for module in model.modules() if isinstance(module, CONVOLUTIONS)]
    filters = {id(module.weight) for module in convolutions}
    outer = parameter_ids([*(embeddings(model) or convolutions[:1]), *head(model)])
    matrices, others, vectors = [], [], []
    for parameter in model.parameters():
        if not parameter.requires_grad:
            continue
        is_matrix = (parameter.dim() == 2 or id(parameter) in filters) and 1 < len(parameter) < parameter.numel()
        if is_matrix and id(parameter) not in outer:
            matrices.append(parameter)
        else:
            (others if parameter.dim() > 1 else vectors).append(parameter)
    return [group for group in (matrices, others, vectors) if group]


def _convert(earlier: list[list[nn.Parameter]], optimizer: Optimizer, stored: dict[str, Any]) -> dict[str, Any]:
    stored_groups = stored["param_groups"]
    sizes = [len(group["params"]) for group in stored_groups]
    is_current = sizes == [len(group["params"]) for group in optimizer.param_groups]
    if is_current or sizes != [len(group) for group in earlier]:
        return stored
    keys = {
        parameter: key
        for members, group in zip(earlier, stored_groups, strict=True)
        for parameter, key in zip(members, group["params"], strict=True)
    }
    groups = []
    state = {}
    for group in optimizer.param_groups:
        members = [keys[parameter] for parameter in group["params"]]
        groups.append(group | upgrade_group(stored_groups, members, group["algorithm"]))
        for key in filter(stored["state"].__contains__, members):
            state[key] = upgrade_parameter_state(stored["state"][key], group["algorithm"])
    return {**stored, "param_groups": groups, "state": state}
