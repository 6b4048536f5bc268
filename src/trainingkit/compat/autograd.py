"""What autograd is doing around a custom function, which PyTorch tells only through private names."""

from __future__ import annotations

from typing import Any

import torch
from torch.utils._python_dispatch import _get_current_dispatch_mode_stack
from torch.utils.checkpoint import _CachedTorchDispatchMode, _CachingTorchDispatchMode


def needed_gradients(ctx: Any) -> list[bool]:
    """Return `ctx.needs_input_grad` without the inputs whose gradients the running backward pass discards.

    PyTorch's own operators skip these, for example under `torch.autograd.grad`.
    """
    if torch.compiler.is_compiling():
        return list(ctx.needs_input_grad)
    nodes = (node for node, _ in ctx.next_functions if node is not None)
    return [needs_grad and _receives_gradient(next(nodes)) for needs_grad in ctx.needs_input_grad]


def _receives_gradient(node: Any) -> bool:
    try:
        return torch._C._will_engine_execute_node(node)
    except RuntimeError:  # It refuses to answer for a leaf whose gradient `torch.autograd.grad` returns.
        return True


def is_saving_outputs() -> bool:
    """Return whether selective activation checkpointing is running, whose saved outputs must not be modified."""
    modes = () if torch.compiler.is_compiling() else _get_current_dispatch_mode_stack()
    return any(isinstance(mode, (_CachingTorchDispatchMode, _CachedTorchDispatchMode)) for mode in modes)
