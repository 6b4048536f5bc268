"""Make `grouped_mm`, which transformers uses for mixture-of-experts layers, follow autocast like other matmuls.

PyTorch has no autocast rule for it (pytorch/pytorch#174763), so experts would compute in the dtype of their weights.
The operator is private, and so is the only way to ask whether a rule exists.
"""

from __future__ import annotations

import functools
from typing import Any

import torch

ALIGNMENT = 8
"""The kernels need rows of a multiple of 16 bytes, which is this many 16-bit values."""


@functools.cache
def register_grouped_mm_autocast() -> torch.library.Library:
    """Register the rule for this process, unless PyTorch has one. The cache keeps the registration alive."""
    library = torch.library.Library("aten", "IMPL")
    for key in ("AutocastCPU", "AutocastCUDA"):
        if not torch._C._dispatch_has_kernel_for_dispatch_key("aten::_grouped_mm", key):
            library.impl("_grouped_mm", _autocast_grouped_mm, key)
    return library


def _autocast_grouped_mm(inputs: torch.Tensor, weights: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    device = inputs.device.type
    if weights.dim() == 3 and all(size % ALIGNMENT == 0 for size in weights.shape[1:]):
        dtype = torch.get_autocast_dtype(device)
        inputs, weights = inputs.to(dtype), weights.to(dtype)
    with torch.autocast(device, enabled=False):
        return torch.ops.aten._grouped_mm.default(inputs, weights, *args, **kwargs)
