"""Module hooks and DDP's communication hook, in forms that are safe to copy and do not leak the model.

`copy.deepcopy`, `AveragedModel` and `torch.save(model)` keep working on a hooked model. Files written by
`torch.save(model)` refer to this module's hooks by import path, so a renamed one must stay importable.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.sync.used_parameters import swap_used_parameter_maps


class ModuleHook:
    """Wraps a hook that cannot be pickled. In a copy of the module it becomes a no-op."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def __call__(self, *args: Any) -> Any:
        """Call the wrapped hook."""
        return self._function(*args)

    def __reduce__(self) -> tuple[type[ModuleHook], tuple[Callable[..., Any]]]:
        return ModuleHook, (nothing,)


def nothing(*_: Any) -> None:
    """Do nothing. This replaces a `ModuleHook`'s function in a copied module."""


def clear_sync_flag(module: DistributedDataParallel, _inputs: object) -> None:
    """Keep DDP from exchanging the gradients of the forward pass that follows."""
    module.require_backward_grad_sync = False


def call_uncompiled(function: Callable[[], object]) -> None:
    """Call a function from a hook, outside any graph that `torch.compile` is tracing."""
    call: Any = torch.compiler.disable(function) if torch.compiler.is_compiling() else function
    call()


def weak_hook(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a hook that calls a bound method while its object lives, without keeping that object alive."""
    reference = weakref.WeakMethod(method)

    def hook(*arguments: Any) -> Any:
        alive = reference()
        return None if alive is None else alive(*arguments)

    return hook


def before_update_hook(prepare: Callable[[Optimizer], None]) -> Callable[[Optimizer, Any, Any], Any]:
    """Return a step pre-hook that calls `prepare` just before the update, and so after any closure."""

    def hook(optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            return prepare(optimizer)

        def closure_then_prepare() -> Any:
            loss = closure()
            prepare(optimizer)
            return loss

        if len(args) > 1:
            return (args[0], closure_then_prepare, *args[2:]), kwargs
        return args, {**kwargs, "closure": closure_then_prepare}

    return hook


class _NotCopied:
    """Holds an object, and turns into None when copied or pickled."""

    def __init__(self, target: object) -> None:
        self.target = target

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()


def keep_with_model(model: torch.nn.Module, name: str, target: object) -> None:
    """Keep an object alive for as long as the model, without making it a part of the model's copies."""
    vars(model)[name] = _NotCopied(target)


def register_bucket_hook(ddp: DistributedDataParallel, on_bucket: Callable[[Any], Any]) -> None:
    """Register a bound method as DDP's communication hook, and tie its object's lifetime to the model's.

    The garbage collector cannot see into DDP's C++ reducer, so a strong reference there would leak the model, its
    process groups and their threads. The reducer gets a weak reference, and the model holds the strong one.
    """
    keep_with_model(ddp, "gradient_synchroniser", getattr(on_bucket, "__self__", None))
    ddp.register_comm_hook(_NotCopied(weakref.WeakMethod(on_bucket)), _call_bucket_hook)
    swap_used_parameter_maps(ddp)


def _call_bucket_hook(receiver, bucket):  # no annotations, because DDP's signature check rejects postponed ones
    return receiver.target()(bucket)


_hand_over = _call_bucket_hook  # Files of `torch.save(model)` name it so.
