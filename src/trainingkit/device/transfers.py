"""Copy between host and device without blocking. Only copies from or to pinned memory are asynchronous."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from trainingkit.device.streams import Event, is_gpu

_HOST_VALUES = "_trainingkit_host_values"


def host_buffer(shape: int | Sequence[int], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an uninitialized CPU tensor for copies from or to `device`. It is pinned if that is a GPU."""
    size = (shape,) if isinstance(shape, int) else tuple(shape)
    return torch.empty(size, dtype=dtype, device="cpu", pin_memory=is_gpu(device))


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return the tensor on `device`. A copy to a GPU does not block, and the source may be overwritten at once."""
    is_dense = type(tensor) is Tensor and tensor.layout == torch.strided and not tensor.is_nested
    if not (is_gpu(device) and tensor.is_cpu and is_dense):
        return tensor.to(device)
    # PyTorch's pinned allocator does not reuse the staging buffer until the copy has finished.
    return torch.empty_like(tensor, device="cpu", pin_memory=True).copy_(tensor).to(device, non_blocking=True)


def keep_host_values(copy: Tensor, source: Tensor) -> None:
    """Note that the GPU tensor `copy` has the values of `source`, so that `host_values` need not wait for them."""
    if is_gpu(copy.device) and source.is_cpu and not copy.is_inference():
        setattr(copy, _HOST_VALUES, (source.clone(), copy._version))


def host_values(tensor: Tensor) -> Tensor:
    """Return a tensor's values on the host. This waits for a GPU unless they were kept and are unchanged."""
    values, version = getattr(tensor, _HOST_VALUES, (None, None))
    return tensor.cpu() if values is None or version != tensor._version else values


class HostCopy:
    """Starts copying a tensor to the host in the current stream. A CPU tensor is not copied.

    Args:
        out: A `host_buffer` to copy a GPU tensor into. By default, one is allocated.
    """

    __slots__ = ("_done", "_host")

    def __init__(self, tensor: Tensor, out: Tensor | None = None) -> None:
        self._host = tensor
        if is_gpu(tensor.device):
            self._host = host_buffer(tensor.shape, tensor.dtype, tensor.device) if out is None else out
            self._host.copy_(tensor.detach(), non_blocking=True)
        self._done = Event(tensor.device)

    def wait(self) -> Tensor:
        """Block this thread until the copy has arrived, and return it. Work queued after the copy is not awaited."""
        self._done.synchronize()
        return self._host
