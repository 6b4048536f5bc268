"""Convert a model and its optimizer to and from named tensors and JSON, keyed by parameter name.

model/<name>       parameters and persistent buffers; a tied tensor is stored once, under its first name
extra/<name>       a module's extra state when it is a tensor; otherwise in the JSON
optim/, group/     the optimizer's state (see `optimstate`)
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from trainingkit.core.logging import LOG
from trainingkit.recovery import names, optimstate
from trainingkit.recovery.lazy import materialize
from trainingkit.recovery.reading import check_fit, check_names
from trainingkit.recovery.store import spec_of


def training_tensors(model: nn.Module, optimizer: Optimizer) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the live tensors of the model and optimizer by name, and their other state as JSON values.

    Args:
        model: May be compiled or wrapped in DistributedDataParallel. The inner model's names are used.
        optimizer: An optimizer for the parameters of `model`.

    Raises:
        CheckpointError: If the optimizer holds a parameter that the model does not have.
    """
    module = names.inner(model)
    tensors = {f"model/{name}": tensor for name, tensor in names.model_tensors(module).items()}
    extra: dict[str, Any] = {}
    for name, value in names.extra_state(module).items():
        (tensors if isinstance(value, Tensor) else extra)[f"extra/{name}"] = value
    optimizer_tensors, rest = optimstate.flatten(optimizer, names.group_names(module, optimizer))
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
        tensors: The tensors from `load_new` or `lazy.open_tensors`. They are copied, and unknown prefixes are ignored.
        rest: The second result of `training_tensors`.
        omitted: Names of parameters that the snapshot does not store. They keep their values.

    Returns:
        Warnings about optimizer settings that the snapshot lacks. They are also logged.

    Raises:
        CheckpointError: If the names, shapes, dtypes or parameter groups differ. Nothing is modified in that case.
    """
    module = names.inner(model)
    targets = {f"model/{name}": tensor for name, tensor in names.model_tensors(module).items() if name not in omitted}
    sources = {name: tensor for name, tensor in tensors.items() if name.startswith("model/")}
    check_fit(targets, {name: spec_of(tensor) for name, tensor in sources.items()})
    extra = {n: value for n, value in {**tensors, **rest["extra_state"]}.items() if n.startswith("extra/")}
    check_names(found=extra, expected={f"extra/{name}" for name in names.extra_state(module)})
    notes = optimstate.restore(optimizer, names.group_names(module, optimizer), tensors, rest["optimizer"])
    with torch.no_grad():
        for name, target in targets.items():
            target.copy_(sources[name])
    for name, value in extra.items():
        names.set_extra_state(module, name.removeprefix("extra/"), materialize(value))
    for note in notes:
        LOG.warning(note)
    return notes
