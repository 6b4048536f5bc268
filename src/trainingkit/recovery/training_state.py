"""Convert a model and any `torch.optim.Optimizer` to and from named tensors and JSON, keyed by parameter name.

    model/<name>               parameters and persistent buffers; a tied tensor is stored once, under its first name
    extra/<name>               a module's extra state when it is a tensor; otherwise in the JSON
    optim/<parameter>/<key>    the optimizer's state tensors; other values are in the JSON under `state`
    group/<index>/<key>        tensor hyperparameters; other values are in the JSON under `groups`

PyTorch's own functions would not restore the optimizer bitwise: torch.distributed.checkpoint.state_dict takes an
optimizer step if the state is empty, and Optimizer.load_state_dict casts the state to the parameter's dtype.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.compat.modules import compiled_source
from trainingkit.core.errors import CheckpointError
from trainingkit.core.logging import LOG
from trainingkit.device import synchronize
from trainingkit.optim.roles import is_grouped_by_role
from trainingkit.recovery.reading import check_names, check_specs, materialize
from trainingkit.recovery.store import spec_of
from trainingkit.upgrade.optimizer_groups import upgrade_group, upgrade_parameter_state

EXTRA_KEY = "_extra_state"
"""The suffix of the key under which `Module.state_dict` stores the result of `get_extra_state`."""

GroupNames = Sequence[Sequence[str]]
"""Parameter names of each group, in the order of `param_groups`."""


def training_tensors(model: nn.Module, optimizer: Optimizer) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the model's and optimizer's tensors by name, without copying, and their other state as JSON values.

    Args:
        model: May be compiled or wrapped in DistributedDataParallel. The inner model's names are used.
        optimizer: An optimizer for the parameters of `model`.

    Raises:
        CheckpointError: If the optimizer holds a parameter that the model does not have.
    """
    module = unwrap_model(model)
    tensors = {f"model/{name}": tensor for name, tensor in model_tensors(module).items()}
    extra: dict[str, Any] = {}
    for name, value in extra_state(module).items():
        (tensors if isinstance(value, Tensor) else extra)[f"extra/{name}"] = value
    optimizer_tensors, rest = _flatten_optimizer(optimizer, parameter_group_names(module, optimizer))
    return tensors | optimizer_tensors, {"optimizer": rest, "extra_state": extra}


def restore_training(
    model: nn.Module,
    optimizer: Optimizer,
    tensors: Mapping[str, Tensor],
    rest: Mapping[str, Any],
    *,
    omitted: Container[str] = (),
) -> Sequence[str]:
    """Load the result of `training_tensors` into a model and optimizer, including the hyperparameters.

    Args:
        tensors: The tensors from `open_tensors`. They are copied, and unknown prefixes are ignored.
        rest: The second result of `training_tensors`.
        omitted: Names of parameters that the snapshot does not store. They keep their values.

    Returns:
        Warnings about optimizer settings that the snapshot lacks. They are also logged.

    Raises:
        CheckpointError: If the names, shapes, dtypes or parameter groups differ. Nothing is modified in that case.
    """
    module = unwrap_model(model)
    targets = {f"model/{name}": tensor for name, tensor in model_tensors(module).items() if name not in omitted}
    sources = {name: tensor for name, tensor in tensors.items() if name.startswith("model/")}
    check_specs(targets, {name: spec_of(tensor) for name, tensor in sources.items()})
    extra = {n: value for n, value in {**tensors, **rest["extra_state"]}.items() if n.startswith("extra/")}
    check_names(found=extra, expected={f"extra/{name}" for name in extra_state(module)})
    notes = _restore_optimizer(optimizer, parameter_group_names(module, optimizer), tensors, rest["optimizer"])
    with torch.no_grad():
        for name, target in targets.items():
            target.copy_(sources[name])
    for name, value in extra.items():
        set_extra_state(module, name.removeprefix("extra/"), materialize(value))
    for note in notes:
        LOG.warning(note)
    return notes


