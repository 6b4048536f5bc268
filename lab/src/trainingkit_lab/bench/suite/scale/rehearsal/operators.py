"""Run a model of any size without its arithmetic and without its memory.

A *hollow* tensor is an ordinary CPU tensor whose pages are never written, so the kernel gives it no memory. Large
floating-point tensors are created hollow. An operator with a hollow argument runs on meta tensors, which yields the
shapes of its results. Large results are hollow again. Scalars such as the loss are 1, and other results are zeros.

Meta or fake tensors alone would not do. The trainer reads losses and norms, DDP's reducer is C++, and a snapshot is
written from the tensors' addresses. With hollow tensors all of that runs unchanged, and control messages stay real.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import mmap
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from trainingkit.compat.tensors import tree_map_only
from trainingkit_lab.bench.suite.scale.rehearsal.meter import UNREPORTED, Meter
from trainingkit_lab.fake_backend import (
    READ_SCALAR,
    UNSAFE_VIEW,
    EagerDispatchMode,
    is_faking_tensors,
    named_arguments,
    result_aliases,
    written_arguments,
)

MIN_HOLLOW_BYTES = 16 << 10
MODEL_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""Control messages use other dtypes."""
CALIBRATION_CALLS = 2000
_LIBC = ctypes.CDLL(None)
_CPU = torch.device("cpu")
_META = torch.device("meta")
_ATEN = torch.ops.aten
_ANSWERS = {READ_SCALAR: 0, _ATEN.equal.default: True}
"""The results of operators that return values, as if all hollow tensors held zeros."""
_METADATA_OPERATORS = (_ATEN.set_, _ATEN.resize_, UNSAFE_VIEW, _ATEN.unsafe_split, _ATEN.is_pinned)
_ALLOCATORS = (_ATEN.empty, _ATEN.empty_like, _ATEN.empty_strided, _ATEN.new_empty, _ATEN.new_empty_strided)

Collective = Callable[[Any, Sequence[Any], Mapping[str, Any], bool], Any]
"""Runs a `c10d` operator, given its arguments and whether any of them is hollow."""


class _Layout(NamedTuple):
    shape: torch.Size
    strides: tuple[int, ...]
    dtype: torch.dtype


class _Traits(NamedTuple):
    """What an operator's schema says. See `compat.fake_backend` for `written` and `aliases`."""

    is_collective: bool
    keeps_values: bool
    is_allocator: bool
    written: list[str]
    aliases: list[str | None]


