"""Check that a user's optimizer is a torch optimizer and covers all trainable parameters."""

from __future__ import annotations

import inspect

from torch import nn
from torch.optim import Optimizer

from trainingkit.compat.modules import has_step_hooks
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import format_names

MAX_NAMED = 3
"""Maximum number of parameters named in the warning."""


def unwrap_optimizer(optimizer: object) -> Optimizer:
    """Return the torch optimizer inside wrappers that expose it as `.optimizer`, as in Accelerate and Lightning.

    Raises:
        ConfigError: If there is no torch optimizer inside.
    """
    inner = optimizer
    while inner is not None and not has_step_hooks(inner):
        inner = getattr(inner, "optimizer", None)
    if isinstance(inner, Optimizer):
        return inner
    check_optimizer(optimizer)
    raise ConfigError(
        "This optimizer wraps another one, so its steps cannot be hooked.",
        field="optimizer",
        found=type(optimizer).__name__,
        expected="the torch.optim.Optimizer that it wraps",
        next_step="Pass the inner optimizer. Your loop can still call step() on the wrapper.",
    )


def check_optimizer(optimizer: object) -> None:
    """Reject anything that is not a torch optimizer.

    Raises:
        ConfigError: If it is not one. The error explains how to combine optimizers, since users often pass a list.
    """
    if isinstance(optimizer, Optimizer):
        return
    found = type(optimizer).__name__
    if isinstance(optimizer, tuple | list):
        found += f" of {', '.join(type(one).__name__ for one in optimizer) or 'nothing'}"
    raise ConfigError(
        "This is not a torch optimizer.",
        field="optimizer",
        found=found,
        expected="one torch.optim.Optimizer over all trainable parameters of the model",
        next_step="Pass a single optimizer. To combine Muon with AdamW, use trainingkit.muon(model).",
    )


def check_steps_without_closure(optimizer: Optimizer) -> None:
    """Raise ConfigError if `optimizer.step` requires a closure, as that of LBFGS does."""
    closure = inspect.signature(optimizer.step).parameters.get("closure")
    if closure is not None and closure.default is closure.empty:
        raise ConfigError(
            "`attach` does not support optimizers that require a closure, because it computes each loss only once.",
            field="optimizer",
            found=type(optimizer).__name__,
            expected="an optimizer whose step() needs no arguments",
            next_step="Use another optimizer, such as torch.optim.AdamW, or call optimizer.step(closure) in a loop "
            "without `attach`.",
        )


def find_missing_parameters(model: nn.Module, optimizer: Optimizer) -> list[str]:
    """Return the names of the trainable parameters that the optimizer lacks."""
    optimized = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    return [name for name, each in model.named_parameters() if each.requires_grad and id(each) not in optimized]


def describe_missing_parameters(model: nn.Module, optimizer: Optimizer) -> str | None:
    """Return a warning about trainable parameters that the optimizer lacks, or None if it has them all."""
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    missing = find_missing_parameters(model, optimizer)
    if not missing:
        return None
    return (
        f"Warning: the optimizer does not hold {len(missing)} of {len(trainable)} trainable parameters, so they are "
        f"not trained: {format_names(missing, MAX_NAMED)}. Add them to the optimizer, or call "
        "requires_grad_(False) on them."
    )
