"""Convert state that contains small tensors or arrays to JSON values, and back."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

ARRAY, TENSOR = "array-base64", "tensor-base64"
"""Keys of the single-entry dictionaries that represent an array and a tensor."""


def encode_arrays(value: Any) -> Any:
    """Return the state with each array and tensor encoded as its dtype, shape and base64 bytes."""
    if isinstance(value, torch.Tensor):
        raw = value.detach().cpu().contiguous()
        data = raw.reshape(-1).view(torch.uint8).numpy().tobytes()
        return {TENSOR: [str(raw.dtype).removeprefix("torch."), list(raw.shape), base64.b64encode(data).decode()]}
    if isinstance(value, np.ndarray):
        return {ARRAY: [value.dtype.str, list(value.shape), base64.b64encode(value.tobytes()).decode()]}
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, Mapping):
        return {key: encode_arrays(item) for key, item in value.items()}
    return type(value)([encode_arrays(item) for item in value]) if type(value) in (list, tuple) else value


def decode_arrays(value: Any) -> Any:
    """Decode the arrays and tensors that `encode_arrays` has encoded."""
    if isinstance(value, Mapping):
        if set(value) == {TENSOR}:
            dtype, shape, data = value[TENSOR]
            return _tensor(base64.b64decode(data), getattr(torch, dtype)).reshape(shape)
        if set(value) == {ARRAY}:
            dtype, shape, data = value[ARRAY]
            return np.frombuffer(base64.b64decode(data), dtype=dtype).reshape(shape).copy()
        return {key: decode_arrays(item) for key, item in value.items()}
    return type(value)([decode_arrays(item) for item in value]) if type(value) in (list, tuple) else value


def _tensor(data: bytes, dtype: torch.dtype) -> torch.Tensor:
    if not data:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.frombuffer(bytearray(data), dtype=torch.uint8).view(dtype)
