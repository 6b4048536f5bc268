"""Compute on a GPU with tensors that are stored on the host.

Stored tensors are pageable, because pinned memory is scarce on some systems. WSL2 may allow less than 1 GiB. They cross
the bus through a fixed pool of pinned buffers, one window at a time, so that they need little GPU memory either:

    for window in workspace.windows(len(weights)):
        with workspace.editing(weights[window]) as values:
            values.sub_(workspace.load(update[window]))

A tensor that is on the device already is used in place. The same code therefore runs on a CPU, and on a GPU that holds
all of its state. Copies are queued in the calling thread's stream, which is a side stream on the exchange threads.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from trainingkit.device.streams import Event, is_gpu, pinned_buffer

BUFFER_BYTES = 4 << 20
POOL_PAIRS = 4
"""A transfer takes a pair of buffers, so that the CPU works on one while the bus works on the other."""
MAX_WINDOW_ELEMENTS = 1 << 21
SCRATCH_WINDOWS = 6
"""The size up to which an intermediate result stays on the GPU. It covers a usual bucket, but no large embedding."""


@dataclass
class _Buffer:
    """Pinned bytes, and the last copy that has used them."""

    values: Tensor
    copied: Event | None = None

    def wait(self) -> Tensor:
        if self.copied is not None:
            self.copied.synchronize()
            self.copied = None
        return self.values


class PinnedPool:
    """Lends pairs of pinned buffers to any thread. It allocates them on demand, and never waits for one."""

    def __init__(self) -> None:
        self._lock = threading.Condition()
        self._idle: list[list[_Buffer]] = []
        self._unallocated = POOL_PAIRS

    @contextlib.contextmanager
    def borrow(self) -> Iterator[list[_Buffer] | None]:
        """Yield a pair, or None if all are in use or the system refuses to pin one."""
        with self._lock:
            pair = self._idle.pop() if self._idle else self._allocate()
        try:
            yield pair
        finally:
            if pair is not None:
                with self._lock:
                    self._idle.append(pair)

    def _allocate(self) -> list[_Buffer] | None:
        if not self._unallocated:
            return None
        self._unallocated -= 1
        with torch.inference_mode(False):  # An evaluation may be the first to need it.
            pair = pinned_buffer((2, BUFFER_BYTES), torch.uint8)
            return None if pair is None else [_Buffer(values) for values in pair.unbind()]


POOL = PinnedPool()


def transfer(source: Tensor, target: Tensor) -> None:
    """Copy a tensor into one of the same shape. Afterwards, the host may read or overwrite whichever of them it holds.

    Without a pair of buffers, or for a strided tensor, the driver stages the copy. That also waits for the stream.
    """
    crosses_bus = (source.is_cpu and is_gpu(target.device)) or (target.is_cpu and is_gpu(source.device))
    is_plain = source.dtype == target.dtype and source.is_contiguous() and target.is_contiguous()
    if not (crosses_bus and is_plain and source.numel()):
        target.copy_(source)
        return
    with POOL.borrow() as pair:
        if pair is None:
            target.copy_(source)
        elif source.is_cpu:
            _upload(source, target, pair)
        else:
            _download(source, target, pair)


def _split_into_chunks(source: Tensor, target: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    sources, targets = (each.detach().view(-1).view(torch.uint8).split(BUFFER_BYTES) for each in (source, target))
    return zip(sources, targets, strict=True)


def _upload(source: Tensor, target: Tensor, pair: list[_Buffer]) -> None:
    for chunk, destination in _split_into_chunks(source, target):
        pair.reverse()
        staged = pair[0].wait()[: len(chunk)]
        staged.copy_(chunk)
        destination.copy_(staged, non_blocking=True)
        pair[0].copied = Event(target.device)


def _download(source: Tensor, target: Tensor, pair: list[_Buffer]) -> None:
    arriving: deque[tuple[_Buffer, Tensor]] = deque()

    def finish_oldest() -> None:
        buffer, destination = arriving.popleft()
        destination.copy_(buffer.wait()[: len(destination)])

    for chunk, destination in _split_into_chunks(source, target):
        if len(arriving) == len(pair):
            finish_oldest()
        pair.reverse()
        pair[0].wait()[: len(chunk)].copy_(chunk, non_blocking=True)
        pair[0].copied = Event(source.device)
        arriving.append((pair[0], destination))
    while arriving:
        finish_oldest()


@dataclass(frozen=True)
class Workspace:
    """The device that computes, and the place where its state is stored.

    Args:
        offload: Whether the state is stored on the host, although `device` is a GPU.
        window_elements: How many elements of each stored tensor that GPU holds at a time.
    """

    device: torch.device
    offload: bool = False
    window_elements: int = MAX_WINDOW_ELEMENTS

    @property
    def storage(self) -> torch.device:
        """The device that holds the state."""
        return torch.device("cpu") if self.offload else self.device

    def new_state(self, elements: int) -> Tensor:
        """Allocate an uninitialized flat fp32 tensor where the state is stored."""
        return torch.empty(elements, dtype=torch.float32, device=self.storage)

    def scratch_device(self, elements: int) -> torch.device:
        """Return the place for an intermediate result. It is the device, unless the result is too large."""
        return self.storage if elements > SCRATCH_WINDOWS * self.window_elements else self.device

    def new_scratch(self, elements: int) -> Tensor:
        """Allocate an uninitialized flat fp32 tensor for an intermediate result."""
        return torch.empty(elements, dtype=torch.float32, device=self.scratch_device(elements))

    def windows(self, elements: int, granule: int = 1) -> list[slice]:
        """Divide a length at multiples of `granule`. Without offloading, there is a single window."""
        size = max(1, self.window_elements // granule) * granule
        if not self.offload or elements <= size:
            return [slice(0, elements)]
        return [slice(start, min(start + size, elements)) for start in range(0, elements, size)]

    def load(self, stored: Tensor) -> Tensor:
        """Return a tensor's values on the device. This is the tensor itself if it is there."""
        values = self.output(stored)
        if values is not stored:
            transfer(stored, values)
        return values

    def output(self, stored: Tensor) -> Tensor:
        """Return a tensor on the device in which to compute new values for `store`."""
        return stored if stored.device == self.device else torch.empty_like(stored, device=self.device)

    def store(self, values: Tensor, stored: Tensor) -> None:
        """Copy values into a tensor, unless `load` or `output` has returned that tensor itself."""
        if values is not stored:
            transfer(values, stored)

    @contextlib.contextmanager
    def reading(self, stored: Tensor) -> Iterator[Tensor]:
        """Yield a tensor's values on the device, for a caller that does not need them afterwards."""
        yield self.load(stored)

    @contextlib.contextmanager
    def editing(self, stored: Tensor) -> Iterator[Tensor]:
        """Yield a tensor's values on the device, and store them afterwards."""
        values = self.load(stored)
        yield values
        self.store(values, stored)

    @contextlib.contextmanager
    def writing(self, stored: Tensor) -> Iterator[Tensor]:
        """Do the same as `editing` for a caller that overwrites all values."""
        values = self.output(stored)
        yield values
        self.store(values, stored)


def clip_spans[T](spans: Iterable[tuple[slice, T]], window: slice) -> list[tuple[slice, T]]:
    """Return the parts of some labeled ranges that lie in a window, with positions in that window."""
    clipped = []
    for span, label in spans:
        first = max(span.start, window.start) - window.start
        stop = min(span.stop, window.stop) - window.start
        if first < stop:
            clipped.append((slice(first, stop), label))
    return clipped
