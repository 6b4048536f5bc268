"""Stream frozen weights to the device as a pass needs them, so that a model can be larger than the device's memory.

A streamed parameter is a `StreamedTensor`. It has its usual name, shape, dtype and device, but no storage, and autograd
saves only that handle. An operator that needs its values loads its whole unit, which is a block or one matrix outside
the blocks, and evicts the previous unit. Meanwhile a thread prefetches the next block. A step therefore copies each
streamed block twice per micro-batch, and computes exactly what a resident model does (docs/design/models.md).

An offloaded parameter is a `StreamedTensor` too, but it leaves a `WeightCache` on the device, such as its int8 copies.
Its own values are read only when an operator asks for them.
"""

from __future__ import annotations

import contextlib
import gc
import tempfile
import weakref
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import IO, Any

import torch
from torch import Tensor, nn

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.cluster.machine import available_memory, total_memory
from trainingkit.compat.modules import convert_tensors
from trainingkit.compat.tensors import current_backward, swap_frozen_tensors
from trainingkit.core.errors import ModelError
from trainingkit.core.files import cache_folder
from trainingkit.device import Event, SideStream, host_buffer, is_gpu, record_stream
from trainingkit.models.deferred import (
    DeferredTensor,
    StreamedTensor,
    materialize_parameters,
    stored_values,
)
from trainingkit.models.deferred_loading import read_tensor_at
from trainingkit.models.forward_wrappers import Forward, Slot, wrap_forward
from trainingkit.models.quantization import UNUSED_MODULES, QuantizedLinear

__all__ = ["WeightCache", "WeightStream", "load_within", "retry_with_streaming", "weight_stream"]


HOST_MEMORY, CHECKPOINT, SPILL_FILE = "host memory", "the checkpoint's files", "a temporary file"
PAGEABLE_MEMORY = "unpinned host memory (slower)"
MIN_HOST_RESERVE, HOST_RESERVE_SHARE = 2 << 30, 0.15
"""Streamed weights leave this many bytes of host memory free, or this share of it if that is more."""
CACHE_BYTES = 2
"""The device memory that is reserved per element of an offloaded weight."""
_ATTRIBUTE = "_trainingkit_weight_stream"


def load_within(
    model: nn.Module,
    device: torch.device,
    room: int | None,
    *,
    blocks: Sequence[nn.Module],
    frozen: Collection[str],
    offloaded: Collection[Tensor] = (),
    remote: Mapping[nn.Module, torch.device] | None = None,
) -> None:
    """Load a model onto `device`, and stream the frozen weights that exceed `room` or the device's memory.

    Args:
        room: The bytes that parameters without gradients may take, including those in flight. None means no limit.
        blocks: The model's repeated blocks, in the order in which they run.
        frozen: The names of the parameters that training never changes.
        offloaded: Frozen parameters that are not loaded, and get a `WeightCache` instead.
        remote: Modules whose frozen weights go to another device. They are never streamed.
    """
    placed = {each for module, other in (remote or {}).items() for each in _load_frozen(module, other)}
    frozen = {name for name, each in model.named_parameters() if name in frozen and each not in placed}
    tensors = list({id(each): each for layer in model.modules() for each in _own_tensors(layer)}.values())
    tensors = [each for each in tensors if each not in placed]
    if units := _find_units(model, blocks, frozen):
        stream = vars(model)[_ATTRIBUTE] = WeightStream(units, device)
        stream.offload(offloaded)
        if room is not None:
            sizes = stream.cache_sizes()
            stream.release(sum(sizes.get(each, each.nbytes) for each in tensors if not each.requires_grad) - room)

    def load() -> None:
        materialize_parameters((each for each in tensors if not isinstance(each, StreamedTensor)), device)
        _move(model, device, placed)

    retry_with_streaming(model, load)


def _load_frozen(module: nn.Module, device: torch.device) -> list[Tensor]:
    """Load a module's frozen weights onto `device`, and return them."""
    weights = [each for layer in module.modules() for each in _own_tensors(layer) if not each.requires_grad]
    materialize_parameters(weights, device)
    _move(module, device, {*module.parameters(), *module.buffers()} - set(weights))
    return weights


def _move(module: nn.Module, device: torch.device, kept: Collection[Tensor]) -> None:
    if kept:
        convert_tensors(module, lambda tensor: tensor if tensor in kept else tensor.to(device))
    else:
        module.to(device)


