"""Record the optimizer's hyperparameters and a checksum of its state for each step in the journal.

A script or scheduler may change weight decay, betas or momentum during a run, and a replay must use the same values.
They are encoded as follows:

    None, bool, number, string         unchanged
    ["tuple", ...], ["list", ...]      a sequence and its items; likewise ["dict", [key, value], ...]
    ["numpy", dtype, number]           a NumPy scalar
    ["tensor", dtype, shape, number]   a tensor with one element
    ["same", ...]                      compared but not restored: a tensor's checksum, a function's or type's name
    ["unknown", type]                  anything else; such a step cannot be replayed

A script may also modify parameters or optimizer state between steps, which a replay of gradients cannot reproduce. A
CRC-32 over 4 to 64 evenly spaced elements per tensor detects this, unless the change misses all of them. It costs about
0.05 ms for three matrices with AdamW's moments.
"""

from __future__ import annotations

import functools
import hashlib
import sys
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from trainingkit.compat.tensors import flatten_all
from trainingkit.device import HostCopy, to_device
from trainingkit.sync.batches import batch_elements, split_into_batches

IGNORED_KEYS = ("params", "param_names", "lr", "initial_lr")
"""The learning rate is recorded separately, and `initial_lr` belongs to the scheduler."""
PLAIN = (type(None), bool, int, float, str)
NUMBERS = (bool, int, float)
MIN_SAMPLES, MAX_SAMPLES, TOTAL_SAMPLES = 4, 64, 4096
"""Elements sampled per tensor, and the total that is aimed for over all tensors."""
CACHED_BATCHES = 256
"""The number of differently composed batches of tensors whose sampled positions are kept."""
PLAIN_TENSOR_TYPES = (torch.Tensor, torch.nn.Parameter)
"""DTensors and other subclasses are skipped, because their elements cannot be read individually."""
MIN_PAGED_ELEMENTS = 100_000
"""The size from which a paged optimizer of bitsandbytes pages a state tensor."""
PARAMETERS = "parameters"
OPTIMIZER = "the optimizer's state"


def get_hyperparameters(optimizer: Optimizer) -> tuple[dict[str, Any], ...]:
    """Return each parameter group's hyperparameters as JSON values."""
    groups = optimizer.param_groups
    return tuple(
        {name: _encode(value) for name, value in group.items() if name not in IGNORED_KEYS} for group in groups
    )


def find_unencoded_setting(groups: Sequence[Mapping[str, Any]]) -> str | None:
    """Return the name of the first hyperparameter that `get_hyperparameters` could not encode, or None."""
    return next((name for group in groups for name, value in group.items() if _has_tag(value, "unknown")), None)


def set_hyperparameters(optimizer: Optimizer, groups: Sequence[Mapping[str, Any]]) -> str | None:
    """Restore the result of `get_hyperparameters`. Return the name of one that cannot be restored, or None."""
    for group, values in zip(optimizer.param_groups, groups, strict=True):
        for name, value in values.items():
            try:
                group[name] = _decode(group.get(name), value)
            except _CannotRestore:
                return name
    return None


class _CannotRestore(Exception):
    """A hyperparameter differs from the recorded value and cannot be set to it."""


def _encode(value: Any) -> Any:
    kind = type(value)
    if kind in PLAIN:
        return value
    if kind in (tuple, list):
        return _propagate_unknown([kind.__name__, *(_encode(part) for part in value)])
    if kind is dict and all(type(key) in PLAIN for key in value):
        return _propagate_unknown(["dict", *([key, _encode(part)] for key, part in value.items())])
    if isinstance(value, np.generic) and type(value.item()) in NUMBERS:
        return ["numpy", value.dtype.str, value.item()]
    if isinstance(value, torch.Tensor):
        return _encode_tensor(value)
    name = _name_of(value)
    return ["unknown", kind.__qualname__] if name is None else ["same", name]


def _propagate_unknown(recorded: list[Any]) -> list[Any]:
    """Return an encoded container unchanged, or its first item tagged "unknown" if one could not be encoded."""
    parts = [part[1] for part in recorded[1:]] if recorded[0] == "dict" else recorded[1:]
    return next((part for part in parts if _has_tag(part, "unknown")), recorded)


def _encode_tensor(tensor: torch.Tensor) -> list[Any]:
    if tensor.layout is not torch.strided or tensor.is_meta:
        return ["unknown", type(tensor).__qualname__]
    form = [str(tensor.dtype), list(tensor.shape)]
    if tensor.numel() == 1 and type(tensor.item()) in NUMBERS:
        return ["tensor", *form, tensor.item()]
    data = tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()
    return ["same", *form, hashlib.blake2b(data.tobytes(), digest_size=16).hexdigest()]


def _name_of(value: Any) -> str | None:
    """Return a name that identifies the value in every process of the same program, or None."""
    if isinstance(value, torch.dtype | torch.device):
        return str(value)
    module, name = getattr(value, "__module__", None), getattr(value, "__qualname__", None)
    resolved: Any = sys.modules.get(module) if isinstance(module, str) else None
    for part in name.split(".") if isinstance(name, str) else ():
        resolved = getattr(resolved, part, None)
    return f"{module}.{name}" if resolved is value and name else None