class HollowTensors:
    """Intercepts the operators of all threads of this process.

    It adds two counters to the meter. `tensor_bytes` is the peak size of the hollow tensors outside the model's passes.
    `computed_bytes` is what the skipped operators would have written outside them, for example to initialize weights.
    """

    def __init__(self, meter: Meter, collective: Collective) -> None:
        self._meter = meter
        self._collective = collective
        self._references: dict[int, tuple[object, int]] = {}  # A storage's weak reference and key, by the former's ID.
        self._freed: list[object] = []
        self._sizes: dict[int, int] = {}
        self._bytes = 0
        self._peak_bytes = 0
        self._results: dict[Any, Any] = {}
        self._overhead = {"cpu_s": 0.0, "calls": 0.0}

    def install(self) -> None:
        """Patch this process for good."""
        run_thread = threading.Thread.run
        resize = torch.UntypedStorage.resize_

        def run_in_mode(thread: threading.Thread) -> None:
            with _Mode(self):
                run_thread(thread)

        def resize_and_count(storage: torch.UntypedStorage, size: int) -> Any:
            self._forget_freed()
            if storage_key(storage) in self._sizes:  # FSDP frees and allocates gathered parameters in this way.
                resize(storage, 0)  # Otherwise the contents would be copied.
                self._set_size(storage_key(storage), size)
            return resize(storage, size)

        threading.Thread.run = run_in_mode  # pyright: ignore[reportAttributeAccessIssue]
        torch.UntypedStorage.resize_ = resize_and_count  # pyright: ignore[reportAttributeAccessIssue]
        self._meter.gauges["tensor_bytes"] = self._take_peak_bytes
        _Mode(self).__enter__()
        self._calibrate()

    def dispatch(self, operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run or skip one operator."""
        meter = self._meter
        with meter.excluded:
            is_bookkeeping = meter.excluded.thread.depth == 1
            if is_bookkeeping:
                meter.add("calls", -self._overhead["calls"] if meter.profiler else 0)
                meter.add("cpu_s", -self._overhead["cpu_s"])
            tensors = _list_tensors([*args, *kwargs.values()])
            if any(type(each) not in (Tensor, nn.Parameter) for each in tensors):
                # A DTensor or a stored tensor calls this mode again with plain tensors.
                return operator(*args, **kwargs) if is_faking_tensors() else NotImplemented
            if _traits_of(operator).keeps_values or is_faking_tensors() or _is_on_meta(tensors, kwargs):
                return operator(*args, **kwargs)
            return self._dispatch_on_cpu(operator, args, kwargs, tensors, is_bookkeeping=is_bookkeeping)

    def _dispatch_on_cpu(
        self,
        operator: Any,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        tensors: Sequence[Tensor],
        *,
        is_bookkeeping: bool,
    ) -> Any:
        traits = _traits_of(operator)
        self._forget_freed()
        is_hollow = any(storage_key(each.untyped_storage()) in self._sizes for each in tensors)
        if traits.is_collective:
            return self._collective(operator, args, kwargs, is_hollow)
        if is_hollow and operator in _ANSWERS:
            return _ANSWERS[operator]
        if is_hollow or self._creates_large_tensor(operator, args, kwargs, tensors):
            return self._skip(operator, args, kwargs, is_bookkeeping=is_bookkeeping)
        began_s = time.thread_time()
        result = operator(*args, **kwargs)
        if traits.is_allocator and result.is_floating_point():
            result.zero_()  # The operator that fills it may be skipped.
        elif is_bookkeeping and not any(each.dtype in MODEL_DTYPES for each in tensors):
            self._meter.add("cpu_s", time.thread_time() - began_s)  # It works on a control message.
        return result

    def _creates_large_tensor(
        self, operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any], tensors: Sequence[Tensor]
    ) -> bool:
        if tensors and not any(each.dtype in MODEL_DTYPES for each in tensors) and kwargs.get("dtype") is None:
            return False
        try:
            layouts = self._infer(operator, args, kwargs)
        except NotImplementedError, RuntimeError:  # Its result depends on the values, which are real.
            return False
        return any(
            each.dtype in MODEL_DTYPES and each.shape.numel() * each.dtype.itemsize >= MIN_HOLLOW_BYTES
            for each in _list_layouts(layouts)
        )

    def _infer(self, operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return an operator's result with a layout for each tensor. Many meta kernels are slow, so it is cached."""
        key = operator, _signature(args), _signature(list(kwargs.items()))
        if key not in self._results:
            meta_args, meta_kwargs = tree_map_only(Tensor, _on_meta, (args, dict(kwargs)))
            meta_kwargs |= {name: value for name, value in (("device", _META), ("generator", None)) if name in kwargs}
            self._results[key] = tree_map_only(Tensor, _layout_of, operator(*meta_args, **meta_kwargs))
        return self._results[key]

    def _skip(self, operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any], *, is_bookkeeping: bool) -> Any:
        traits = _traits_of(operator)
        if operator is _ATEN.index.Tensor:  # The shape of its result depends on a mask's values, which are real.
            args = args[0], [part for index in args[1] for part in _as_positions(index)]
        if traits.written and None not in traits.aliases:
            arguments = named_arguments(operator, args, kwargs)
            outputs = _list_tensors([arguments.get(name) for name in traits.written])
            for each in outputs:
                self._adopt(each)  # for example a buffer of bytes, in which a snapshot is staged
            results = tuple(arguments[name] for name in traits.aliases if name is not None)
            result = results[0] if len(results) == 1 else results or None
        else:
            result = self._allocate(self._infer(operator, args, kwargs))
            outputs = [] if traits.is_allocator else _list_tensors([result])
            if is_bookkeeping or operator is _ATEN.zeros_like.default:  # These include the state that is saved.
                for each in _list_tensors([result]):
                    _clear(each.untyped_storage())
        if is_bookkeeping and outputs:  # A tensor that is freed before anything is written takes no memory.
            self._meter.add("computed_bytes", sum(each.nbytes for each in outputs))
            self._peak_bytes = max(self._peak_bytes, self._bytes)
        return result

    def _allocate(self, result: Any) -> Any:
        if isinstance(result, _Layout):
            tensor = torch.empty_strided(result.shape, result.strides, dtype=result.dtype, device=_CPU)
            if self._adopt(tensor):
                return tensor
            # A loss whose denominator is zero would get no backward pass.
            return tensor.fill_(1 if tensor.is_floating_point() and not tensor.dim() else 0)
        return type(result)(map(self._allocate, result)) if isinstance(result, (list, tuple)) else result

    def _adopt(self, tensor: Tensor) -> bool:
        """Treat a tensor's storage as hollow if it is large, and return whether it is."""
        self._forget_freed()
        storage = tensor.untyped_storage()
        key = storage_key(storage)
        if key not in self._sizes and storage.nbytes() >= MIN_HOLLOW_BYTES:
            reference = weakref.ref(storage, self._freed.append)  # A Python callback would be counted.
            self._references[id(reference)] = reference, key
            self._set_size(key, storage.nbytes())
        return key in self._sizes

    def _set_size(self, key: int, size: int) -> None:
        self._bytes += size - self._sizes.get(key, 0)
        self._sizes[key] = size

    def _forget_freed(self) -> None:
        """Drop the storages that no longer exist. A new one may have the same key."""
        with contextlib.suppress(IndexError):  # Another thread has taken the last one.
            while self._freed:
                _, key = self._references.pop(id(self._freed.pop()))
                self._bytes -= self._sizes.pop(key)

    def _take_peak_bytes(self) -> int:
        self._forget_freed()
        peak = max(self._peak_bytes, self._bytes)
        self._peak_bytes = 0
        return peak

    def _calibrate(self) -> None:
        """Measure what an operator costs before and after `dispatch` can exclude it, to subtract that later."""
        tensor = torch.empty(MIN_HOLLOW_BYTES)
        for name in self._overhead:
            self._meter.begin(f"calibration of {name}", counts_calls=name == "calls")
            for _ in range(CALIBRATION_CALLS):
                tensor += tensor  # An operator that is no call itself.
            phase = self._meter.phase
            self._meter.begin(UNREPORTED)
            self._overhead[name] = self._meter.counts.pop(phase)[name] / CALIBRATION_CALLS
        self._overhead["calls"] = round(2 * self._overhead["calls"]) / 2


