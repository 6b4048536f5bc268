"""Trace tensor allocations and frees by category, to find the peak memory of a piece of PyTorch code."""

from __future__ import annotations

import contextlib
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from trainingkit.compat.distributed import tree_leaves
from trainingkit.models.deferred import DeferredTensor
from trainingkit.trainer.memory.convolutions import ConvolutionCall, convolution_calls
from trainingkit.trainer.memory.heap import Heap, NoHeap

ACTIVATIONS = "activations"
"""The default category: outputs of operations, most of which are saved for the backward pass."""
COPIES = "copies for convolutions"
"""Temporary copies in oneDNN's layout; see `trainer.memory.convolutions`."""
NEAR_PEAK = 0.95
"""The heap size is sampled whenever live tensors reach this fraction of their peak so far."""

Scale = Callable[[Any, Any, torch.Tensor], float]
"""Takes an operator, its arguments and one of its outputs."""


class AllocationTracer(TorchDispatchMode):
    """Records the size and lifetime of every tensor created inside this context.

    Args:
        heap: Mirrors each allocation, to measure fragmentation.
        on_gpu: Whether the run is on a GPU. Host tensors are then ignored.
    """

    def __init__(self, heap: Heap | None = None, *, on_gpu: bool = False) -> None:
        super().__init__()
        self._on_gpu = on_gpu
        self._gaps_resident = True
        self._scale: Scale | None = None
        self.heap = heap or NoHeap()
        self._events: list[tuple[int, int]] = []
        self._names: dict[int, str] = {}
        self._live: dict[int, tuple[int, weakref.ref[Any]]] = {}
        self._name = ACTIVATIONS
        self._live_bytes = self._peak_bytes = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation and record the new storages among its outputs."""
        if DeferredTensor in types:  # It has no storage, and dispatches again with the tensors that it loads.
            return NotImplemented
        result = func(*args, **(kwargs or {}))
        for each in convolution_calls(func, args, result):
            self._record_convolution(each)
        for leaf in tree_leaves(result):
            if isinstance(leaf, torch.Tensor):
                self._record(leaf, self._scale(func, args, leaf) if self._scale else 1.0)
        return result

    @contextlib.contextmanager
    def named(self, name: str) -> Iterator[None]:
        """Assign the allocations inside this context to the category `name`."""
        before, self._name = self._name, name
        try:
            yield
        finally:
            self._name = before

    def name(self, tensors: Iterable[torch.Tensor], name: str) -> None:
        """Move already allocated tensors to the category `name`."""
        for tensor in tensors:
            entry = self._live.get(tensor.untyped_storage()._cdata)
            if entry is not None:
                self._names[entry[0]] = name

    @contextlib.contextmanager
    def scaled(self, scale: Scale | None) -> Iterator[None]:
        """Multiply the size of each allocation inside this context by `scale`."""
        before, self._scale = self._scale, scale
        try:
            yield
        finally:
            self._scale = before

    def reset_peak(self) -> None:
        """Forget all allocations that have been freed."""
        freed = {number for number, size in self._events if size < 0}
        self._events = [event for event in self._events if event[0] not in freed]
        self._peak_bytes, self.heap.peak = self._live_bytes, 0
        self._sample_heap()

    def peak(self) -> dict[str, int]:
        """Return the bytes per category at the moment of the overall peak."""
        now: Counter[str] = Counter()
        total = highest = 0
        at_peak: dict[str, int] = {}
        for number, size in self._events:
            now[self._names[number]] += size
            total += size
            if total > highest:
                highest, at_peak = total, dict(now)
        return at_peak

    def peak_by_category(self) -> dict[str, int]:
        """Return the peak bytes of each category. These peaks need not coincide."""
        now: Counter[str] = Counter()
        peaks: Counter[str] = Counter()
        for number, size in self._events:
            name = self._names[number]
            now[name] += size
            peaks[name] = max(peaks[name], now[name])
        return dict(peaks)

    def set_gaps_resident(self, resident: bool) -> None:
        """Note that the heap's free pages were released to the kernel, or are in use again."""
        self._sample_heap()
        self._gaps_resident = resident

    def _sample_heap(self) -> None:
        if self._gaps_resident:
            self.heap.update_peak()

    def _record_convolution(self, call: ConvolutionCall) -> None:
        """Record a convolution's temporary copies in their real order, which affects memory reuse."""
        inputs = [self._allocate(size, COPIES) for size in call.inputs]
        computed = self._allocate(call.result.nbytes, COPIES)
        for block in inputs:
            self._free(*block)
        self._record(call.result)
        self._free(*computed)

    def _record(self, tensor: torch.Tensor, factor: float = 1.0) -> None:
        if self._on_gpu and tensor.device.type == "cpu":
            return
        storage = tensor.untyped_storage()
        key = storage._cdata
        if key not in self._live:
            block = self._allocate(round(factor * storage.nbytes()), self._name)
            self._live[key] = block[0], weakref.ref(storage, partial(self._on_storage_freed, key, block))

    def _on_storage_freed(self, key: int, block: tuple[int, int, int], _storage: object) -> None:
        self._live.pop(key, None)
        self._free(*block)

    def _allocate(self, size: int, name: str) -> tuple[int, int, int]:
        """Record an allocation, and return its id, size and heap address."""
        number = len(self._names)
        self._names[number] = name
        self._events.append((number, size))
        block = self.heap.allocate(size)
        self._live_bytes += size
        self._peak_bytes = max(self._peak_bytes, self._live_bytes)
        if self._live_bytes >= NEAR_PEAK * self._peak_bytes:
            self._sample_heap()
        return number, size, block

    def _free(self, number: int, size: int, block: int) -> None:
        self._events.append((number, -size))
        self._live_bytes -= size
        self.heap.free(block, size)
