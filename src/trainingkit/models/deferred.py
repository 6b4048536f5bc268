"""Tensors whose values are read only when they are needed (docs/design/models.md).

Like a meta tensor, a `DeferredTensor` has a shape and a dtype but no memory, so a model of any size can be cast, given
adapters and split. Unlike a meta tensor, it knows where its values are. Views, casts and concatenations stay deferred.
Any other operator reads the values and frees them afterwards, so a forward pass holds one weight at a time.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.modules.module import register_module_parameter_registration_hook

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.compat.parallel import replace_shard_storage, shard_storage
from trainingkit.compat.tensors import (
    TO_COPY,
    UNSAFE_VIEW,
    mutates_inputs,
    tensor_without_storage,
    tree_leaves,
    tree_map_only,
)
from trainingkit.core.errors import ModelError
from trainingkit.core.hub import HubFile

_CHUNK_ELEMENTS = 1 << 18
REGION_CHUNK_ELEMENTS = 1 << 24
"""A `Region` is loaded in blocks of rows with about this many values."""
_HEAD_COLUMNS, _HEAD_SLICES = 1 << 15, 16
"""A weight with this many outputs, which only a vocabulary has, is upcast for a matmul in this many slices."""
_TRIM_INTERVAL_BYTES = 64 << 20
"""The heap is trimmed after this many bytes of weights. Doing so after each one would be slow with many experts."""
_aten: Any = torch.ops.aten
_COPIES = (_aten.clone.default, _aten.cat.default, _aten.stack.default, UNSAFE_VIEW)
_SELECTIONS = (_aten.t.default, _aten.transpose.int, _aten.slice.Tensor, _aten.select.int)
"""Views that can precede a pending upcast, which then covers only the selected values."""
_SPLITS = (_aten.split.Tensor, _aten.split_with_sizes.default)

Box = tuple[range, ...]
"""A rectangular part of a tensor: consecutive indices along each dimension."""


@dataclass(frozen=True)
class Region:
    """The `load` of a `DeferredTensor` whose source can produce any part on its own. A slice then loads only itself.

    Args:
        read: Returns a part of the source.
        box: The part that this region covers.
    """

    read: Callable[[Box], Tensor]
    box: Box

    def __call__(self) -> Tensor:
        """Return the values."""
        return self.read(self.box)

    def slice(self, dim: int = 0, start: int | None = None, end: int | None = None) -> Region:
        """Return the region of a slice along one dimension."""
        box = list(self.box)
        box[dim] = box[dim][start:end]
        return Region(self.read, tuple(box))


class DeferredTensor(Tensor):
    """A read-only tensor without storage.

    Args:
        load: Returns the values, in this tensor's dtype or one that converts to it exactly. It may return a view of
            another tensor.
        like: Provides the shape and strides, and by default the dtype and device. It is not kept.
        views_only: Whether casts and copies are ordinary, writable tensors, as code that runs during training expects.
        stored_dtype: The dtype in which a checkpoint holds the values. Views, casts and concatenations inherit it.
        files: The Hub files that `load` downloads if they are still absent. They are inherited likewise.
    """

    @staticmethod
    def __new__(
        cls: Any,
        _load: Callable[[], Tensor],
        like: Tensor,
        *,
        dtype: torch.dtype | None = None,
        device: torch.device | str | None = None,
        **_options: Any,
    ) -> DeferredTensor:
        """Create the tensor without reading its values."""
        return tensor_without_storage(
            cls, like.shape, strides=like.stride(), dtype=dtype or like.dtype, device=device or like.device
        )

    def __init__(
        self,
        load: Callable[[], Tensor],
        *_like: Tensor,
        views_only: bool = False,
        stored_dtype: torch.dtype | None = None,
        files: Iterable[HubFile] = (),
        **_options: Any,
    ) -> None:
        self.files = tuple(files)
        self.stored_dtype = stored_dtype
        self._load = load
        self._views_only = views_only

    def __repr__(self, **_options: Any) -> str:
        return f"DeferredTensor({list(self.shape)}, {self.dtype})"

    def __deepcopy__(self, memo: Any) -> Tensor:
        return nn.Parameter(self, self.requires_grad) if isinstance(self, nn.Parameter) else self.detach()

    def numpy(self, *, force: bool = False) -> Any:
        """Read the values as an array."""
        return values_of(self).numpy(force=force)

    def tolist(self) -> Any:
        """Read the values as nested lists."""
        return values_of(self).tolist()

    @property
    def data(self) -> Tensor:
        """The detached tensor. PyTorch's own setter would keep the old values; see `replace_data`."""
        return self.detach()

    @data.setter
    def data(self, value: Tensor) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        replace_data(self, value)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Defer an operator that only rearranges values, and run any other on the values."""
        kwargs = kwargs or {}
        if func in (_aten.detach.default, _aten.alias.default):
            return _independent_alias(args[0])
        if func is TO_COPY and not args[0]._views_only:
            return _convert(args[0], kwargs.get("dtype") or args[0].dtype, kwargs.get("device") or args[0].device)
        tensors: list[Any] = [leaf for leaf in tree_leaves(args) if isinstance(leaf, Tensor)]
        deferrable = all(isinstance(each, cls) and (func.is_view or not each._views_only) for each in tensors)
        if deferrable and (func.is_view or func in _COPIES):
            return _defer_operator(partial(func, **kwargs), tree_map_only(cls, _independent_alias, args), tensors[0])
        if mutates_inputs(func) and any(isinstance(leaf, cls) for leaf in tree_leaves(kwargs.get("out", args[0]))):
            raise ModelError(
                "The model modifies a weight in place before it is loaded.",
                field="model.path",
                found=str(func),
                next_step="Build this model with model.kind = 'python', which loads all weights at once.",
            )
        return _run_on_values(func, args, kwargs)


class StreamedTensor(DeferredTensor):
    """A frozen weight that stays deferred during training; see `models.streaming`.

    Only views and casts stay deferred, because autograd saves those. Copies are ordinary tensors.

    Args:
        overwrite: Replaces the values, for `copy_`. Views and casts cannot be overwritten.
    """

    is_streamed = True
    """Identifies the class to `compress`, which does not import this package."""

    def __init__(
        self, load: Callable[[], Tensor], *_like: Tensor, overwrite: Callable[[Tensor], None] | None = None, **_: Any
    ) -> None:
        super().__init__(load, views_only=True)
        self._overwrite = overwrite

    def __reduce_ex__(self, proto: Any) -> Any:
        """Pickle the values, on the host."""
        values = self.to("cpu", copy=True)
        return (nn.Parameter(values, False) if isinstance(self, nn.Parameter) else values).__reduce_ex__(proto)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Defer a view or a cast, and run any other operator on the values."""
        first, kwargs = args[0], kwargs or {}
        if func in (_aten.detach.default, _aten.alias.default):
            return cls(first._load, first, overwrite=first._overwrite)
        if func is TO_COPY:
            dtype, device = kwargs.get("dtype") or first.dtype, kwargs.get("device") or first.device
            if device.type == "meta" or (device == first.device and dtype != first.dtype):
                return _convert(first, dtype, device)
        if func is _aten.copy_.default and isinstance(first, cls) and first._overwrite is not None:
            first._overwrite(args[1].expand_as(first))
            return first
        return super().__torch_dispatch__(func, types, args, kwargs)


