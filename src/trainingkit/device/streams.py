"""Streams, events, and copies between host and device that do not block.

CPU operations are synchronous, so on a CPU there is nothing to order, and streams and events do nothing. On a GPU, only
copies from or to pinned memory are asynchronous. If the system refuses to pin more, copies block instead of failing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from trainingkit.compat.tensors import version, view_base

_HOST_VALUES = "_trainingkit_host_values"


def is_gpu(device: torch.device) -> bool:
    """Return whether the device runs its operations asynchronously, in streams."""
    return device.type == "cuda"


def synchronize(device: torch.device) -> None:
    """Block until all streams of the device are idle."""
    if is_gpu(device):
        torch.accelerator.synchronize(device)


class Event:
    """Marks the work that is queued in this thread's current stream when the event is created."""

    __slots__ = ("_device", "_event")

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._event = torch.Event(device) if is_gpu(device) else None
        if self._event is not None:
            self._event.record(torch.accelerator.current_stream(device))

    def wait(self) -> None:
        """Make this thread's current stream wait for the marked work. The host does not block."""
        if self._event is not None:
            self._event.wait(torch.accelerator.current_stream(self._device))

    def query(self) -> bool:
        """Return whether the marked work has finished."""
        return self._event is None or self._event.query()

    def synchronize(self) -> None:
        """Block this thread until the marked work has finished."""
        if self._event is not None:
            self._event.synchronize()


class SideStream:
    """A stream whose work overlaps with that of the model. Several threads may use it at once.

    Args:
        priority: A lower number is a higher priority, as in `torch.Stream`.
    """

    def __init__(self, device: torch.device, *, priority: int = 0) -> None:
        self.device = device
        self._stream = torch.Stream(device, priority=priority) if is_gpu(device) else None

    def use(self, *after: Event) -> contextlib.AbstractContextManager[None]:
        """Return a context in which this thread queues its work in the side stream, behind the given events."""
        return contextlib.nullcontext() if self._stream is None else _use_stream(self._stream, after)

    def join(self) -> None:
        """Make this thread's current stream wait for the work queued in the side stream so far."""
        if self._stream is not None:
            torch.accelerator.current_stream(self.device).wait_stream(self._stream)


def record_stream(*tensors: torch.Tensor) -> None:
    """Keep the allocator from reusing the tensors' memory until the current stream has finished with it.

    This is needed for a tensor that was allocated in another stream and may be freed before the two are joined.
    """
    for tensor in tensors:
        if is_gpu(tensor.device):
            tensor.record_stream(torch.accelerator.current_stream(tensor.device))


@contextlib.contextmanager
def _use_stream(stream: torch.Stream, after: tuple[Event, ...]) -> Iterator[None]:
    # `with stream` stores the previous stream in the stream object, so threads cannot share it.
    with torch.accelerator.device_index(stream.device_index):
        previous = torch.accelerator.current_stream(stream.device_index)
        torch.accelerator.set_stream(stream)
        try:
            for event in after:
                event.wait()
            yield
        finally:
            torch.accelerator.set_stream(previous)


def pinned_buffer(shape: Sequence[int], dtype: torch.dtype) -> Tensor | None:
    """Return an uninitialized pinned tensor, or None if the system refuses, as WSL2 does beyond its limit."""
    try:
        return torch.empty(tuple(shape), dtype=dtype, device="cpu", pin_memory=True)
    except RuntimeError:
        return None


def host_buffer(shape: int | Sequence[int], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an uninitialized CPU tensor for copies from or to `device`. For a GPU, it is pinned if that is possible.

    PyTorch keeps freed pinned memory. State that grows with the model therefore belongs in `device.offload`.
    """
    size = (shape,) if isinstance(shape, int) else tuple(shape)
    pinned = pinned_buffer(size, dtype) if is_gpu(device) else None
    return torch.empty(size, dtype=dtype, device="cpu") if pinned is None else pinned


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return the tensor on `device`. A copy to a GPU does not block, and the source may be overwritten at once."""
    is_dense = type(tensor) is Tensor and tensor.layout == torch.strided and not tensor.is_nested
    if not (is_gpu(device) and tensor.is_cpu and is_dense):
        return tensor.to(device)
    try:
        staged = torch.empty_like(tensor, device="cpu", pin_memory=True)
    except RuntimeError:  # The system limits pinned memory.
        return tensor.to(device)
    # PyTorch's pinned allocator does not reuse the staging buffer until the copy has finished.
    return staged.copy_(tensor).to(device, non_blocking=True)


def keep_host_values(copy: Tensor, source: Tensor) -> None:
    """Cache the CPU tensor `source` as the values of the GPU tensor `copy`, so `host_values` need not synchronize."""
    if is_gpu(copy.device) and source.is_cpu and not copy.is_inference():
        setattr(copy, _HOST_VALUES, (source.clone(), version(copy)))


def host_values(tensor: Tensor) -> Tensor:
    """Return a tensor's values on the host. This synchronizes unless `keep_host_values` cached the current ones."""
    values = known_host_values(tensor)
    return tensor.cpu() if values is None else values


def known_host_values(tensor: Tensor) -> Tensor | None:
    """Return a tensor's values if they are on the host already, and otherwise None. This never synchronizes."""
    if tensor.is_cpu:
        return tensor
    values, kept_version = getattr(tensor, _HOST_VALUES, (None, None))
    if values is not None:
        return values if kept_version == version(tensor) else None
    # A pipeline's micro-batches are views of the batch.
    base = view_base(tensor)
    values = None if base is None or base.dtype != tensor.dtype else known_host_values(base)
    if base is None or values is None or values.stride() != base.stride():
        return None
    return values.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset() - base.storage_offset())


class HostCopy:
    """Starts copying a small tensor to the host in the current stream. A CPU tensor is not copied.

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
        """Block until the copy has finished, and return the CPU tensor. Later work in the stream is not awaited."""
        self._done.synchronize()
        return self._host
