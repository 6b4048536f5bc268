"""Scale, rotate and quantize the rows of a matrix to 8 bits in one pass.

Each block of 64 columns is multiplied by an orthonormal Hadamard matrix, which spreads an outlier over its block
(Ashkboos et al., "QuaRot", 2024). The rotation preserves dot products, is its own inverse, and costs six additions per
value. Numba, Triton and the PyTorch reference give bitwise equal results for finite rows.
"""

from __future__ import annotations

import functools
import importlib.util
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from trainingkit.kernels import triton_support
from trainingkit.kernels.reference import rotation as reference
from trainingkit.kernels.reference.rotation import BLOCK, rotate
from trainingkit.kernels.self_check import describe_error, sample_gradient, warn_once

__all__ = ["BLOCK", "QuantizedRows", "quantize_rotated", "rotate"]

RotationKernel = Callable[[Tensor, Tensor, int, Tensor, Tensor], None]
"""Takes x, the factors and the levels, and fills the codes and the scales."""


class QuantizedRows(NamedTuple):
    """Codes [rows, columns] and fp32 scales [rows, 1]. A row with NaN or Inf gets a non-finite scale."""

    codes: Tensor
    scales: Tensor


def quantize_rotated(x: Tensor, factors: Tensor, levels: int = 127, dtype: torch.dtype = torch.int8) -> QuantizedRows:
    """Round `rotate(x * factors)` to integers in [-levels, levels], with one scale per row.

    Args:
        x: A matrix [rows, columns], which is padded with zeros to whole blocks of columns.
        factors: An fp32 factor for each column.
        dtype: int8, or uint8 for codes to which 128 is added.
    """
    if missing := -x.shape[1] % BLOCK:
        x, factors = pad(x, (0, missing)), pad(factors, (0, missing))
    result = QuantizedRows(x.new_empty(x.shape, dtype=dtype), x.new_empty((len(x), 1), dtype=torch.float32))
    if len(x):
        rotation_kernel(x.device)(x.detach() if x.stride(1) == 1 else x.detach().contiguous(), factors, levels, *result)
    return result


@functools.cache
def rotation_kernel(device: torch.device) -> RotationKernel:
    """Return the fastest kernel that works on a device: Numba on the CPU, Triton on a GPU, or else plain PyTorch."""
    if device.type == "cpu" and importlib.util.find_spec("numba") is not None:
        from trainingkit.kernels.numba.rotation import quantize

        return quantize
    if device.type != "cuda" or triton_support.unavailable_reason():
        return reference.quantize
    try:
        from trainingkit.kernels.triton.rotation import quantize

        if torch.equal(probe_rotation(quantize, str(device)), probe_rotation(reference.quantize, "cpu")):
            return quantize
        problem = "it differs from the reference"
    except torch.OutOfMemoryError:
        raise  # This says nothing about the kernel.
    except Exception as error:
        problem = f"it failed to compile or run ({describe_error(error)})"
    warn_once(f"The triton kernel for int8 quantization is disabled on {device}: {problem}.")
    return reference.quantize


def probe_rotation(kernel: RotationKernel, device: str) -> Tensor:
    """Run a kernel on fixed inputs for the self-check, and return its dequantized result as a CPU tensor."""
    rows, columns = 3, 19 * BLOCK
    x = sample_gradient(rows * columns, 0, device).view(rows, columns)
    codes, scales = torch.empty_like(x, dtype=torch.int8), x.new_empty((rows, 1))
    kernel(x, sample_gradient(columns, 1, device), 127, codes, scales)
    return codes.cpu() * scales.cpu()
