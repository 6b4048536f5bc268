"""Encode nested state as JSON losslessly, preserving types and the bits of floats.

JSON has no tuples, bytes, non-finite floats or non-string keys. Each is written as an object with one tagged key:
`$tuple` holds a list, `$bytes` and `$float` (8 bytes, big-endian) hold hex digits, and `$dict` holds key-value pairs.
Nothing is pickled: any other type (tensors, arrays, sets, objects) raises an error that names the value's path.
`detach_tensors` takes the tensors out of a state first, and `attach_tensors` puts them back.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from trainingkit.core.errors import CheckpointError

TAG = "$"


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

TENSOR_PLACEHOLDER = "$tensor"
"""Key of the placeholder that replaces a tensor."""


def detach_tensors(state: Any, prefix: str) -> tuple[dict[str, Tensor], Any]:
    """Return a state's tensors, named `prefix/key/...`, and the state with placeholders for them.

    Args:
        state: Nested dicts, lists and tuples of plain values and tensors. Keys must be strings other than
            `TENSOR_PLACEHOLDER`.

    Raises:
        CheckpointError: If two tensors would get the same name, because a key contains a slash or is not a string.
    """
    tensors: dict[str, Tensor] = {}
    return tensors, _detach(state, prefix, tensors)


def _detach(value: Any, name: str, tensors: dict[str, Tensor]) -> Any:
    """Move tensors into `tensors`. A recursive closure would keep them alive until the next garbage collection."""
    if isinstance(value, Tensor):
        if name in tensors:
            raise CheckpointError(
                "Two tensors of a state have the same name.",
                field=name,
                found="keys that are identical when joined by '/'",
                expected="another path for each tensor",
                next_step="Rename a key.",
            )
        tensors[name] = value
        return {TENSOR_PLACEHOLDER: name}
    if isinstance(value, Mapping):
        return {key: _detach(item, f"{name}/{key}", tensors) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)([_detach(item, f"{name}/{index}", tensors) for index, item in enumerate(value)])
    return value


def attach_tensors(plain: Any, tensors: Mapping[str, Tensor]) -> Any:
    """Replace the placeholders from `detach_tensors` with their tensors."""
    if isinstance(plain, Mapping):
        if set(plain) == {TENSOR_PLACEHOLDER}:
            return tensors[plain[TENSOR_PLACEHOLDER]]
        return {key: attach_tensors(item, tensors) for key, item in plain.items()}
    if isinstance(plain, (list, tuple)):
        return type(plain)([attach_tensors(item, tensors) for item in plain])
    return plain
