"""Round the training state slightly, so that a joiner which has recent weights needs about 1.5 bytes per parameter.

    weights          to a grid whose spacing is a power of two, at most half the RMS of their change since the joiner's
                     copy (its "base"). The message holds the distance from that base, in grid points.
    first moments    to a power of two. The optimizer forgets this error within about ten steps.
    second moments   to two mantissa bits, which changes an update by at most 6%.

Other tensors and small ones stay exact. Rounding needs only the grids, and all of its arithmetic is exact, so every
member gets the same bits. Packing a rounded tensor is lossless.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Container, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from trainingkit.sync.state import AGREED, GRADIENTS_KEY
from trainingkit.trainer.checkpoint.rank_state import OPTIMIZER

PACKED_BYTES = 0.45
"""The typical size of one rounded value in a message."""
MIN_ROUNDED_VALUES = 1024
MAX_DISTANCE = 2**14
MIN_SPACING = 2.0**-60
FP32_MANTISSA_BITS = 23
MANTISSA_BITS = {"exp_avg": 0, "momentum_buffer": 0, "exp_avg_sq": 2, "max_exp_avg_sq": 2}
"""The bits that are kept of each known kind of optimizer state."""
WEIGHT_PREFIXES = ("model/", f"sync/{AGREED}/parameters/")
CODEC_MOMENT_PREFIXES = ("sync/moment/", f"sync/{GRADIENTS_KEY}/moment/")

Weights = dict[str, Tensor]
"""Flat tensors in host memory, by their names in the model."""
Grids = dict[str, float]
"""The spacing of each rounded weight's grid, by its name in the model."""


def weight_name(name: str) -> str:
    """Return the model's name for a tensor of a `SharedState`, or "" if it is not one of the model's tensors."""
    return next((name.removeprefix(prefix) for prefix in WEIGHT_PREFIXES if name.startswith(prefix)), "")


def select_weights(tensors: Mapping[str, Tensor]) -> Weights:
    """Return the model's part of a `SharedState`'s tensors. Under local steps, those are the shared weights."""
    return {weight_name(name): each.cpu().reshape(-1) for name, each in tensors.items() if weight_name(name)}


def choose_grids(tensors: Mapping[str, Tensor], base: Weights, names: Container[str]) -> Grids:
    """Return a grid for each large weight in `names` that differs from its base."""
    grids = {}
    for name, weight in select_weights(tensors).items():
        if name not in names or name not in base or not _may_round(weight):
            continue
        change = weight.float() - base[name].float()
        rms = float(change.norm()) / math.sqrt(change.numel())
        if 0 < rms < math.inf:
            widest = max(rms / 2, 4 * float(change.abs().max()) / MAX_DISTANCE, MIN_SPACING)
            grids[name] = 2.0 ** math.floor(math.log2(widest))
    return grids


def round_in_place(tensors: Mapping[str, Tensor], grids: Grids) -> None:
    """Give the tensors the values that `unpack` returns for them."""
    for name, tensor in tensors.items():
        if spacing := grids.get(weight_name(name)):
            tensor.copy_(_grid_points(tensor, spacing) * spacing)
        elif shift := _dropped_bits(name, tensor):
            tensor.copy_((_leading_bits(tensor, shift) << shift).view(torch.float32))


def pack(tensors: Mapping[str, Tensor], grids: Grids, base: Weights) -> dict[str, Any]:
    """Return a message with the rounded tensors, for a worker that has `base`."""
    message: dict[str, Any] = {}
    for name, tensor in tensors.items():
        if (old := base.get(weight_name(name))) is not None:
            fields = _pack_weight(tensor.cpu().reshape(-1), old, grids.get(weight_name(name)))
        else:
            fields = _pack_moment(tensor, _dropped_bits(name, tensor))
        layout = {"shape": list(tensor.shape), "dtype": str(tensor.dtype).removeprefix("torch.")}
        message[name] = tensor if fields is None else fields | layout
    return message


def unpack(message: Mapping[str, Any], base: Weights) -> dict[str, Tensor]:
    """Return the tensors in a message of `pack`."""
    return {
        name: each if isinstance(each, Tensor) else _unpack_tensor(each, base.get(weight_name(name)))
        for name, each in message.items()
    }


