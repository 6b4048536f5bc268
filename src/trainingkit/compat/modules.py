"""The private state of `nn.Module`, optimizers and learning-rate schedulers.

The public iterators of a module return copies of its tables, skip entries that are None or repeated, and are slow in a
training step. Assigning an attribute checks its type and runs registration hooks. The hooks of modules and optimizers
can be registered, but not listed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any

from torch import Tensor, nn
from torch.nn.modules import module as module_base
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

BatchNorm = _BatchNorm
"""The base class of all batch normalization layers."""
CALL_WITH_HOOKS = "_call_impl"
"""The method of a module that runs its hooks and its forward."""


def parameter_table(module: nn.Module) -> dict[str, Any]:
    """Return the module's own `_parameters` dict, not a copy. A value can be None."""
    return module._parameters


def buffer_table(module: nn.Module) -> dict[str, Tensor | None]:
    """Return the module's own `_buffers` dict, not a copy."""
    return module._buffers


def convert_tensors(module: nn.Module, convert: Callable[[Tensor], Tensor]) -> None:
    """Replace the values of all parameters and buffers, as `Module.to` does."""
    module._apply(convert)


def child_table(module: nn.Module) -> dict[str, nn.Module | None]:
    """Return the module's `_modules` dict, not a copy. A shared child appears under each of its names."""
    return module._modules


def non_persistent_buffers(module: nn.Module) -> set[str]:
    """Return the module's set (not a copy) of the buffer names that `state_dict` omits."""
    return module._non_persistent_buffers_set


def share_buffers(module: nn.Module, source: nn.Module) -> None:
    """Make `module` use the buffer table of `source`, so that it also sees buffers that `source` replaces later."""
    module._buffers = source._buffers
    module._non_persistent_buffers_set = source._non_persistent_buffers_set


def state_containers(module: nn.Module) -> list[Any]:
    """Return a module's `__dict__`, its buffer dict, and its plain list and dict attributes, without copying.

    The dicts of its parameters and child modules are excluded.
    """
    return [module.__dict__] + [
        value
        for name, value in module.__dict__.items()
        if name == "_buffers" or (type(value) in (list, dict) and name not in ("_parameters", "_modules"))
    ]


def forward_hooks(module: nn.Module) -> list[Callable[..., Any]]:
    """Return the hooks that run after a module's forward."""
    return list(module._forward_hooks.values())


def forward_pre_hooks(module: nn.Module) -> list[Callable[..., Any]]:
    """Return the hooks that run before a module's forward."""
    return list(module._forward_pre_hooks.values())


def hook_tables(module: nn.Module) -> list[dict[int, Any]]:
    """Return the module's dicts (not copies) of forward and backward hooks."""
    return [module._forward_pre_hooks, module._forward_hooks, module._backward_pre_hooks, module._backward_hooks]


def global_hook_tables() -> list[dict[int, Any]]:
    """Return the dicts (not copies) of the hooks that run for every module."""
    return [
        module_base._global_forward_pre_hooks,
        module_base._global_forward_hooks,
        module_base._global_backward_hooks,
    ]


def gradient_hooks(parameters: Sequence[Tensor]) -> tuple[list[Any], list[Any]]:
    """Return the hooks that run before a gradient is added to these parameters' `.grad`, and those that run after."""

    def collect(attribute: str) -> list[Any]:
        tables = filter(None, map(attrgetter(attribute), parameters))
        return list(chain.from_iterable(map(dict.values, tables)))

    return collect("_backward_hooks"), collect("_post_accumulate_grad_hooks")


@contextlib.contextmanager
def suspended_gradient_hooks(parameters: Iterable[Tensor], keep: Callable[[Any], bool]) -> Iterator[None]:
    """Remove the hooks that `gradient_hooks` lists inside this context, except those that `keep` selects."""
    tables = chain.from_iterable(map(attrgetter("_backward_hooks", "_post_accumulate_grad_hooks"), parameters))
    suspended = [(table, dict(table)) for table in tables if table and not all(map(keep, table.values()))]
    for table, hooks in suspended:
        table.clear()
        table.update({key: hook for key, hook in hooks.items() if keep(hook)})
    try:
        yield
    finally:
        for table, hooks in suspended:
            table.clear()  # Hooks run in the order of their insertion.
            table.update(hooks)


