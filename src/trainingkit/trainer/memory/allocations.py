"""Trace tensor allocations and frees by category, to find the peak memory of a piece of PyTorch code.

On a CPU, two effects add to the tensors:

- Heap fragmentation. Freed blocks leave gaps that later tensors do not fit into. Their size depends on the C library,
  the allocation order and small objects in between. Each fake tensor therefore gets a real block for its lifetime, with
  a worker's allocator settings. The blocks are never written, so they use no physical memory.
- Copies for convolutions. oneDNN groups channels by the vector width (nChw16c), so each convolution copies its inputs
  into that layout and its result back (ATen/native/mkldnn/Conv.cpp). The copies last for one operation only, but they
  add to the peak when early layers have the largest tensors.
"""

from __future__ import annotations

import contextlib
import ctypes
import platform
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from trainingkit.cluster.allocator import MAX_MMAP_THRESHOLD, keep_freed_memory, return_free_pages
from trainingkit.compat.tensors import TorchDispatchMode, storage_key, tree_leaves
from trainingkit.models.deferred import DeferredTensor

MIN_COPIED_CHANNELS = 4
"""Tensors with fewer channels, such as RGB images, are not copied."""
ALIGNMENT = 64
"""Alignment of PyTorch's CPU tensors, in bytes."""
PAGE_BYTES = 4096
MALLINFO_FIELDS = (
    "arena",
    "ordblks",
    "smblks",
    "hblks",
    "hblkhd",
    "usmblks",
    "fsmblks",
    "uordblks",
    "fordblks",
    "keepcost",
)
"""Fields of `mallinfo2`: `arena` is the heap size, `hblkhd` the mmapped bytes and `fordblks` the free bytes."""
ACTIVATIONS = "activations"
"""The default category: outputs of operations, most of which are saved for the backward pass."""
COPIES = "copies for convolutions"
"""Temporary copies in oneDNN's layout."""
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
        self.heap = heap or Heap()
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
            entry = self._live.get(storage_key(tensor.untyped_storage()))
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
        """Set whether the heap's free pages count as resident memory, or have been released to the kernel."""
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
        key = storage_key(storage)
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


class Heap:
    """An allocator that tracks its peak size, including fragmentation.

    This base class measures nothing. It serves GPUs, and systems without glibc 2.33 or newer.
    """

    peak = 0

    def allocate(self, size: int) -> int:
        """Allocate a block and return its address."""
        return 0

    def free(self, block: int, size: int) -> None:
        """Free a block."""

    def update_peak(self) -> None:
        """Update `peak` with the current heap size."""


class _Mallinfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = tuple((name, ctypes.c_size_t) for name in MALLINFO_FIELDS)


class GlibcHeap(Heap):
    """This process's glibc heap. Creating it makes the process retain freed memory, as workers do.

    Blocks large enough to be mmapped cause no fragmentation, so they are counted but not allocated.

    Raises:
        AttributeError: If the C library lacks `mallinfo2`.
    """

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._libc.mallinfo2.restype = _Mallinfo
        self._libc.free.argtypes = (ctypes.c_void_p,)
        self._libc.posix_memalign.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_size_t)
        self._pointer = ctypes.c_void_p()
        keep_freed_memory()
        return_free_pages()
        self._mmapped = self.peak = 0
        self._baseline = self._heap_bytes() - self._libc.mallinfo2().fordblks  # A new worker has no free blocks.

    def allocate(self, size: int) -> int:
        """Allocate a block. If an address space limit prevents that, count it as mmapped."""
        if size < MAX_MMAP_THRESHOLD:
            refused = self._libc.posix_memalign(ctypes.byref(self._pointer), ALIGNMENT, size)
            if not refused and self._pointer.value:
                return self._pointer.value
        self._mmapped += _round_up_to_pages(size)
        return 0

    def free(self, block: int, size: int) -> None:
        """Free a block."""
        if block:
            self._libc.free(block)
        else:
            self._mmapped -= _round_up_to_pages(size)

    def update_peak(self) -> None:
        """Update `peak` with the current heap size."""
        self.peak = max(self.peak, self._heap_bytes() + self._mmapped - self._baseline)

    def _heap_bytes(self) -> int:
        figures = self._libc.mallinfo2()
        return figures.arena + figures.hblkhd


def worker_heap() -> Heap:
    """Return a heap that behaves like that of a CPU worker on this machine."""
    if platform.libc_ver()[0] == "glibc":
        try:
            return GlibcHeap()
        except AttributeError:
            pass
    return Heap()


def _round_up_to_pages(size: int) -> int:
    return -(-size // PAGE_BYTES) * PAGE_BYTES


class ConvolutionCall(NamedTuple):
    """The memory of one oneDNN convolution: its reordered input copies, and its result, briefly in two layouts."""

    inputs: Sequence[int]
    result: Tensor


def convolution_calls(func: Any, args: Sequence[Any], result: Any) -> list[ConvolutionCall]:
    """Return the oneDNN calls of an operation, or an empty list if it copies nothing."""
    if func is torch.ops.aten.convolution.default:
        image, weight = args[:2]
        return [ConvolutionCall(_reorder_copy_sizes(image, weight), result)] if _is_copied(image) else []
    if func is torch.ops.aten.convolution_backward.default:
        gradient, image, weight = args[:3]
        if not _is_copied(image):
            return []
        calls = [
            ConvolutionCall(_reorder_copy_sizes(gradient, weight), result[0]),
            ConvolutionCall(_reorder_copy_sizes(gradient, image), result[1]),
        ]
        return [each for each in calls if each.result is not None]
    return []


def _is_copied(image: Tensor) -> bool:
    """Return whether oneDNN reorders this input. Channels-last tensors are used in place."""
    return (
        image.device.type == "cpu"
        and image.dtype in (torch.float32, torch.bfloat16)
        and image.is_contiguous()
        and torch.backends.mkldnn.is_available()
    )


def _reorder_copy_sizes(*tensors: Tensor) -> list[int]:
    return [tensor.nbytes for tensor in tensors if tensor.shape[1] >= MIN_COPIED_CHANNELS]