def unwrap_model(model: nn.Module) -> nn.Module:
    """Unwrap DistributedDataParallel and torch.compile."""
    while True:
        if isinstance(model, DistributedDataParallel):
            model = model.module
        elif (compiled := compiled_source(model)) is not None:
            model = compiled
        else:
            return model


def model_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and persistent buffers by name. A tied tensor appears once, under its first name."""
    persistent = {name for name in module.state_dict(keep_vars=True) if not name.endswith(EXTRA_KEY)}
    named = [*module.named_parameters(), *module.named_buffers()]
    return {name: tensor for name, tensor in named if name in persistent}


def extra_state(module: nn.Module) -> dict[str, Any]:
    """Return the results of the modules' `get_extra_state`, by name."""
    return {name: value for name, value in module.state_dict().items() if name.endswith(EXTRA_KEY)}


def set_extra_state(module: nn.Module, name: str, value: Any) -> None:
    """Restore one module's extra state."""
    owner = name.removesuffix(EXTRA_KEY).rstrip(".")
    module.get_submodule(owner).set_extra_state(value)


def parameter_group_names(module: nn.Module, optimizer: Optimizer) -> list[list[str]]:
    """Return the parameter names of each of the optimizer's groups, in order.

    Raises:
        CheckpointError: If the optimizer holds a parameter that the model does not have.
    """
    names: dict[Tensor, str] = {parameter: name for name, parameter in module.named_parameters()}
    for parameter in (each for group in optimizer.param_groups for each in group["params"]):
        if parameter not in names:
            raise CheckpointError(
                "The optimizer holds a parameter that the model does not have.",
                field="optimizer",
                found=str(spec_of(parameter)),
                expected="parameters of the model that is saved with it",
                next_step="Build the optimizer from model.parameters().",
            )
    return [[names[parameter] for parameter in group["params"]] for group in optimizer.param_groups]


def _flatten_optimizer(optimizer: Optimizer, group_names: GroupNames) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the optimizer's tensors by name, without copying, and its other state as JSON values."""
    tensors: dict[str, Tensor] = {}
    state: dict[str, dict[str, Any]] = {}
    for name, (parameter, _) in _parameters_by_name(optimizer, group_names).items():
        for key, value in optimizer.state.get(parameter, {}).items():
            if getattr(value, "is_paged", False):  # The CPU must not read CUDA managed memory while a kernel runs.
                synchronize(parameter.device)
            if isinstance(value, Tensor):
                tensors[f"optim/{name}/{key}"] = value
            else:
                state.setdefault(name, {})[key] = value
    groups: list[dict[str, Any]] = []
    for index, (group, names) in enumerate(zip(optimizer.param_groups, group_names, strict=True)):
        settings = {key: value for key, value in group.items() if key != "params"}
        tensors |= {f"group/{index}/{key}": value for key, value in settings.items() if isinstance(value, Tensor)}
        groups.append({"params": list(names)} | {k: v for k, v in settings.items() if not isinstance(v, Tensor)})
    return tensors, {"class": type(optimizer).__qualname__, "groups": groups, "state": state}


def _restore_optimizer(
    optimizer: Optimizer, group_names: GroupNames, tensors: Mapping[str, Tensor], rest: Mapping[str, Any]
) -> Sequence[str]:
    """Load the result of `_flatten_optimizer`, and return notices about hyperparameters that the snapshot lacks.

    Raises:
        CheckpointError: If the class, parameters or groups differ. The optimizer is then unchanged.
    """
    _check_class(optimizer, rest.get("class"))
    saved_groups = _matching_groups(optimizer, group_names, rest["groups"])
    by_name = _parameters_by_name(optimizer, group_names)
    state = _unflatten_state(tensors, rest["state"])
    check_names(found=set(state) | set(by_name), expected=by_name)
    groups = enumerate(zip(optimizer.param_groups, saved_groups, strict=True))
    notes = [_restore_group(index, group, values, tensors) for index, (group, values) in groups]
    optimizer.state.clear()
    for name, stored in state.items():
        parameter, group = by_name[name]
        entries = upgrade_parameter_state(stored, group.get("algorithm")) if is_grouped_by_role(optimizer) else stored
        optimizer.state[parameter] = {key: _copy_to_device(key, v, parameter, group) for key, v in entries.items()}
    return [note for note in notes if note]