def has_output_hooks(module: nn.Module) -> bool:
    """Return whether a forward or backward hook sees the module's output or its gradient. FSDP's accepts any output."""
    owners = (type(getattr(hook, "__self__", None)).__name__ for hook in module._forward_hooks.values())
    return bool(module._backward_hooks) or any(owner != "FSDPState" for owner in owners)


def has_call_hooks(module: nn.Module) -> bool:
    """Return whether calling the module runs a hook on its input, its output or their gradients."""
    return bool(module._forward_pre_hooks or module._forward_hooks or module._backward_hooks)


def compiled_source(module: object) -> nn.Module | None:
    """Return the module that `torch.compile` wrapped to make `module`, or None if it is no such wrapper."""
    source = getattr(module, "_orig_mod", None)
    return source if isinstance(source, nn.Module) else None


def is_compile_wrapper(module: nn.Module) -> bool:
    """Return whether `torch.compile` made this module. Unlike `compiled_source`, it ignores forwarded attributes."""
    return "_orig_mod" in module._modules


def is_compiled_in_place(module: nn.Module) -> bool:
    """Return whether `module.compile()` has been called, which leaves no public trace."""
    return module.__dict__.get("_compiled_call_impl") is not None


def nested_schedulers(scheduler: object) -> Sequence[LRScheduler]:
    """Return the schedulers inside a `SequentialLR` or `ChainedScheduler`, and none for any other scheduler."""
    return getattr(scheduler, "_schedulers", ())


def scheduler_milestones(scheduler: object) -> Sequence[int]:
    """Return the steps at which a `SequentialLR` switches to its next scheduler."""
    return getattr(scheduler, "_milestones", ())


def has_step_hooks(optimizer: object) -> bool:
    """Return whether the optimizer supports step hooks. A wrapper that skips `Optimizer.__init__` does not."""
    return "_optimizer_step_post_hooks" in getattr(optimizer, "__dict__", {})


def mark_stepped(optimizer: Optimizer) -> None:
    """Keep a scheduler from warning that it is stepped before the optimizer. It reads a private flag for that."""
    vars(optimizer)["_opt_called"] = True


def step_without_hooks(optimizer: Optimizer) -> Callable[[], Any]:
    """Return the optimizer's `step` without the wrapper that calls its hooks."""
    step: Any = type(optimizer).step
    return (step.__wrapped__ if getattr(step, "hooked", False) else step).__get__(optimizer)


class CallInterceptor:
    """Routes the calls of a module through `around(module, call, args, kwargs)`.

    It uses the attribute that `Module.compile` sets. Unlike a forward hook, that is left out of copies and pickles,
    works on TorchScript modules, and does not keep a module from being scripted.
    """

    def __init__(self, module: nn.Module, around: Callable[..., Any]) -> None:
        self._module = module
        self._around = around
        self._compiled: Callable[..., Any] | None = None
        self.install()

    def install(self) -> None:
        """Intercept the calls, also after `Module.compile` has replaced this object."""
        current = vars(self._module).get("_compiled_call_impl")
        if not isinstance(current, CallInterceptor):
            self._compiled = current
            vars(self._module)["_compiled_call_impl"] = self

    def remove(self) -> None:
        """Stop intercepting the calls."""
        if vars(self._module).get("_compiled_call_impl") is self:
            vars(self._module)["_compiled_call_impl"] = self._compiled

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module."""
        call = self._module._call_impl if self._compiled is None else self._compiled
        return self._around(self._module, call, args, kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, also in a module with its own `__getstate__`."""
        return type(None), ()
