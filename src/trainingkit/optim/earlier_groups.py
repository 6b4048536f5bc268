"""Let `trainingkit.muon(model)` load a `state_dict` whose groups followed the parameters' dimensions.

Such a `state_dict` numbers the parameters instead of naming them, so its groups must be derived from the model again.
`upgrade.optimizer_groups` then converts it like a snapshot.

`torch.distributed.checkpoint` reads only the entries that an optimizer already has, so it cannot find those of a
parameter that has changed its algorithm. Load such a checkpoint into `earlier_optimizer(optimizer)`, and pass that
one's `state_dict()` to `optimizer.load_state_dict`.
"""

from __future__ import annotations

from typing import Any

from torch import nn
from torch.optim import Optimizer

from trainingkit.models.parameters import embeddings, head, parameter_ids
from trainingkit.optim.muon_adamw import MuonAdamW
from trainingkit.optim.roles import CONVOLUTIONS
from trainingkit.upgrade.optimizer_groups import upgrade_group, upgrade_parameter_state

Group = dict[str, Any]

_EARLIER = "_trainingkit_earlier_groups"


def accept_earlier_groups(optimizer: Optimizer, model: nn.Module) -> None:
    """Make the optimizer's `load_state_dict` convert a state with groups by dimension."""
    setattr(optimizer, _EARLIER, _groups_by_dimension(model))
    optimizer.register_load_state_dict_pre_hook(_convert)


def earlier_parameters(optimizer: Optimizer) -> list[nn.Parameter]:
    """Return the parameters in the order of the groups by dimension, or none unless `trainingkit.muon` built it."""
    return [parameter for group in getattr(optimizer, _EARLIER, ()) for parameter in group["params"]]


def earlier_optimizer(optimizer: Optimizer) -> MuonAdamW:
    """Return an optimizer with groups by dimension, for the parameters of a result of `trainingkit.muon`."""
    # A checkpoint fills in only the settings that a group has, and some are optional.
    settings = {group["algorithm"]: group for group in optimizer.param_groups}
    return MuonAdamW(settings.get(group["algorithm"], {}) | group for group in getattr(optimizer, _EARLIER))


def _groups_by_dimension(model: nn.Module) -> list[Group]:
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
    groups = [
        {"params": matrices, "algorithm": "muon"},
        {"params": others, "algorithm": "adamw"},
        {"params": vectors, "algorithm": "adamw"},
    ]
    return [group for group in groups if group["params"]]


def _convert(optimizer: Optimizer, stored: dict[str, Any]) -> dict[str, Any]:
    stored_groups = stored["param_groups"]
    if _sizes(stored_groups) == _sizes(optimizer.param_groups):
        pairs = zip(optimizer.param_groups, stored_groups, strict=True)
        return {**stored, "param_groups": [_with_settings(group, own, stored_groups) for own, group in pairs]}
    if _sizes(stored_groups) != _sizes(getattr(optimizer, _EARLIER)):
        return stored
    stored_keys = [key for group in stored_groups for key in group["params"]]
    keys = dict(zip(earlier_parameters(optimizer), stored_keys, strict=True))
    groups = []
    state = {}
    for group in optimizer.param_groups:
        members = [keys[parameter] for parameter in group["params"]]
        groups.append(group | upgrade_group(stored_groups, members, group["algorithm"]))
        for key in filter(stored["state"].__contains__, members):
            state[key] = upgrade_parameter_state(stored["state"][key], group["algorithm"])
    return {**stored, "param_groups": groups, "state": state}


def _with_settings(group: Group, own: Group, stored_groups: list[Group]) -> Group:
    """Return a stored group, with the settings of its algorithm if it has none.

    `torch.distributed.checkpoint` gives a stored group's settings only to the last of the groups that it has become.
    """
    if group.keys() != {"params"}:
        return group
    related = next((each for each in stored_groups if each.get("algorithm") == own["algorithm"]), {})
    return own | related | group | {"weight_decay": own["weight_decay"]}


def _sizes(groups: list[Group]) -> list[int]:
    return [len(group["params"]) for group in groups]
