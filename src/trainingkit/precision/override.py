"""Override the compute format of a single module, regardless of the surrounding autocast context."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from trainingkit.compat.modules import is_compile_wrapper, is_compiled_in_place, parameter_table
from trainingkit.compat.tensors import tree_map_only
from trainingkit.models.deferred import DeferredTensor
from trainingkit.models.forward_wrappers import Forward, Slot, unwrap_forward, wrap_forward
from trainingkit.models.fused_linear import Observer
from trainingkit.models.split_linear import split_linear
from trainingkit.precision.matmuls import LinearFn

MIN_DEFERRED_ELEMENTS = 1 << 18
"""Smaller weights are upcast at once, because deferring them would cost more time than it saves memory."""

Watcher = Callable[[nn.Module, torch.Tensor, torch.Tensor], None]
"""Called as `watcher(layer, x, output)` during the forward pass."""


class FormatOverride:
    """Wraps a module's `forward` to run it in a chosen format. It survives copying and pickling the model.

    The wrapper is installed only while it has an effect, so that a compiled block can otherwise run its compiled code.

    Attributes:
        module: The wrapped module.
        pinned: Whether the module is pinned to fp32, which overrides everything else.
        high: Whether the policy chose fp32 for this module.
        always_fp16: Whether the module runs under fp16 autocast without being measured, and returns fp16.
        product: The implementation of a linear layer, or None to follow the surrounding autocast context.
        watcher: Observes calls made with gradients enabled.
        fused_watcher: Takes the place of `watcher` if a fused kernel computes the layer.
    """

    always_fp16 = False  # A pickled model may lack it.
    fused_watcher: Observer | None = None

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        self._attached = False
        self.module: Any = module
        self.pinned = self.high = self.always_fp16 = False
        self.product: LinearFn | None = None
        self.watcher: Watcher | None = None
        self._device = device
        self._attached = True

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if not self._attached:
            return
        if self.pinned or self.high or self.always_fp16 or self.product is not None or self.watcher is not None:
            wrap_forward(self.module, Slot.PRECISION, self)
        else:
            unwrap_forward(self.module, Slot.PRECISION)

    def __call__(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        """Run `forward` in the module's format."""
        if self.pinned:
            return self._in_fp32(forward, args, kwargs)
        if self.always_fp16:
            with torch.autocast(self._device.type, dtype=torch.float16):
                return forward(*args, **kwargs)
        # transformers splits a few kinds of layers itself, and their forward has the collectives.
        if kwargs or (isinstance(self.module.weight, DTensor) and split_linear(self.module) is None):
            return forward(*args, **kwargs)
        if self.high:
            output = self._in_fp32(forward, args, kwargs)
        else:
            output = forward(*args) if self.product is None else self.product(self.module, *args)
        if self.watcher is not None and torch.is_grad_enabled():
            self.watcher(self.module, args[0], output)
        return output

    @property
    def observer(self) -> Observer | None:
        """The callback to which a fused kernel reports its operands, or None if this layer's format is overridden."""
        sets_format = self.pinned or self.high or self.always_fp16 or self.product is not None
        return None if sets_format else self.fused_watcher

    def remove(self) -> None:
        """Restore the module's forward."""
        self._attached = False
        unwrap_forward(self.module, Slot.PRECISION)

    def _in_fp32(self, forward: Forward, args: Any, kwargs: Any) -> Any:
        args, kwargs = tree_map_only(torch.Tensor, _in_fp32, (args, kwargs))
        with torch.autocast(self._device.type, enabled=False), weights_in_fp32(self.module):
            return forward(*args, **kwargs)

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"watcher": None, "fused_watcher": None}


@contextlib.contextmanager
def weights_in_fp32(model: nn.Module | None, *, skip: Iterable[nn.Module] = ()) -> Iterator[None]:
    """Temporarily upcast bf16 and fp16 parameters to fp32, except in `skip`. Gradients still reach the originals.

    A large linear or embedding weight that needs no gradient is upcast for each use instead, so a frozen model never
    exists in fp32. A model that a script has compiled cannot do that.
    """
    modules = [module for _, module in model.named_modules(memo=set(skip))] if model is not None else []
    may_defer = not any(map(_is_compiled, modules))
    with contextlib.ExitStack() as undo:
        for module in modules:
            for name, parameter in list(module.named_parameters(recurse=False)):
                if parameter.dtype not in (torch.bfloat16, torch.float16) or name in module.__dict__:
                    continue
                if isinstance(parameter, DTensor):  # tensor-parallel layers unwrap their registered parameters
                    registered = parameter_table(module)
                    registered[name] = parameter.float()
                    undo.callback(registered.update, {name: parameter})
                else:
                    defers = may_defer and _only_reads_weight(module)
                    # This shadows the parameter, which stays registered.
                    module.__dict__[name] = _upcast_on_use(parameter) if defers else parameter.float()
                    undo.callback(module.__dict__.pop, name)
        yield


def _is_compiled(module: nn.Module) -> bool:
    return is_compiled_in_place(module) or is_compile_wrapper(module)


def _only_reads_weight(module: nn.Module) -> bool:
    """Return whether this is a standard layer, known not to modify its weight or pass it to a custom kernel."""
    kind = type(module)
    is_conv1d = kind.__name__ == "Conv1D" and kind.__module__.startswith("transformers.")
    return kind is nn.Linear or is_conv1d or (kind is nn.Embedding and module.max_norm is None)


def _upcast_on_use(parameter: torch.Tensor) -> torch.Tensor:
    needs_gradient = parameter.requires_grad and torch.is_grad_enabled()
    if needs_gradient or parameter.numel() < MIN_DEFERRED_ELEMENTS or isinstance(parameter, DeferredTensor):
        return parameter.float()
    values = parameter.detach()
    return DeferredTensor(lambda: values, values, dtype=torch.float32, views_only=True)


def upcast_learned_tokens(model: nn.Module) -> list[nn.Module]:
    """Make modules read bf16 parameters of shape [1, ...], such as a class token, in fp32. Return these modules.

    Such a parameter is concatenated with activations, and fp16 autocast cannot do that with bf16.
    """
    modules = [
        module
        for module in model.modules()
        if list(module.children())
        and any(each.dtype == torch.bfloat16 and each.shape[:1] == (1,) for each in module.parameters(recurse=False))
    ]
    for module in modules:
        wrap_forward(module, Slot.PRECISION, partial(_with_own_weights_in_fp32, module))
    return modules


def _with_own_weights_in_fp32(module: nn.Module, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    with weights_in_fp32(module, skip=module.children()):
        return forward(*args, **kwargs)


def _in_fp32(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.float() if tensor.dtype in (torch.bfloat16, torch.float16) else tensor
