"""Simulate storing error-feedback residuals in fp32, bf16 or block-scaled int8.

The rounding error is discarded, so that the benchmark measures its effect. int8 rounds to nearest and maps the largest
magnitude in each block of 64 to 127.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F

from trainingkit.bench.frontier.coders.form import as_bf16
from trainingkit.bench.frontier.scheme import ResidualName

BLOCK = 64
LARGEST = 127


def round_to_storage(residual: Tensor, kind: ResidualName) -> Tensor:
    """Return an fp32 residual after a round trip through the storage format. For "fp32", it is not copied."""
    return _FORMATS[kind](residual)


def as_int8(values: Tensor) -> Tensor:
    """Round fp32 values to block-scaled int8 and return them as fp32."""
    flat = values.flatten()
    blocks = F.pad(flat, (0, -len(flat) % BLOCK)).view(-1, BLOCK)
    scale = blocks.abs().amax(dim=1, keepdim=True) / LARGEST
    whole = torch.round(blocks / scale.clamp_min(torch.finfo(torch.float32).tiny))
    return (whole * scale).flatten()[: len(flat)].view(values.shape)


def _as_is(values: Tensor) -> Tensor:
    return values


_FORMATS = {"fp32": _as_is, "bf16": as_bf16, "int8": as_int8}
