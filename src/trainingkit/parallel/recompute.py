"""Activation checkpointing (T. Chen et al., "Training Deep Nets with Sublinear Memory Cost", 2016).

    full         A block saves only its input. Backward reruns its forward pass, which adds about a third to a step.
    selective    A block also saves the outputs of matmuls and attention, which are the most expensive to recompute.

`parallel.recompute`, `memory.budget` and memory prediction all use this module.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

from trainingkit.compat.distributed import never_compiled
from trainingkit.models.forward_wrappers import Forward, Slot, unwrap_forward, wrap_forward
from trainingkit.parallel.module_state import ModuleState

SAVED_OPERATIONS = (
    torch.ops.aten.mm.default,
    torch.ops.aten.addmm.default,
    torch.ops.aten.bmm.default,
    torch.ops.aten.convolution.default,
    torch.ops.aten._scaled_dot_product_flash_attention.default,
    torch.ops.aten._scaled_dot_product_cudnn_attention.default,
    torch.ops.aten._scaled_dot_product_efficient_attention.default,
    torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default,
)


class CheckpointedBlock:
    """Recomputes a module's activations during backward, until `remove` is called.

    The second forward pass sees the module as the first one did and leaves no trace on it, so BatchNorm statistics,
    counters and collected auxiliary losses are updated once.
    """

    def __init__(self, module: nn.Module, *, selective: bool = False) -> None:
        self._module = module
        self._selective = selective
        wrap_forward(module, Slot.CHECKPOINTING, self)

    def __call__(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        """Run `forward` without saving its activations."""
        if not torch.is_grad_enabled():
            return forward(*args, **kwargs)
        return self._checkpoint(forward, args, kwargs)

    @never_compiled  # Dynamo cannot trace the contexts
    def _checkpoint(self, forward: Forward, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return checkpoint(forward, *args, use_reentrant=False, context_fn=self._contexts, **kwargs)

    def remove(self) -> None:
        """Stop checkpointing the module."""
        unwrap_forward(self._module, Slot.CHECKPOINTING)

    def _contexts(self) -> tuple[Any, Any]:
        """Return the contexts of the first forward pass and of the recomputation."""
        state = ModuleState(self._module)
        if not self._selective:
            return contextlib.nullcontext(), state
        saving, reusing = create_selective_checkpoint_contexts(_policy)
        return saving, _enter_both(state, reusing)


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
def _enter_both(outer: Any, inner: Any) -> Any:
    with outer, inner:
        yield


def _policy(_context: Any, operation: Any, *_args: Any, **_kwargs: Any) -> CheckpointPolicy:
    return CheckpointPolicy.MUST_SAVE if operation in SAVED_OPERATIONS else CheckpointPolicy.PREFER_RECOMPUTE
