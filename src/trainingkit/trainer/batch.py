"""Move, inspect and checksum batches of any structure.

A batch may be a tensor, a mapping (including transformers' BatchEncoding), a tuple, list or named tuple, a dataclass,
an attrs class, or any object that holds tensors or has a `.to(device)` method. These may be nested.
"""

from __future__ import annotations

import copy
import zlib
from collections import UserDict
from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from typing import Any

import numpy as np
import torch

from trainingkit.device import streams

IGNORED = -100
"""The label that cross-entropy skips, by PyTorch's and transformers' convention."""
CHECKED_VALUES = 64
"""The number of evenly spaced values per tensor that a batch checksum covers."""
LABELS = ("labels", "label", "targets", "target", "y")
"""The keys under which a batch may hold its labels, in order of preference."""


def to_device(batch: Any, device: torch.device) -> Any:
    """Return a batch of the same type with its tensors on `device`, without modifying the original."""
    if isinstance(batch, torch.Tensor):
        if device.type == "cuda" and batch.is_pinned():
            return batch.to(device, non_blocking=True)
        return streams.to_device(batch, device)
    has_to = callable(getattr(batch, "to", None))
    if isinstance(batch, (dict, UserDict)) or (isinstance(batch, Mapping) and not has_to):
        return _mapping_to_device(batch, device)
    if has_to:
        return _call_to(batch, device)
    if isinstance(batch, (tuple, list)):
        items = [to_device(value, device) for value in batch]
        return type(batch)(*items) if hasattr(batch, "_fields") else type(batch)(items)
    return _record_to_device(batch, device) if _is_record(batch) else batch


def fields(batch: Any) -> dict[Any, Any] | None:
    """Return the fields of a batch by name, or None if it has no named fields."""
    if type(batch) is dict:
        return batch
    if isinstance(batch, Mapping):
        return dict(batch.items())
    if hasattr(batch, "_fields"):
        return dict(zip(batch._fields, batch, strict=False))
    return _attributes(batch) if _is_record(batch) else None


def find_labels(batch: Any) -> torch.Tensor | None:
    """Return the labels: the tensor under one of the keys in `LABELS`, or the last of several unnamed tensors."""
    if type(batch) is torch.Tensor:
        return None
    named = fields(batch)
    if named is None:
        tensors = [value for value in batch if _has_batch_dimension(value)] if isinstance(batch, (tuple, list)) else []
        if len(tensors) > 1:
            return tensors[-1]
        parts = list(batch) if isinstance(batch, (tuple, list)) else []
    else:
        for name in LABELS:
            if _has_batch_dimension(named.get(name)):
                return named[name]
        parts = list(named.values())
    inner = (find_labels(part) for part in parts if fields(part) is not None)
    return next((labels for labels in inner if labels is not None), None)


def first_tensor(batch: Any) -> torch.Tensor | None:
    """Return the batch's first dense tensor, or None."""
    return next(_tensors(batch), None)


def count_tokens(batch: Any) -> int:
    """Count the integer labels that are not `IGNORED`, or the samples if there are no integer labels."""
    return int(count_tokens_on_device(batch))


def count_tokens_on_device(batch: Any) -> int | torch.Tensor:
    """Count the batch's tokens like `count_tokens`, but return a tensor if reading the count would wait for a GPU."""
    labels = find_labels(batch)
    if labels is None or labels.is_floating_point() or labels.dtype is torch.bool:
        return count_samples(batch)
    if type(labels) is torch.Tensor and labels.device.type == "cpu":  # NumPy is four times faster here.
        return int(np.count_nonzero(labels.numpy() != IGNORED))
    return (labels != IGNORED).sum()


def count_targets(batch: Any) -> int:
    """Estimate the denominator of the mean loss from the batch alone.

    Labels that repeat `input_ids` belong to a causal model, which shifts them and never predicts the first of a row.
    """
    named = fields(batch) or {}
    ids, labels = named.get("input_ids"), named.get("labels")
    if isinstance(ids, torch.Tensor) and isinstance(labels, torch.Tensor) and ids.shape == labels.shape:
        is_sequence = ids.dim() == 2 and ids.shape[1] > 1 and ids.device == labels.device
        if is_sequence and ((labels == ids) | (labels == IGNORED)).all():
            return int((labels[:, 1:] != IGNORED).sum())
    return count_tokens(batch)


