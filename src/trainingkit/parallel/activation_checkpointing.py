"""Activation checkpointing (T. Chen et al., "Training Deep Nets with Sublinear Memory Cost", 2016).

    full         A block saves only its input. Backward reruns its forward pass, which adds about a third to a step.
    selective    A block also saves the outputs of matmuls and attention, which are the most expensive to recompute.

`ModuleState` keeps the second forward pass from repeating its side effects on the module. The recipe keys
`parallel.recompute` and `memory.budget`, and automatic fitting, all use this module.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

from trainingkit.compat.dynamo import SAVED_IN_GRAPHS
from trainingkit.compat.modules import buffer_table, non_persistent_buffers, state_containers
from trainingkit.compat.tensors import ATTENTION_OPERATORS, never_compiled
from trainingkit.models.forward_wrappers import Forward, Slot, unwrap_forward, wrap_forward

_Contents = list[tuple[Any, Any]]
"""Pairs of a list or dictionary and a shallow copy of it."""

SAVED_OPERATIONS = (
    torch.ops.aten.mm.default,
    torch.ops.aten.addmm.default,
    torch.ops.aten.bmm.default,
    torch.ops.aten.convolution.default,
    *ATTENTION_OPERATORS,
)


def checkpoint_blocks(model: nn.Module, blocks: Iterable[nn.Module], mode: str) -> None:
    """Apply activation checkpointing to these blocks of `model`, in place.

    Args:
        mode: "none", "selective" or "full".
    """
    if mode == "none":
        return
    disable_kv_cache(model)
    for block in blocks:
        CheckpointedBlock(block, selective=mode == "selective")


class CheckpointedBlock:
    """Recomputes a module's activations during backward, until `remove` is called.

    The second forward pass sees the module as the first one did and leaves no trace on it, so BatchNorm statistics,
    counters and collected auxiliary losses are updated once.
    """

    def __init__(self, module: nn.Module, *, selective: bool = False) -> None:
        self._module = module
        self._selective = selective
        wrap_forward(module, Slot.CHECKPOINTING, self)

    @property
    def can_checkpoint_more(self) -> bool:
        """Whether full activation checkpointing would safely reduce the module's memory further."""
        return self._selective

    def choose_mode(self, forward: Forward, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return how this training pass is checkpointed: "none", "selective" or "full"."""
        return "selective" if self._selective else "full"

    def __call__(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        """Run `forward` without saving its activations."""
        mode = self.choose_mode(forward, args, kwargs) if torch.is_grad_enabled() else "none"
        if mode == "none":
            return forward(*args, **kwargs)
        return checkpoint_eagerly(self._module, forward, args, kwargs, selective=mode == "selective")

    def remove(self) -> None:
        """Stop checkpointing the module."""
        unwrap_forward(self._module, Slot.CHECKPOINTING)


@never_compiled  # Dynamo cannot trace `ModuleState`.
def checkpoint_eagerly(
    module: nn.Module, forward: Forward, args: tuple[Any, ...], kwargs: dict[str, Any], *, selective: bool
) -> Any:
    """Checkpoint any forward pass of a module, including one with side effects."""

    def contexts() -> tuple[Any, Any]:
        state = ModuleState(module)
        if not selective:
            return contextlib.nullcontext(), state
        saving, reusing = create_selective_checkpoint_contexts(_selective_checkpoint_policy)
        return saving, _enter_both_contexts(state, reusing)

    return checkpoint(forward, *args, use_reentrant=False, context_fn=contexts, **kwargs)


def checkpoint_in_graph(forward: Forward, mode: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run `forward` under the checkpointing `mode`, in a form that Dynamo can trace."""
    if mode == "none":
        return forward(*args, **kwargs)
    options: dict[str, Any] = {"context_fn": _selective_contexts} if mode == "selective" else {}
    return checkpoint(lambda: forward(*args, **kwargs), use_reentrant=False, **options)


def disable_kv_cache(model: nn.Module) -> Callable[[], None]:
    """Turn off the key-value cache of transformers models, to which a recomputed layer would append twice.

    Returns:
        A function that turns the cache back on.
    """
    configs: list[Any] = [getattr(module, "config", None) for module in model.modules()]
    caching = [config for config in configs if getattr(config, "use_cache", False)]

    def set_cache(*, enabled: bool = True) -> None:
        for config in caching:
            config.use_cache = enabled

    set_cache(enabled=False)
    return set_cache


@contextlib.contextmanager
def _enter_both_contexts(outer: Any, inner: Any) -> Any:
    with outer, inner:
        yield


def _selective_contexts() -> tuple[Any, Any]:
    return create_selective_checkpoint_contexts(_policy_in_graph)


def _policy_in_graph(context: Any, operation: Any, *_args: Any, **_kwargs: Any) -> CheckpointPolicy:
    """Save some further operators. A graph keeps only those of the saved values that its backward reads."""
    if operation.name() in SAVED_IN_GRAPHS:
        return CheckpointPolicy.MUST_SAVE
    return _selective_checkpoint_policy(context, operation)


def _selective_checkpoint_policy(_context: Any, operation: Any, *_args: Any, **_kwargs: Any) -> CheckpointPolicy:
    return CheckpointPolicy.MUST_SAVE if operation in SAVED_OPERATIONS else CheckpointPolicy.PREFER_RECOMPUTE


class ModuleState:
    """Records the buffers and Python attributes of a module and its submodules.

    Inside `with state:` the modules look as they did when the state was recorded, and any change to them is discarded
    on exit. This covers buffers that are updated in place or replaced, attributes that are assigned, and the items of
    attributes that are plain lists or dictionaries. The context can be entered repeatedly.

    Non-persistent buffers are usually large constants such as masks, so their values are not held between uses.
    """

    def __init__(self, root: nn.Module) -> None:
        self._modules = list(root.modules())
        self._recorded = self._copy_containers()
        self._outside: _Contents = []
        self._buffers = [
            (module, name, buffer if name in non_persistent_buffers(module) else buffer.detach().clone())
            for module in self._modules
            for name, buffer in buffer_table(module).items()
            if buffer is not None and not buffer.requires_grad
        ]

    def __enter__(self) -> None:
        self._outside = self._copy_containers()
        self._outside += [(container, container.copy()) for container, _ in self._recorded]
        _restore_containers(self._recorded)
        for module, name, buffer in self._buffers:
            buffer_table(module)[name] = buffer.clone()

    def __exit__(self, *_error: object) -> None:
        _restore_containers(self._outside)
        self._outside = []

    def _copy_containers(self) -> _Contents:
        return [(each, each.copy()) for module in self._modules for each in state_containers(module)]


def _restore_containers(contents: _Contents) -> None:
    for container, items in contents:
        if isinstance(container, list):
            container[:] = items
            continue
        container.update(items)  # never emptied: other threads may be reading a module's attributes
        for key in container.keys() - items.keys():
            del container[key]