class _Mode(EagerDispatchMode):
    """The dispatch mode of one thread."""

    def __init__(self, tensors: HollowTensors) -> None:
        super().__init__()
        self._tensors = tensors

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        return self._tensors.dispatch(func, args, kwargs or {})


@functools.cache
def _traits_of(operator: Any) -> _Traits:
    changes_layout = operator.overloadpacket in _METADATA_OPERATORS or torch.Tag.inplace_view in operator.tags
    return _Traits(
        is_collective=operator.namespace == "c10d",
        keeps_values=operator.is_view or changes_layout or operator.namespace == "profiler",
        is_allocator=operator.overloadpacket in _ALLOCATORS,
        written=written_arguments(operator),
        aliases=list(result_aliases(operator)),
    )


def _as_positions(index: Tensor | None) -> Sequence[Tensor | None]:
    return index.nonzero(as_tuple=True) if index is not None and index.dtype == torch.bool else [index]


def _is_on_meta(tensors: Sequence[Tensor], kwargs: Mapping[str, Any]) -> bool:
    """Return whether an operator's result is a meta tensor."""
    device = kwargs.get("device")
    return any(each.is_meta for each in tensors) if device is None else device == _META


def _clear(storage: torch.UntypedStorage) -> None:
    """Fill a storage with zeros by releasing its pages. The allocator may have used them before."""
    begin = storage.data_ptr()
    end = begin + storage.nbytes()
    first_page = begin + -begin % mmap.PAGESIZE
    last_page = end - end % mmap.PAGESIZE
    if first_page < last_page:
        _LIBC.madvise(ctypes.c_void_p(first_page), ctypes.c_size_t(last_page - first_page), mmap.MADV_DONTNEED)
        ctypes.memset(begin, 0, first_page - begin)
        ctypes.memset(last_page, 0, end - last_page)
    elif begin:
        ctypes.memset(begin, 0, end - begin)


def _list_tensors(values: Sequence[Any]) -> list[Tensor]:
    tensors = []
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, (list, tuple)):
            tensors += _list_tensors(value)
    return tensors


def _list_layouts(result: Any) -> list[_Layout]:
    if isinstance(result, _Layout):
        return [result]
    return [layout for each in result for layout in _list_layouts(each)] if isinstance(result, (list, tuple)) else []


def _signature(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype
    if isinstance(value, (list, tuple)):
        return tuple(map(_signature, value))
    return None if isinstance(value, torch.Generator) else (type(value), value)


def _layout_of(tensor: Tensor) -> _Layout:
    return _Layout(tensor.shape, tensor.stride(), tensor.dtype)


def _on_meta(tensor: Tensor) -> Tensor:
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=_META)


def storage_key(storage: torch.UntypedStorage) -> int:
    """Return a number that identifies a live storage. Unlike `data_ptr`, it also works for fake and empty tensors."""
    return storage._cdata
