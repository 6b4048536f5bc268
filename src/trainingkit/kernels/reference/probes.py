"""Fixed workloads on which `self_check` compares a kernel with the reference. Each returns its outputs by name."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from trainingkit.kernels.interface import RowPlan, new_flag
from trainingkit.kernels.reference.adamw import encoded_bytes

if TYPE_CHECKING:
    from trainingkit.kernels.adamw import AdamWKernel, Coefficients
    from trainingkit.kernels.choice import Kernel
    from trainingkit.kernels.moments import MomentKernel

ROWS = 2
ELEMENTS = 4 * 1024 + 80
"""An odd number of tiles and a partial block. Like most parameter sizes it is a multiple of 16, for which Triton
compiles a separate variant."""


def probe_codec(plan: RowPlan, kernel: type[Kernel], device: str) -> dict[str, Tensor]:
    """Encode with a residual, decode with and without accumulation, and encode NaN and Inf."""
    x, residual, total = (_gradient(ROWS * plan.width, seed, device) for seed in range(3))
    message = x.new_zeros(ROWS * plan.row_bytes, dtype=torch.uint8)
    new_residual, decoded, flag = torch.ones_like(x), torch.ones_like(x), new_flag(device)
    kernel.encode_async(plan, x, residual, message, new_residual, flag)
    kernel.decode_async(plan, message, decoded, 1.0, False, flag)
    kernel.decode_async(plan, message, total, 0.3, True, flag)

    x[:1].fill_(torch.nan)
    x[-1:].fill_(-torch.inf)
    nan_message, nan_flag = torch.zeros_like(message), new_flag(device)
    kernel.encode_async(plan, x, None, nan_message, None, nan_flag)
    return {
        "message": torch.cat([message, nan_message]),
        "residual": new_residual,
        "decoded values": torch.cat([decoded, total]),
        "flags": torch.cat([flag, nan_flag]),
    }


def probe_moments(kernel: type[MomentKernel], device: str) -> dict[str, Tensor]:
    """Update a second moment, then rescale one and two residuals."""
    square, root, one, other = (_gradient(ELEMENTS, seed, device) for seed in range(4))
    unit = torch.ones_like(square)
    total = kernel.follow_async(square, root * root, 0.05)
    kernel.settle(square, 1e-3, unit, (one,))
    kernel.settle(square, 1e-5, unit, (one, other))
    return {"second moment": square, "sum": total, "unit": unit, "residuals": torch.cat([one, other])}


def probe_adamw(scalars: Coefficients, kernel: type[AdamWKernel], device: str) -> dict[str, Tensor]:
    """Take two steps on fp32 weights, and two on bf16 weights."""
    mean, square = (torch.zeros(encoded_bytes(ELEMENTS), dtype=torch.uint8, device=device) for _ in range(2))
    fp32 = _gradient(ELEMENTS, 0, device)
    bf16 = fp32.bfloat16()
    for step, weight in enumerate((fp32, fp32, bf16, bf16), start=1):
        kernel.step(weight, _gradient(ELEMENTS, step, device).to(weight.dtype), mean, square, scalars, step)
    return {"fp32 weights": fp32, "bf16 weights": bf16, "first moment": mean, "second moment": square}


def _gradient(count: int, seed: int, device: str) -> Tensor:
    """Generate fp32 values over seven orders of magnitude, with zeros and ties.

    There are no subnormals, on which the reference itself depends on `torch.set_flush_denormal`.
    """
    values = np.random.default_rng(seed).standard_normal(count) * np.logspace(-6, 1, count)
    values[96::97] = 0.0
    values[64:192] = 0.0
    values[256:768:2] = 0.5
    return torch.from_numpy(values.astype(np.float32)).to(device)