def count_samples(batch: Any) -> int:
    """Return the batch's `batch_size` attribute, else the length of its first tensor, else 1."""
    stated = getattr(batch, "batch_size", None)
    if isinstance(stated, int):
        return stated
    if isinstance(batch, torch.Tensor):
        return int(batch.shape[0]) if batch.dim() else 1
    named = fields(batch)
    parts = list(named.values()) if named is not None else list(batch) if isinstance(batch, (tuple, list)) else []
    first = next((part for part in parts if _has_batch_dimension(part)), None)
    if first is not None:
        return int(first.shape[0])
    return next(_inner_samples(parts), 1)


def batch_checksum(batch: Any) -> int | None:
    """Checksum a few values, to verify that a replayed loader yields the same batches.

    If the batch has integer tensors, only those are used: labels and token ids identify the samples, whereas images may
    be augmented randomly. Returns None if the batch has no CPU tensor.
    """
    tensors = [tensor for tensor in _tensors(batch) if tensor.device.type == "cpu" and tensor.numel()]
    integers = [tensor for tensor in tensors if not tensor.is_floating_point() and tensor.dim()]
    checksum = None
    for tensor in integers or tensors:
        flat = tensor.detach().reshape(-1)
        sample = flat[:: max(1, flat.numel() // CHECKED_VALUES)][:CHECKED_VALUES].contiguous()
        checksum = zlib.crc32(sample.view(torch.uint8).numpy().tobytes(), checksum or 0)
    return checksum


def batch_bytes(batch: Any) -> int:
    """Return the total size of the batch's tensors in bytes."""
    return sum(tensor.numel() * tensor.element_size() for tensor in _tensors(batch))


def _inner_samples(parts: list[Any]) -> Iterator[int]:
    """Yield the sample counts of non-tensor fields: the length of a list, or the size of a nested batch."""
    for part in parts:
        if isinstance(part, (tuple, list)) and not hasattr(part, "_fields") and part:
            yield len(part)
        elif fields(part):
            yield count_samples(part)


def _has_batch_dimension(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.dim() > 0


def _mapping_to_device(batch: Mapping[Any, Any], device: torch.device) -> Any:
    items = {key: to_device(value, device) for key, value in batch.items()}
    if type(batch) is dict or not isinstance(batch, (dict, UserDict)):
        return items
    moved = copy.copy(batch)
    for key, value in items.items():
        moved[key] = value
    return _call_to(moved, device) if callable(getattr(moved, "to", None)) else moved


def _call_to(batch: Any, device: torch.device) -> Any:
    """Call `.to(device)` on a copy of the batch, as it may work in place. Return the batch if it takes no device."""
    try:
        own = copy.copy(batch)
        moved = own.to(device)
    except TypeError, ValueError, AttributeError:  # Unit conversions are also named `.to`.
        return batch
    return own if moved is None else moved


def _is_record(item: Any) -> bool:
    """Return whether an object is a dataclass, an attrs instance, or has a tensor attribute."""
    if isinstance(item, (type, torch.Tensor, torch.nn.Module, str, bytes, tuple, list)):
        return False
    if is_dataclass(item) or hasattr(type(item), "__attrs_attrs__"):
        return True
    return any(isinstance(value, torch.Tensor) for value in _attributes(item).values())


def _attributes(item: Any) -> dict[str, Any]:
    """Return an object's attributes by name, including those in `__slots__`."""
    attributes: dict[str, Any] = {}
    for kind in type(item).__mro__:
        slots = kind.__dict__.get("__slots__", ())
        for name in (slots,) if isinstance(slots, str) else slots:
            if name not in ("__dict__", "__weakref__") and hasattr(item, name):
                attributes[name] = getattr(item, name)
    return attributes | getattr(item, "__dict__", {})


def _record_to_device(batch: Any, device: torch.device) -> Any:
    moved = copy.copy(batch)
    for name, value in _attributes(batch).items():
        placed = to_device(value, device)
        if placed is not value:
            object.__setattr__(moved, name, placed)  # This also works for frozen classes.
    return moved


def _tensors(batch: Any) -> Iterator[torch.Tensor]:
    if isinstance(batch, torch.Tensor):
        if batch.layout is torch.strided and not batch.is_complex():
            yield batch
        return
    named = fields(batch)
    for part in named.values() if named is not None else batch if isinstance(batch, (tuple, list)) else ():
        yield from _tensors(part)
