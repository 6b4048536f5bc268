"""Encode nested state as JSON losslessly, preserving types and the bits of floats.

JSON has no tuples, bytes, non-finite floats or non-string keys. Each is written as an object with one tagged key:
`$tuple` holds a list, `$bytes` and `$float` (8 bytes, big-endian) hold hex digits, and `$dict` holds key-value pairs.
Nothing is pickled: any other type (tensors, arrays, sets, objects) raises an error that names the value's path.

Callers therefore replace other values first, with `map_leaves`. `detach_tensors` takes tensors out of a state, to be
stored or sent as raw bytes, and `encode_arrays` writes small tensors and arrays into the state itself.
"""

from __future__ import annotations

import base64
import json
import math
import struct
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from trainingkit.core.errors import CheckpointError

TAG = "$"
TENSOR_PLACEHOLDER = "$tensor"
"""Key of the placeholder that replaces a detached tensor."""
INLINE_ARRAY, INLINE_TENSOR = "array-base64", "tensor-base64"
"""Keys of the single-entry dictionaries that hold the values of an array and of a tensor."""


def dumps(value: Any, *, where: str) -> str:
    """Encode `value` as JSON text.

    Args:
        value: Nested dicts, lists and tuples of None, bool, int, float, str and bytes.
        where: The name of `value` in error messages, for example "state".

    Raises:
        CheckpointError: If a value is not JSON-serializable. `field` is its path, such as `state.loader.order[3]`.
    """
    try:
        return json.dumps(_encode(value, where), allow_nan=False)
    except RecursionError as error:
        raise CheckpointError(
            "The state is nested too deeply, or contains itself.",
            field=where,
            next_step="Keep only plain, finite values in a state_dict.",
        ) from error


def loads(text: str | bytes, *, where: str) -> Any:
    """Decode the result of `dumps`. Raise CheckpointError if the text is malformed."""
    try:
        return _decode(json.loads(text))
    except (ValueError, TypeError, struct.error, RecursionError) as error:
        raise CheckpointError(
            "The saved state cannot be parsed.",
            field=where,
            found=str(error),
            expected="JSON as `trainingkit` writes it",
            next_step="Use an earlier snapshot.",
        ) from error


def _encode(value: Any, where: str) -> Any:
    if value is None or type(value) in (bool, int, str):
        return value
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else {"$float": struct.pack(">d", value).hex()}
    if type(value) is list:
        return [_encode(item, f"{where}[{i}]") for i, item in enumerate(value)]
    if type(value) is tuple:
        return {"$tuple": [_encode(item, f"{where}[{i}]") for i, item in enumerate(value)]}
    if type(value) is bytes:
        return {"$bytes": value.hex()}
    if isinstance(value, Mapping):
        return _encode_mapping(value, where)
    kind = type(value)
    raise CheckpointError(
        "This part of the state is not JSON-serializable.",
        field=where,
        found=f"{kind.__module__}.{kind.__qualname__}",
        expected="None, bool, int, float, str, bytes, list, tuple or dict",
        next_step="Pass tensors as named tensors, and give objects a state_dict of plain values.",
    )


def _encode_mapping(value: Mapping[Any, Any], where: str) -> Any:
    if all(type(key) is str and not key.startswith(TAG) for key in value):
        return {key: _encode(item, f"{where}.{key}") for key, item in value.items()}
    pairs = [[_encode(key, f"{where} (key)"), _encode(item, f"{where}.{key}")] for key, item in value.items()]
    return {"$dict": pairs}


def _decode(value: Any) -> Any:
    if isinstance(value, list):
        return [_decode(item) for item in value]
    if not isinstance(value, dict):
        return value
    tag = next(iter(value), "")
    if not tag.startswith(TAG):
        return {key: _decode(item) for key, item in value.items()}
    if len(value) != 1 or tag not in _DECODERS:
        raise ValueError(f"unknown tag {tag!r}")
    return _DECODERS[tag](value[tag])


_DECODERS = {
    "$tuple": lambda items: tuple(_decode(item) for item in items),
    "$bytes": bytes.fromhex,
    "$float": lambda digits: struct.unpack(">d", bytes.fromhex(digits))[0],
    "$dict": lambda pairs: {_decode(key): _decode(item) for key, item in pairs},
}