def weight_stream(model: nn.Module) -> WeightStream | None:
    """Return the `WeightStream` of a possibly wrapped model, even if idle, or None if no weight can be streamed."""
    return next((vars(module)[_ATTRIBUTE] for module in model.modules() if _ATTRIBUTE in vars(module)), None)


def retry_with_streaming[T](model: nn.Module, function: Callable[[], T]) -> T:
    """Call `function`. Each time that it runs out of device memory, stream more weights and call it again."""
    stream, nbytes = weight_stream(model), 1
    while stream is not None and stream.releasable_bytes:
        with contextlib.suppress(torch.OutOfMemoryError):
            return function()
        gc.collect()
        if not (nbytes := 2 * stream.release(nbytes)):
            break
    return function()


class WeightCache:
    """Caches values computed from an offloaded weight, until that weight is overwritten or streamed."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, Any] = {}
        self._is_open = True

    def get[T](self, key: Hashable, derive: Callable[[], T]) -> T:
        """Return the entry for `key`, and call `derive` if there is none."""
        entry = self._entries[key] if key in self._entries else derive()
        if self._is_open:
            self._entries[key] = entry
        return entry

    def discard(self, key: Hashable) -> None:
        """Free an entry, if it exists."""
        self._entries.pop(key, None)

    def clear(self, *, close: bool = False) -> None:
        """Free all entries. A closed cache keeps no new ones."""
        self._entries.clear()
        self._is_open &= not close


class _Weight:
    """A frozen tensor, and the source of its values while it is streamed.

    Attributes:
        layout: A meta tensor with the shape, strides and dtype that it has on the device.
        read: Returns the values on the host. While it is resident, these are the checkpoint's, if it has them.
        source: Where `read` finds them, or None while the tensor is resident.
        cache: What stands in for the tensor on the device, if it is offloaded.
        nbytes: The device memory that it takes unless it is streamed.
    """

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor
        self.layout = torch.empty_like(tensor.to("meta"))
        in_checkpoint = isinstance(tensor, DeferredTensor) and tensor.stored_dtype is not None
        self.read: Callable[[], Tensor] | None = partial(stored_values, tensor.detach()) if in_checkpoint else None
        self.source: str | None = None
        self.cache: WeightCache | None = None
        self.nbytes = self.layout.nbytes


@dataclass(eq=False)
class _Unit:
    """A group of weights that are loaded and evicted together. Units with a lower `priority` are streamed first."""

    weights: list[_Weight]
    priority: tuple[int, str]
    block: nn.Module | None = None
    is_streamed: bool = False

    def __post_init__(self) -> None:
        self.nbytes = sum(weight.layout.nbytes for weight in self.weights)

    @property
    def resident_bytes(self) -> int:
        """The unit's device memory when it is not streamed. A streamed unit takes `nbytes` while it is loaded."""
        return sum(weight.nbytes for weight in self.weights)


def _find_units(model: nn.Module, blocks: Sequence[nn.Module], frozen: Collection[str]) -> list[_Unit]:
    """Group the frozen weights for streaming: one unit per block, then one per other layer. Tied weights count once."""
    left = {id(each) for name, each in model.named_parameters() if name in frozen and not each.requires_grad}

    def claim_weights(layer: nn.Module) -> Iterator[_Weight]:
        for parameter in layer.parameters(recurse=False) if _can_stream(layer) else ():
            if parameter.dim() > 1 and id(parameter) in left and type(parameter) in (nn.Parameter, DeferredTensor):
                left.remove(id(parameter))
                yield from map(
                    _Weight, (parameter, layer.scales) if isinstance(layer, QuantizedLinear) else [parameter]
                )

    # Bit-reversed indices spread the streamed blocks evenly, so that resident blocks compute during each copy.
    units = [
        _Unit(
            [weight for layer in block.modules() for weight in claim_weights(layer)], (1, f"{index:016b}"[::-1]), block
        )
        for index, block in enumerate(blocks)
    ]
    unused = tuple(f"{name}." for name in getattr(model, UNUSED_MODULES, ()))
    for name, layer in model.named_modules():
        units.append(_Unit(list(claim_weights(layer)), (0 if f"{name}.".startswith(unused) else 2, "")))
    return [unit for unit in units if unit.weights]


def _own_tensors(layer: nn.Module) -> list[Tensor]:
    return [*layer.parameters(recurse=False), *([layer.scales] if isinstance(layer, QuantizedLinear) else [])]


