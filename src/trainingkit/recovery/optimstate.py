"""Save and restore the state of any `torch.optim.Optimizer` by parameter name.

PyTorch's own functions would not restore the state bitwise: torch.distributed.checkpoint.state_dict takes an optimizer
step if the state is empty, and Optimizer.load_state_dict casts the state to the parameter's dtype.

    optim/<parameter>/<key>    state tensors; other values are in the JSON under `state`
    group/<index>/<key>        tensor hyperparameters; other values are in the JSON under `groups`
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from trainingkit.core.errors import CheckpointError
from trainingkit.recovery.reading import check_names

Names = Sequence[Sequence[str]]
"""Parameter names of each group, in the order of `param_groups`."""


def flatten(optimizer: Optimizer, group_names: Names) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the optimizer's live tensors by name, and its other state as JSON values."""
    tensors: dict[str, Tensor] = {}
    state: dict[str, dict[str, Any]] = {}
    for name, (parameter, _) in _parameters(optimizer, group_names).items():
        for key, value in optimizer.state.get(parameter, {}).items():
            if isinstance(value, Tensor):
                tensors[f"optim/{name}/{key}"] = value
            else:
                state.setdefault(name, {})[key] = value
    groups: list[dict[str, Any]] = []
    for index, (group, names) in enumerate(zip(optimizer.param_groups, group_names, strict=True)):
        hyper = {key: value for key, value in group.items() if key != "params"}
        tensors |= {f"group/{index}/{key}": value for key, value in hyper.items() if isinstance(value, Tensor)}
        groups.append({"params": list(names)} | {k: v for k, v in hyper.items() if not isinstance(v, Tensor)})
    return tensors, {"class": type(optimizer).__qualname__, "groups": groups, "state": state}


def restore(
    optimizer: Optimizer, group_names: Names, tensors: Mapping[str, Tensor], rest: Mapping[str, Any]
) -> Sequence[str]:
    """Load the result of `flatten`, and return notices about hyperparameters that the snapshot lacks.

    Raises:
        CheckpointError: If the class, parameters or groups differ. The optimizer is then unchanged.
    """
    _check_class(optimizer, rest.get("class"))
    _check_groups(group_names, rest["groups"])
    by_name = _parameters(optimizer, group_names)
    state = _unflatten(tensors, rest["state"])
    check_names(found=set(state) | set(by_name), expected=by_name)
    saved = with_older_settings(optimizer, rest["groups"])
    groups = enumerate(zip(optimizer.param_groups, saved, strict=True))
    notes = [_restore_group(index, group, values, tensors) for index, (group, values) in groups]
    optimizer.state.clear()
    for name, entries in state.items():
        parameter, group = by_name[name]
        optimizer.state[parameter] = {key: _copy_to_device(key, v, parameter, group) for key, v in entries.items()}
    return [note for note in notes if note]


def _parameters(optimizer: Optimizer, group_names: Names) -> dict[str, tuple[Tensor, Mapping[str, Any]]]:
    """Return each parameter and its group, by name."""
    groups = zip(optimizer.param_groups, group_names, strict=True)
    return {name: (p, group) for group, names in groups for name, p in zip(names, group["params"], strict=True)}


def _check_class(optimizer: Optimizer, saved: str | None) -> None:
    """Raise CheckpointError unless the optimizer's class name is `saved`, which is None in older snapshots."""
    own = type(optimizer).__qualname__
    if saved not in (None, own):
        raise CheckpointError(
            "The optimizer class differs from the one in the snapshot.",
            field="optimizer",
            found=own,
            expected=saved,
            next_step=f"Build the loop with {saved} again, or begin a new run in another folder.",
        )


def with_older_settings(optimizer: Optimizer, stored: Sequence[Mapping[str, Any]]) -> Sequence[Mapping[str, Any]]:
    """Fill in the settings that older versions did not store, from the optimizer's `where_missing` attribute."""
    older: Mapping[str, Any] = getattr(optimizer, "where_missing", {})
    return [
        {**{name: value for name, value in older.items() if name in group}, **values}
        for group, values in zip(optimizer.param_groups, stored, strict=True)
    ]


def _check_groups(own: Names, saved: Sequence[Mapping[str, Any]]) -> None:
    check_names(found=[n for group in saved for n in group["params"]], expected=[n for group in own for n in group])
    if [list(group) for group in own] != [group["params"] for group in saved]:
        raise CheckpointError(
            "The optimizer's parameter groups differ from those in the snapshot.",
            field="optimizer.param_groups",
            found=f"{len(saved)} groups of {[len(group['params']) for group in saved]} parameters",
            expected=f"{len(own)} groups of {[len(group) for group in own]} parameters, in the same order",
            next_step="Resume with the optimizer settings that made the snapshot.",
        )


def _unflatten(tensors: Mapping[str, Tensor], plain: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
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
    lacking = ", ".join(f"{key} = {group[key]!r}" for key in sorted(set(group) - set(values) - set(stored)))
    group.update({key: value for key, value in values.items() if key != "params"})
    for key, tensor in stored.items():
        own = group.get(key)
        group[key] = tensor.to(own.device if isinstance(own, Tensor) else tensor.device, copy=True)
    return f"Optimizer group {index}: the snapshot lacks {lacking}, so the current value is kept." if lacking else ""


def _copy_to_device(key: str, value: Any, parameter: Tensor, group: Mapping[str, Any]) -> Any:
    """Copy a state tensor to its parameter's device and strides, which fused kernels rely on."""
    if not isinstance(value, Tensor):
        return value
    if key == "step" and not (group.get("fused") or group.get("capturable")):
        return value.clone()
    if value.shape == parameter.shape:
        return torch.empty_like(parameter, dtype=value.dtype, requires_grad=False).copy_(value)
    return torch.empty(value.shape, dtype=value.dtype, device=parameter.device).copy_(value)