def _parameters_by_name(optimizer: Optimizer, group_names: GroupNames) -> dict[str, tuple[Tensor, Mapping[str, Any]]]:
    """Return each parameter and its group, by name."""
    groups = zip(optimizer.param_groups, group_names, strict=True)
    return {name: (p, group) for group, names in groups for name, p in zip(names, group["params"], strict=True)}


def _check_class(optimizer: Optimizer, saved: str | None) -> None:
    """Raise CheckpointError unless the optimizer's class name is `saved`, if the snapshot names one."""
    current = type(optimizer).__qualname__
    if saved not in (None, current):
        raise CheckpointError(
            "The optimizer class differs from the one in the snapshot.",
            field="optimizer",
            found=current,
            expected=saved,
            next_step=f"Build the loop with {saved} again, or begin a new run in another folder.",
        )


def _matching_groups(
    optimizer: Optimizer, current: GroupNames, saved: Sequence[Mapping[str, Any]]
) -> Sequence[Mapping[str, Any]]:
    """Return the saved settings for each of the optimizer's groups.

    Raises:
        CheckpointError: If the parameters differ, or the user has grouped them differently.
    """
    check_names(found=[n for group in saved for n in group["params"]], expected=[n for group in current for n in group])
    if is_grouped_by_role(optimizer):
        groups = zip(optimizer.param_groups, current, strict=True)
        return [upgrade_group(saved, names, group.get("algorithm")) for group, names in groups]
    if [list(group) for group in current] != [group["params"] for group in saved]:
        raise CheckpointError(
            "The optimizer's parameter groups differ from those in the snapshot.",
            field="optimizer.param_groups",
            found=f"{len(saved)} groups of {[len(group['params']) for group in saved]} parameters",
            expected=f"{len(current)} groups of {[len(group) for group in current]} parameters, in the same order",
            next_step="Resume with the optimizer settings that made the snapshot.",
        )
    return saved


def _unflatten_state(
    tensors: Mapping[str, Tensor], plain: Mapping[str, Mapping[str, Any]]
) -> dict[str, dict[str, Any]]:
    state: dict[str, dict[str, Any]] = {name: dict(entries) for name, entries in plain.items()}
    for name, tensor in tensors.items():
        if name.startswith("optim/"):
            parameter, _, key = name.removeprefix("optim/").rpartition("/")
            state.setdefault(parameter, {})[key] = tensor
    return state


def _restore_group(index: int, group: dict[str, Any], values: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> str:
    """Restore one group's hyperparameters, and return a notice about those that the snapshot lacks."""
    prefix = f"group/{index}/"
    stored = {name.removeprefix(prefix): tensor for name, tensor in tensors.items() if name.startswith(prefix)}
    missing = ", ".join(f"{key} = {group[key]!r}" for key in sorted(set(group) - set(values) - set(stored)))
    group.update({key: value for key, value in values.items() if key != "params"})
    for key, tensor in stored.items():
        current = group.get(key)
        group[key] = tensor.to(current.device if isinstance(current, Tensor) else tensor.device, copy=True)
    return f"Optimizer group {index}: the snapshot lacks {missing}, so the current value is kept." if missing else ""


def _copy_to_device(key: str, value: Any, parameter: Tensor, group: Mapping[str, Any]) -> Any:
    """Copy a state tensor to its parameter's device and strides, which fused kernels rely on."""
    if not isinstance(value, Tensor):
        return value
    if key == "step" and not (group.get("fused") or group.get("capturable")):
        return value.clone()
    if value.shape == parameter.shape:
        return torch.empty_like(parameter, dtype=value.dtype, requires_grad=False).copy_(value)
    return torch.empty(value.shape, dtype=value.dtype, device=parameter.device).copy_(value)