def _can_stream(layer: nn.Module) -> bool:
    """Return whether a layer is known to only read its matrices, and only with PyTorch's operators."""
    if isinstance(layer, nn.Embedding):
        return layer.max_norm is None
    name = type(layer).__name__
    return isinstance(layer, (nn.Linear, QuantizedLinear)) or name == "Conv1D" or "Experts" in name


class WeightStream:
    """Decides which of a model's frozen weights are on its device. It does nothing until `release` is called."""

    def __init__(self, units: list[_Unit], device: torch.device) -> None:
        self._units = units
        self._weights = {weight.tensor: weight for unit in units for weight in unit.weights}
        self._device = device
        self._prefetches = True
        self._store = _HostStore(device)
        self._side = SideStream(device)
        self._reader = ThreadPoolExecutor(1, "weight-stream")
        self._transfers: dict[_Unit, _Transfer] = {}
        self._current: _Unit | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the stream out of a copied or pickled model."""
        return type(None), ()

    @property
    def streamed_blocks(self) -> list[nn.Module]:
        """The blocks whose frozen weights are streamed."""
        return [unit.block for unit in self._units if unit.is_streamed and unit.block is not None]

    @property
    def streamed_bytes(self) -> int:
        """The size of the streamed weights."""
        return sum(unit.resident_bytes for unit in self._units if unit.is_streamed)

    @property
    def working_bytes(self) -> int:
        """The peak device memory of the streamed weights that are loaded at the same time."""
        streamed = [unit for unit in self._units if unit.is_streamed]
        blocks = sorted(unit.nbytes for unit in streamed if unit.block is not None)
        return max([sum(blocks[-2:]) if self._prefetches else 0, *(unit.nbytes for unit in streamed)])

    @property
    def loaded_bytes(self) -> int:
        """The bytes of streamed weights that are on the device now, including those left from the last pass."""
        return sum(unit.nbytes for unit in self._transfers)

    @property
    def releasable_bytes(self) -> int:
        """How much more device memory `release` can free."""
        resident = sum(unit.resident_bytes for unit in self._units if not unit.is_streamed)
        return max(0, resident + self.working_bytes - max(unit.nbytes for unit in self._units))

    @property
    def cached_bytes(self) -> int:
        """The device memory that is currently reserved for the caches of offloaded weights."""
        return sum(each.nbytes for unit in self._units if not unit.is_streamed for each in unit.weights if each.cache)

    def cache_sizes(self) -> dict[Tensor, int]:
        """Return the device bytes reserved for each offloaded parameter's cache while it is not streamed."""
        return {tensor: weight.nbytes for tensor, weight in self._weights.items() if weight.cache}

    def cache_of(self, parameter: Any) -> WeightCache | None:
        """Return a parameter's cache, or None if it is not offloaded."""
        return self._weights[parameter].cache if parameter in self._weights else None

    def offload(self, parameters: Collection[Tensor]) -> None:
        """Keep parameters off the device, and reserve a cache for each. Call this before `release`."""
        for weight in filter(None, map(self._weights.get, dict.fromkeys(parameters))):
            self._store.put(weight, weight.tensor)
            weight.cache, weight.nbytes = WeightCache(), CACHE_BYTES * weight.layout.numel()
            self._replace(weight, partial(self._read, weight))

    def restore(self, parameters: Collection[Tensor], *, compact: bool) -> None:
        """Load offloaded parameters that are not streamed.

        Args:
            compact: Keep values in the checkpoint's dtype if that is narrower, and upcast them for each use.
        """
        wanted = set(parameters)
        for weight in (weight for unit in self._units if not unit.is_streamed for weight in unit.weights):
            if weight.cache is None or weight.tensor not in wanted:
                continue
            load = partial(weight.cache.get, "values", partial(self._read, weight))
            if compact and load().dtype != weight.layout.dtype:
                self._replace(weight, load)
            else:
                swap_frozen_tensors(weight.tensor, nn.Parameter(load().to(weight.layout.dtype), requires_grad=False))
                weight.cache.clear()
                weight.read = weight.read if weight.source == CHECKPOINT else None
                weight.cache, weight.source, weight.nbytes = None, None, weight.layout.nbytes

    def release(self, nbytes: int) -> int:
        """Stream more weights, until a pass needs `nbytes` less device memory. Call this between passes.

        Modules that never run are streamed first, then blocks, then the embedding and head. Prefetching ends last.

        Returns:
            The bytes freed, after subtracting the growth of `working_bytes`. Zero means that nothing is left.
        """
        self.reset()
        before = self.releasable_bytes
        target = max(0, before - nbytes)
        for unit in sorted(self._units, key=lambda unit: unit.priority):
            if not unit.is_streamed and self.releasable_bytes > target:
                self._start_streaming(unit)
        if self.releasable_bytes > target:
            self._prefetches = False
        if self.releasable_bytes < before:
            return_free_pages()
        return before - self.releasable_bytes

    def reset(self) -> None:
        """Evict the streamed weights that a finished or interrupted pass left on the device."""
        self._evict_except(())

    def describe(self) -> str:
        """Return a clause that says what is streamed, and from where."""
        streamed = [unit for unit in self._units if unit.is_streamed]
        if not streamed:
            return "no weights are streamed"
        blocks = len(self.streamed_blocks)
        what = f"{blocks} of {sum(unit.block is not None for unit in self._units)} frozen blocks"
        if others := len(streamed) - blocks:
            what += f" and {others} other layer{'s' * (others > 1)}"
        sources = " and ".join(sorted({str(weight.source) for unit in streamed for weight in unit.weights}))
        return f"{what} are streamed from {sources}{'' if self._prefetches else ' without prefetching'}"

    def _start_streaming(self, unit: _Unit) -> None:
        for weight in unit.weights:  # This can fail, so it comes before any parameter changes.
            if weight.cache is None:
                self._store.put(weight, weight.tensor)
        for index, weight in enumerate(unit.weights):
            self._replace(weight, partial(self._fetch, unit, index))
            if weight.cache is not None:
                weight.cache.clear(close=True)
        if unit.block is not None:
            wrap_forward(unit.block, Slot.STREAMING, _run_eagerly)
        unit.is_streamed = True

    def _replace(self, weight: _Weight, load: Callable[[], Tensor]) -> None:
        streamed = StreamedTensor(load, weight.layout, device=self._device, overwrite=partial(self._overwrite, weight))
        swap_frozen_tensors(weight.tensor, nn.Parameter(streamed, requires_grad=False))

    def _read(self, weight: _Weight) -> Tensor:
        assert weight.read is not None
        return weight.read().to(self._device)

    def _overwrite(self, weight: _Weight, values: Tensor) -> None:
        self.reset()
        if weight.cache is not None:
            weight.cache.clear()
        self._store.put(weight, values.to("cpu", weight.layout.dtype, copy=True))

    def _fetch(self, unit: _Unit, index: int) -> Tensor:
        """Load `unit` onto the device if necessary, prefetch the next block, and return the weight at `index`."""
        if unit is not self._current:
            wanted = [unit, *self._next_block(unit)]
            self._evict_except(wanted)
            for each in wanted:
                if each not in self._transfers:
                    self._transfers[each] = _Transfer(each.weights, self._side, self._reader)
            self._current = unit
        return self._transfers[unit].result(index)

    def _next_block(self, unit: _Unit) -> list[_Unit]:
        """Return a list with the next streamed block to prefetch, if any. The direction reverses at either end."""
        blocks = [each for each in self._units if each.is_streamed and each.block is not None]
        if not self._prefetches or unit.block is None or len(blocks) < 2:
            return []
        index, direction = blocks.index(unit), 1 if current_backward() < 0 else -1
        return [blocks[index + direction if 0 <= index + direction < len(blocks) else index - direction]]

    def _evict_except(self, wanted: Collection[_Unit]) -> None:
        self._current = None
        for unit in [each for each in self._transfers if each not in wanted]:
            self._transfers.pop(unit).discard()