def estimate_packed_bytes(key: str, tensor: Tensor) -> float:
    """Predict the size in a message of an optimizer's state tensor with this key."""
    return PACKED_BYTES * tensor.numel() if key in MANTISSA_BITS and _may_round(tensor) else tensor.nbytes


def _may_round(tensor: Tensor) -> bool:
    is_plain = type(tensor) is Tensor and tensor.dtype in (torch.float32, torch.bfloat16)
    return is_plain and tensor.numel() >= MIN_ROUNDED_VALUES


def _dropped_bits(name: str, tensor: Tensor) -> int:
    """Return how many bits of a moment's fp32 mantissa are dropped, or 0 for any other tensor."""
    key = name.rpartition("/")[2] if name.startswith(OPTIMIZER) else ""
    kept = MANTISSA_BITS.get("exp_avg_sq" if name.startswith(CODEC_MOMENT_PREFIXES) else key)
    if kept is None or not _may_round(tensor) or not math.isfinite(float(2 * tensor.abs().max())):
        return 0
    return FP32_MANTISSA_BITS - kept


def _grid_points(weight: Tensor, spacing: float) -> Tensor:
    return (weight.cpu().float() / spacing).round_().add_(0.0)  # The sum turns -0 into 0.


def _leading_bits(tensor: Tensor, shift: int) -> Tensor:
    return (tensor.cpu().float().view(torch.int32) + (1 << (shift - 1))) >> shift


def _pack_weight(weight: Tensor, old: Tensor, spacing: float | None) -> dict[str, Any] | None:
    """Describe a weight relative to its base, or return None if it must be sent whole."""
    if spacing is None:
        return {} if torch.equal(weight, old.to(weight.dtype)) else None
    distance = _grid_points(weight, spacing) - _grid_points(old, spacing)
    magnitude = distance.abs()
    if not magnitude.max() <= MAX_DISTANCE:
        return None
    return {"spacing": spacing, "codes": _deflate(magnitude.int(), distance < 0)}


def _pack_moment(moment: Tensor, shift: int) -> dict[str, Any] | None:
    if not shift:
        return None
    bits = _leading_bits(moment, shift).reshape(-1)
    magnitude = bits & ((1 << (31 - shift)) - 1)
    largest = int(magnitude.max())
    return {"shift": shift, "largest": largest, "codes": _deflate(largest - magnitude, bits < 0)}


def _unpack_tensor(fields: Mapping[str, Any], old: Tensor | None) -> Tensor:
    values = old
    if "codes" in fields:
        magnitude, sign = _inflate(fields["codes"], math.prod(fields["shape"]))
        if old is None:
            values = ((fields["largest"] - magnitude) << fields["shift"]).view(torch.float32) * sign
        else:
            values = (_grid_points(old, fields["spacing"]) + magnitude * sign) * fields["spacing"]
    assert values is not None
    return values.to(getattr(torch, fields["dtype"]), copy=values is old).reshape(fields["shape"])


def _deflate(magnitude: Tensor, is_negative: Tensor) -> Tensor:
    """Entropy-code 15-bit integers with their signs: first all low bytes, then the high ones, which are mostly 0."""
    codes = (2 * magnitude + is_negative).numpy()
    coder = zlib.compressobj(strategy=zlib.Z_RLE)
    low = coder.compress(codes.astype(np.uint8).tobytes()) + coder.flush(zlib.Z_BLOCK)
    high = coder.compress((codes >> 8).astype(np.uint8).tobytes()) + coder.flush()
    return torch.frombuffer(bytearray(low + high), dtype=torch.uint8)


def _inflate(deflated: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Return the magnitudes that `_deflate` has coded, and their signs as 1 or -1."""
    planes = zlib.decompressobj().decompress(deflated.numpy().tobytes(), 2 * count)
    low, high = torch.from_numpy(np.frombuffer(planes, np.uint8).astype(np.int32)).view(2, count)
    return (high << 7) | (low >> 1), 1 - 2 * (low & 1)
