"""The private parts of `kernels`, with which transformers gives layers and functions a kernel from the Hub."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable
from typing import Any

_LAYER_MODULES = ("kernels._internals.layer.layer", "kernels.layer.layer", "kernels.layer")


def function_layers(module: Any) -> list[Any]:
    """Return the module's own copies of the functions that may get a kernel. Each is a hidden `nn.Module`."""
    return list(vars(module).get("_kernel_funcs", {}).values())


def around_kernel_selection(module: Any, context: Callable[[Any], contextlib.AbstractContextManager[Any]]) -> None:
    """If `module` can get a kernel, make `kernels` set the forward of every layer within `context(layer)`.

    transformers selects kernels again at each switch between `train()` and `eval()`. That resets `forward` even on a
    layer that gets no kernel, and there is no hook for it.
    """
    if hasattr(type(module), "kernel_layer_name"):
        _patch_selection(context)


@functools.cache
def _patch_selection(context: Callable[[Any], contextlib.AbstractContextManager[Any]]) -> None:
    owner: Any = next(
        (each for each in map(sys.modules.get, _LAYER_MODULES) if hasattr(each, "_replace_forward")), None
    )
    if owner is None:
        return
    original = owner._replace_forward

    def replace_forward(module: Any, *args: Any, **kwargs: Any) -> Any:
        if hasattr(module, "_hf_hook"):  # transformers itself restores the forward of a layer with Accelerate's hook.
            return original(module, *args, **kwargs)
        with context(module):
            return original(module, *args, **kwargs)

    owner._replace_forward = replace_forward