def map_leaves(
    convert: Callable[[Any, str], Any],
    state: Any,
    path: str = "",
    *,
    is_leaf: Callable[[Mapping[Any, Any]], bool] = lambda _: False,
) -> Any:
    """Return a copy of a nested state in which `convert(leaf, path)` replaces each leaf.

    Mappings become dicts, and lists and tuples keep their type. Anything else is a leaf, including named tuples.

    Args:
        path: The path of `state`. Each level below it appends a slash and its key or index.
        is_leaf: Selects the mappings that count as leaves, such as tagged ones.
    """
    if isinstance(state, Mapping) and not is_leaf(state):
        return {key: map_leaves(convert, item, f"{path}/{key}", is_leaf=is_leaf) for key, item in state.items()}
    if type(state) in (list, tuple):
        items = [map_leaves(convert, item, f"{path}/{index}", is_leaf=is_leaf) for index, item in enumerate(state)]
        return items if type(state) is list else tuple(items)
    return convert(state, path)


def detach_tensors(state: Any, prefix: str) -> tuple[dict[str, Tensor], Any]:
    """Return a state's tensors, named `prefix/key/...`, and the state with placeholders for them.

    Args:
        state: Nested dicts, lists and tuples of plain values and tensors. Keys must be strings other than
            `TENSOR_PLACEHOLDER`.

    Raises:
        CheckpointError: If two tensors would get the same name, because a key contains a slash or is not a string.
    """
    tensors: dict[str, Tensor] = {}
    return tensors, map_leaves(partial(_detach, tensors), state, prefix)


def _detach(tensors: dict[str, Tensor], leaf: Any, name: str) -> Any:
    """Move a tensor into `tensors`. A recursive closure would keep them alive until the next garbage collection."""
    if isinstance(leaf, (list, tuple)):  # a subclass, which may hold tensors too
        return type(leaf)(map_leaves(partial(_detach, tensors), list(leaf), name))
    if not isinstance(leaf, Tensor):
        return leaf
    if name in tensors:
        raise CheckpointError(
            "Two tensors of a state have the same name.",
            field=name,
            found="keys that are identical when joined by '/'",
            expected="another path for each tensor",
            next_step="Rename a key.",
        )
    tensors[name] = leaf
    return {TENSOR_PLACEHOLDER: name}


def attach_tensors(plain: Any, tensors: Mapping[str, Tensor]) -> Any:
    """Replace the placeholders from `detach_tensors` with their tensors."""

    def attach(leaf: Any, _path: str) -> Any:
        if isinstance(leaf, (list, tuple)):
            return type(leaf)(attach_tensors(list(leaf), tensors))
        return tensors[leaf[TENSOR_PLACEHOLDER]] if isinstance(leaf, Mapping) else leaf

    return map_leaves(attach, plain, is_leaf=lambda mapping: set(mapping) == {TENSOR_PLACEHOLDER})


def encode_arrays(state: Any) -> Any:
    """Return the state with each array and tensor encoded as its dtype, shape and base64 bytes."""
    return map_leaves(_encode_array, state)


def decode_arrays(state: Any) -> Any:
    """Decode the arrays and tensors that `encode_arrays` has encoded."""
    return map_leaves(_decode_array, state, is_leaf=lambda mapping: set(mapping) in ({INLINE_TENSOR}, {INLINE_ARRAY}))


def _encode_array(leaf: Any, _path: str) -> Any:
    if isinstance(leaf, Tensor):
        raw = leaf.detach().cpu().contiguous()
        data = base64.b64encode(raw.reshape(-1).view(torch.uint8).numpy().tobytes()).decode()
        return {INLINE_TENSOR: [str(raw.dtype).removeprefix("torch."), list(raw.shape), data]}
    if isinstance(leaf, np.ndarray):
        return {INLINE_ARRAY: [leaf.dtype.str, list(leaf.shape), base64.b64encode(leaf.tobytes()).decode()]}
    return leaf.item() if isinstance(leaf, np.generic) else leaf


def _decode_array(leaf: Any, _path: str) -> Any:
    if not isinstance(leaf, Mapping):
        return leaf
    ((tag, (dtype, shape, text)),) = leaf.items()
    data = base64.b64decode(text)
    if tag == INLINE_ARRAY:
        return np.frombuffer(data, dtype=dtype).reshape(shape).copy()
    if not data:  # `torch.frombuffer` rejects an empty buffer
        return torch.empty(0, dtype=getattr(torch, dtype), device="cpu").reshape(shape)
    return torch.frombuffer(bytearray(data), dtype=torch.uint8).view(getattr(torch, dtype)).reshape(shape)