def _decode(current: Any, recorded: Any) -> Any:
    """Decode a recorded value. A tensor is filled in place, because a compiled optimizer keeps a reference to it."""
    if type(recorded) in PLAIN:
        return recorded
    kind, *rest = recorded
    if kind in ("tuple", "list"):
        inside = list(current) if isinstance(current, tuple | list) else []
        parts = [_decode(inside[i] if i < len(inside) else None, part) for i, part in enumerate(rest)]
        return tuple(parts) if kind == "tuple" else parts
    if kind == "dict":
        known = current if isinstance(current, dict) else {}
        return {key: _decode(known.get(key), part) for key, part in rest}
    if kind == "numpy":
        return np.dtype(rest[0]).type(rest[1])
    if kind == "tensor" and isinstance(current, torch.Tensor) and _encode(current)[:3] == recorded[:3]:
        with torch.no_grad():
            return current.fill_(rest[2])
    if kind == "same" and _encode(current) == recorded:
        return current
    raise _CannotRestore


def _has_tag(recorded: Any, kind: str) -> bool:
    return isinstance(recorded, list) and recorded[0] == kind


def probe(optimizer: Optimizer) -> dict[str, int]:
    """Return checksums of the optimizer's parameters and state. This synchronizes with the GPU."""
    return start_probe(optimizer)()


@torch.no_grad()
def start_probe(optimizer: Optimizer) -> Callable[[], dict[str, int]]:
    """Sample the optimizer's tensors now, and return a function that waits for and checksums the samples."""
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    state = [optimizer.state.get(parameter, {}) for parameter in parameters]
    values = [each[name] for each in state for name in sorted(each)]
    names = [[index, *sorted(each)] for index, each in enumerate(state) if each]
    numbers = [value for value in values if type(value) in NUMBERS]
    crc = zlib.crc32(repr((names, numbers)).encode())
    of_parameters = _copy_samples(parameters)
    of_state = _copy_samples(_without_pageable(optimizer, values))
    return lambda: {PARAMETERS: _checksum(of_parameters, 0), OPTIMIZER: _checksum(of_state, crc)}


def _without_pageable(optimizer: Optimizer, values: list[Any]) -> list[Any]:
    """Omit the state that bitsandbytes keeps in CUDA managed memory, which PyTorch takes for CPU tensors.

    A read from the CPU migrates its pages, and on WSL2 it crashes the process if a kernel is running. After a join or
    a resume, the same state is in ordinary GPU tensors. Those are omitted too, so that the checksums stay comparable.
    """
    tensors = [value for value in values if type(value) in PLAIN_TENSOR_TYPES and "is_paged" not in value.__dict__]
    if getattr(optimizer, "is_paged", False):
        return [tensor for tensor in tensors if tensor.is_cpu or tensor.numel() < MIN_PAGED_ELEMENTS]
    return tensors


def _copy_samples(values: Iterable[Any]) -> list[HostCopy]:
    """Start copying samples of the plain tensors in `values` to the host."""
    tensors = [v for v in values if type(v) in PLAIN_TENSOR_TYPES and v.layout is torch.strided and not v.is_meta]
    max_count = min(MAX_SAMPLES, max(MIN_SAMPLES, TOTAL_SAMPLES // max(1, len(tensors))))
    by_kind: dict[tuple[torch.dtype, torch.device], list[torch.Tensor]] = {}
    for tensor in tensors:
        by_kind.setdefault((tensor.dtype, tensor.device), []).append(tensor)
    copies = []
    for same_kind in by_kind.values():
        spans = split_into_batches(same_kind, batch_elements(same_kind))
        samples = [_sample_batch(same_kind[span], max_count) for span in spans]
        copies.append(HostCopy(torch.cat(samples)))
    return copies


def _sample_batch(tensors: list[torch.Tensor], max_count: int) -> torch.Tensor:
    """Return the concatenated `sample_elements` of some tensors, with the same few operators for any number."""
    if len(tensors) == 1:
        return sample_elements(tensors[0], max_count)
    sizes = tuple(map(torch.Tensor.numel, tensors))
    return flatten_all(tensors).index_select(0, _list_positions(sizes, max_count, tensors[0].device))


@functools.lru_cache(CACHED_BATCHES)
def _list_positions(sizes: tuple[int, ...], max_count: int, device: torch.device) -> torch.Tensor:
    """Return the positions of the samples in concatenated tensors of these sizes."""
    positions = []
    start = 0
    for size in sizes:
        positions.append(np.arange(start, start + size, _sample_stride(size, max_count)))
        start += size
    return to_device(torch.from_numpy(np.concatenate(positions)), device)


def _sample_stride(elements: int, max_count: int) -> int:
    return max(1, -(-elements // max_count))


def _checksum(samples: Iterable[HostCopy], crc: int) -> int:
    """Extend the CRC-32 `crc` over the samples."""
    for copy in samples:
        crc = zlib.crc32(copy.wait().view(torch.uint8).numpy().tobytes(), crc)
    return crc


def sample_elements(tensor: torch.Tensor, max_count: int) -> torch.Tensor:
    """Return up to `max_count` evenly spaced elements as a 1-D tensor, without copying the full tensor."""
    count = tensor.numel()
    stride = _sample_stride(count, max_count)
    if tensor.is_contiguous():
        return tensor.as_strided((-(-count // stride),), (stride,))
    places = torch.arange(0, count, stride, device=tensor.device)
    return tensor[torch.unravel_index(places, tensor.shape)]