def _run_eagerly(forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    """Call `forward` unchanged. Installing this wrapper disables compiled code, which cannot use streamed weights."""
    return forward(*args, **kwargs)


class _Transfer:
    """Copies a group of streamed weights to the device, on the reader thread and in a side stream.

    GPU memory is allocated and freed in the model's stream, so the next unit reuses it at once. With `record_stream`,
    the allocator would hold a unit for every block by which the host is ahead of the GPU.
    """

    def __init__(self, weights: list[_Weight], side: SideStream, reader: ThreadPoolExecutor) -> None:
        self._weights = weights
        self._side = side
        on_gpu = is_gpu(side.device)
        self._values = [
            torch.empty_like(each.layout, device=side.device) if on_gpu else each.layout for each in weights
        ]
        # A model can be dropped with a prefetch in flight, without a call of `discard`.
        self._on_drop = weakref.finalize(self, _reserve_for_copy, side, self._values)
        self._on_drop.atexit = False
        self._copied = reader.submit(self._copy, Event(side.device))
        self._has_arrived = False

    def result(self, index: int) -> Tensor:
        """Return a weight, which the current stream can use at once."""
        if not self._has_arrived:
            self._copied.result().wait()
            self._has_arrived = True
            self._on_drop.detach()
        values, layout = self._values[index], self._weights[index].layout
        if (values.dtype, values.stride()) != (layout.dtype, layout.stride()):
            # The reader does not convert for a CPU, because its OpenMP threads would compete with those of the model.
            values = self._values[index] = torch.empty_like(layout, device=values.device).copy_(values)
        return values

    def discard(self) -> None:
        """Free the weights, after any copy that still writes to them."""
        if not self._has_arrived and not self._copied.cancel():
            self._copied.exception()
            self._side.join()
        self._on_drop.detach()
        self._values.clear()

    def _copy(self, allocated: Event) -> Event:
        with self._side.use(allocated):
            for index, weight in enumerate(self._weights):
                assert weight.read is not None
                values = weight.read()
                if is_gpu(self._side.device):
                    self._values[index].copy_(values, non_blocking=values.is_pinned())
                else:
                    self._values[index] = values
            return Event(self._side.device)


def _reserve_for_copy(side: SideStream, values: list[Tensor]) -> None:
    """Keep the allocator from reusing memory that the side stream may still write to."""
    with side.use():
        record_stream(*values)


class _HostStore:
    """Stores streamed weights off the device: in host memory for a GPU if they fit, and otherwise on disk."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._spill_file: IO[bytes] | None = None

    def put(self, weight: _Weight, values: Tensor) -> None:
        """Store `values` off the device, and point `weight.read` to them. They may be a deferred or a device tensor."""
        if is_gpu(self._device) and weight.layout.nbytes <= _spare_host_bytes():
            copy = self._host_tensor(weight.layout).copy_(stored_values(values))
            weight.read, weight.source = copy.detach, HOST_MEMORY if copy.is_pinned() else PAGEABLE_MEMORY
        elif weight.source is None and _matches_checkpoint(weight, values):
            weight.source = CHECKPOINT
        else:
            weight.read, weight.source = self._spill(stored_values(values).cpu().contiguous()), SPILL_FILE

    def _host_tensor(self, layout: Tensor) -> Tensor:
        pinned_bytes = 1 << (layout.nbytes - 1).bit_length()  # The pinned allocator rounds up to powers of two.
        if pinned_bytes <= _spare_host_bytes():
            return host_buffer(layout.numel(), layout.dtype, self._device).as_strided(layout.shape, layout.stride())
        return torch.empty_like(layout, device="cpu")

    def _spill(self, values: Tensor) -> Callable[[], Tensor]:
        """Append values to a file that disappears with the process. /tmp is avoided, since it may be in memory."""
        folder = cache_folder("streamed")
        try:
            if self._spill_file is None:
                folder.mkdir(parents=True, exist_ok=True)
                self._spill_file = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115 - closed below
                weakref.finalize(self, self._spill_file.close)
            offset, left = self._spill_file.tell(), values.view(-1).view(torch.uint8).numpy().data
            while left:
                left = left[self._spill_file.write(left) :]
        except OSError as error:
            raise ModelError(
                f"The frozen weights do not fit in memory, and cannot be written to disk: {error.strerror}.",
                found=str(folder),
                next_step="Free space on that disk, or set XDG_CACHE_HOME to a folder on another one.",
            ) from error
        return partial(read_tensor_at, self._spill_file, offset, values.to("meta"))


def _matches_checkpoint(weight: _Weight, values: Tensor) -> bool:
    """Return whether `values` still equal the checkpoint's. A broadcast from rank 0 may have replaced them."""
    if weight.read is None or isinstance(values, DeferredTensor):
        return weight.read is not None
    with contextlib.suppress(ModelError):  # The file has changed or is gone.
        pairs = zip(weight.read().chunk(16), values.detach().chunk(16), strict=True)
        return all(torch.equal(stored.to(own.dtype), own.cpu()) for stored, own in pairs)
    return False


def _spare_host_bytes() -> int:
    return available_memory() - max(MIN_HOST_RESERVE, int(HOST_RESERVE_SHARE * total_memory()))
