"""Run models on fake tensors, which have a shape, dtype and device but no storage.

`FakeTensorMode` is private to PyTorch, with the same interface in versions 2.11 to 2.13. If it is unavailable, or the
model reads tensor values or calls code outside PyTorch, `trainer.memory.predict` falls back to real batches of two and
four samples.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from trainingkit.models.parameters import modules_of


def fake_tensor_mode() -> contextlib.AbstractContextManager[Any]:
    """Return a context in which new tensors are fake.

    Raises:
        ImportError, TypeError: If this PyTorch version has no compatible `FakeTensorMode`.
    """
    from torch._subclasses.fake_tensor import FakeTensorMode

    mode = FakeTensorMode(allow_non_fake_inputs=True)
    with mode:  # trigger lazy imports now, so that they are not attributed to the model
        nn.functional.linear(torch.ones(1, 1), torch.ones(1, 1, requires_grad=True)).sum().backward()
    return mode


def build_on_meta(build: Callable[[], nn.Module]) -> nn.Module:
    """Build a model on the meta device; see `materialize`."""
    with torch.device("meta"):
        return build()


def materialize(model: nn.Module, device: torch.device) -> None:
    """Allocate parameters and buffers on `device`, keeping tied weights tied. In fake mode this uses no memory."""
    new: dict[int, torch.Tensor] = {}

    def on_device(tensor: torch.Tensor) -> torch.Tensor:
        if id(tensor) not in new:
            if tensor.is_meta:
                allocated = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
            else:
                allocated = tensor.detach().to(device)  # keeps the existing storage
            is_parameter = isinstance(tensor, nn.Parameter)
            new[id(tensor)] = nn.Parameter(allocated, tensor.requires_grad) if is_parameter else allocated
        return new[id(tensor)]

    for module in modules_of(model):
        for tensors in (module._parameters, module._buffers):
            for name, tensor in tensors.items():
                if tensor is not None:
                    tensors[name] = on_device(tensor)  # pyright: ignore[reportArgumentType]