def stored_values(tensor: Tensor) -> Tensor:
    """Load a possibly deferred tensor without applying a pending upcast, so its dtype may be narrower."""
    return tensor._load() if isinstance(tensor, DeferredTensor) else tensor.detach()


def values_of(tensor: Tensor) -> Tensor:
    """Return the values of any tensor as an ordinary tensor, which must not be modified."""
    return tensor._load().to(tensor.dtype) if isinstance(tensor, DeferredTensor) else tensor.detach()


def has_regions(module: nn.Module) -> bool:
    """Return whether any parameter of a module loads from a `Region`, as deferred random weights do."""
    return any(map(region_of, module.parameters()))


def region_of(tensor: Tensor) -> Region | None:
    """Return the `Region` from which a deferred tensor loads, if it has one."""
    return tensor._load if isinstance(tensor, DeferredTensor) and isinstance(tensor._load, Region) else None


def value_chunks(tensor: Tensor) -> Iterator[Tensor]:
    """Yield a matrix in blocks of rows with about `_CHUNK_ELEMENTS` values, without converting all of it at once."""
    values = stored_values(tensor)
    for rows in values.split(max(1, _CHUNK_ELEMENTS * len(values) // max(1, values.numel()))):
        yield rows.to(tensor.dtype)


def absent_files(tensors: Iterable[Any]) -> list[HubFile]:
    """Return the files that reading these tensors would download."""
    local = (shard_storage(each) if isinstance(each, DTensor) else each for each in tensors)
    files = {file for each in local if isinstance(each, DeferredTensor) for file in each.files}
    return sorted(file for file in files if not file.path.is_file())


def replace_data(parameter: Tensor, value: Tensor) -> None:
    """Assign `parameter.data = value`, where either may be a `DeferredTensor`. Tied weights stay tied."""
    if value is not parameter:
        torch.utils.swap_tensors(parameter, nn.Parameter(value, parameter.requires_grad))


def transform(parameter: Tensor, function: Callable[[Tensor], Tensor]) -> None:
    """Replace a parameter's values with `function(values)`, of equal shape and dtype; lazily if it is deferred."""
    source = parameter.detach()
    if isinstance(parameter, DeferredTensor):
        parameter.data = DeferredTensor(lambda: function(values_of(source)), source, files=parameter.files)
    else:
        parameter.data = function(source)


def materialize(module: nn.Module, device: torch.device | None = None) -> None:
    """Read a module's deferred parameters into memory, one at a time. See `materialize_parameter`."""
    materialize_parameters(module.parameters(), device)


def materialize_parameters(parameters: Iterable[Tensor], device: torch.device | None = None) -> None:
    """Load deferred parameters. The heap is trimmed periodically, because read buffers leave holes between them."""
    read_bytes = 0
    for parameter in parameters:
        if isinstance(parameter, DeferredTensor):  # Loading changes its class.
            read_bytes += parameter.nbytes
        materialize_parameter(parameter, device)
        if read_bytes >= _TRIM_INTERVAL_BYTES:
            return_free_pages()
            read_bytes = 0


def materialize_parameter(parameter: Tensor, device: torch.device | None = None) -> None:
    """Load a parameter onto `device` if it is deferred. A DTensor's local shard is loaded onto its current device."""
    if isinstance(parameter, DeferredTensor):
        replace_data(parameter, load_copy(parameter, device))
    elif isinstance(parameter, DTensor) and isinstance(shard := shard_storage(parameter), DeferredTensor):
        replace_shard_storage(parameter, load_copy(shard, None))


def load_copy(tensor: DeferredTensor, device: torch.device | None) -> Tensor:
    """Load a deferred tensor into new memory on `device`, or by default on its own device."""
    region = region_of(tensor)
    if region is None:
        return tensor._load().to(device or tensor.device, tensor.dtype, copy=True)
    values = torch.empty(tensor.shape, dtype=tensor.dtype, device=device or tensor.device)
    if values.numel() and not values.is_meta:
        # Blocks of rows spare the host a second copy of a large matrix.
        rows = max(1, REGION_CHUNK_ELEMENTS * len(values) // values.numel())
        for start in range(0, len(values), rows):
            values[start : start + rows].copy_(region.slice(0, start, start + rows)())
    return values


def build_with_placeholders(build: Callable[[], nn.Module]) -> nn.Module:
    """Build a model with real buffers but unallocated random weight matrices, which a checkpoint will replace."""

    def to_meta(_module: nn.Module, _name: str, parameter: Any) -> Any:
        if parameter.dim() < 2 or parameter.is_meta or not parameter.is_floating_point():
            return None
        return nn.Parameter(parameter.detach().to("meta"), parameter.requires_grad)

    try:
        with register_module_parameter_registration_hook(to_meta):
            model = build()
    except RuntimeError, ModelError:  # The constructor may need its weights. Any other failure repeats below.
        return build()
    if any(buffer.is_meta for buffer in model.buffers()):
        return build()
    for parameter in model.parameters():
        if parameter.is_meta:
            load = partial(_random_placeholder, parameter.shape, parameter.dtype)
            replace_data(parameter, DeferredTensor(load, parameter, device="cpu"))
    return model


def _run_on_values(operator: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run an operator on the values of its deferred inputs, without upcasting a whole embedding or head at once."""
    if operator is _aten.embedding.default:
        return operator(stored_values(args[0]), *args[1:], **kwargs).to(args[0].dtype)
    if operator is _aten.mm.default and args[1].shape[1] >= _HEAD_COLUMNS:
        left, right, dtype = values_of(args[0]), stored_values(args[1]), args[1].dtype
        if right.dtype == dtype:
            return left @ right
        result = left.new_empty((len(left), right.shape[1]))
        for columns, part in zip(result.chunk(_HEAD_SLICES, 1), right.chunk(_HEAD_SLICES, 1), strict=True):
            columns.copy_(left @ part.to(dtype))
        return result
    args, kwargs = tree_map_only(DeferredTensor, values_of, (args, kwargs))
    return operator(*args, **kwargs)


def _random_placeholder(shape: torch.Size, dtype: torch.dtype) -> Tensor:
    return torch.empty(shape, dtype=dtype).uniform_(-0.02, 0.02, generator=torch.Generator().manual_seed(0))


def _independent_alias(tensor: DeferredTensor) -> DeferredTensor:
    """Return a new deferred tensor with the same values, unaffected by a later `replace_data` on the original."""
    return DeferredTensor(
        tensor._load, tensor, views_only=tensor._views_only, stored_dtype=tensor.stored_dtype, files=tensor.files
    )


def _meta_like(tensor: Tensor) -> Tensor:
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device="meta")


def _convert(tensor: DeferredTensor, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Defer a dtype or device conversion. Upcasts are only recorded, so bf16 -> fp32 -> bf16 allocates no fp32."""
    load, like = tensor._load, torch.empty_like(_meta_like(tensor), dtype=dtype)
    if device.type == "meta":
        return like
    is_exact = dtype == torch.float32 and tensor.dtype in (torch.bfloat16, torch.float16)
    inherited: dict[str, Any] = {"stored_dtype": tensor.stored_dtype, "files": tensor.files}

    def convert(values: Tensor) -> Tensor:
        return values.to(device, None if is_exact else dtype)

    if isinstance(load, Region):
        return type(tensor)(Region(lambda box: convert(load.read(box)), load.box), like, device=device, **inherited)
    return type(tensor)(lambda: convert(load()), like, device=device, **inherited)


def _defer_operator(operator: partial[Any], args: Any, source: DeferredTensor) -> Any:
    # The inputs of a concatenation are copied, so that each slice does not keep a whole tensor alive.
    read = partial(load_copy, device=None) if isinstance(args[0], (list, tuple)) else values_of
    if source._views_only and operator.func in _SELECTIONS:
        read = stored_values

    def load(index: int | None = None) -> Tensor:
        result = operator(*tree_map_only(DeferredTensor, read, args))
        return result if index is None else result[index]

    layout = operator(*tree_map_only(DeferredTensor, _meta_like, args))
    stored = {leaf.stored_dtype for leaf in tree_leaves(args) if isinstance(leaf, DeferredTensor)}
    inherited = {"views_only": source._views_only, "stored_dtype": stored.pop() if len(stored) == 1 else None}
    make = partial(type(source), device=source.device, files=absent_files(tree_leaves(args)), **inherited)
    regions = _result_regions(operator.func, args, layout)
    if isinstance(layout, Tensor):
        return make(regions[0] if regions else load, layout)
    return [make(regions[index] if regions else partial(load, index), each) for index, each in enumerate(layout)]


def _result_regions(operator: Any, args: Any, layout: Any) -> list[Region]:
    """Return the region of each result of an operator that only slices or copies a region, and none for any other."""
    region = region_of(args[0])
    if region is None:
        return []
    if operator is _aten.clone.default or (operator is _aten.view.default and layout.shape == args[0].shape):
        return [region]
    if operator is _aten.slice.Tensor and tuple(args[4:]) in ((), (1,)):
        return [region.slice(*args[1:4])]
    if operator in _SPLITS:
        dim = args[2] if len(args) > 2 else 0
        ends = itertools.accumulate((part.shape[dim] for part in layout), initial=0)
        return [region.slice(dim, start, end) for start, end in itertools.pairwise(ends)]
    return []
