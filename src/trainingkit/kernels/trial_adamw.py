"""Compute the weights after one AdamW step without writing the weights or the moments.

The fused kernels read four fp32 values per element and write one. Each rank uses the result only for its own next
gradient, so the kernels need not round alike.
"""

from __future__ import annotations

import functools
import importlib.util
import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from trainingkit.kernels import triton_support
from trainingkit.kernels.adamw import Coefficients
from trainingkit.kernels.self_check import PROBED_ELEMENTS, describe_error, sample_gradient, warn_once

TrialKernel = Callable[[Tensor, Tensor, Tensor, Tensor, Tensor, Coefficients], None]
"""Takes [n] contiguous fp32 output, weights, gradients and both moments. The output may be the gradients' tensor."""


@functools.cache
def trial_kernel(device: str) -> TrialKernel:
    """Return the fastest kernel that works on a device: Numba on the CPU, Triton on a GPU, or else plain PyTorch."""
    if device == "cpu":
        return with_numba if importlib.util.find_spec("numba") is not None else with_torch
    if not device.startswith("cuda") or triton_support.unavailable_reason():
        return with_torch
    expected = probe_trial(with_torch, "cpu")
    try:
        is_right = torch.allclose(probe_trial(with_triton, device), expected, atol=1e-6)
        problem = None if is_right else "it differs from the reference"
    except torch.OutOfMemoryError:
        raise  # This says nothing about the kernel.
    except Exception as error:
        problem = f"it failed to compile or run ({describe_error(error)})"
    if problem is not None:
        warn_once(f"The triton kernel for AdamW's trial step is disabled on {device}: {problem}.")
    return with_triton if problem is None else with_torch


def with_torch(out: Tensor, weight: Tensor, gradient: Tensor, mean: Tensor, square: Tensor, at: Coefficients) -> None:
    """Write the weights after one AdamW step to `out`, using PyTorch operations and one temporary tensor."""
    divisor = square.mul(at.beta2).addcmul_(gradient, gradient, value=at.one_minus_beta2)
    divisor.sqrt_().mul_(-at.root_correction).sub_(at.eps)
    torch.lerp(mean, gradient, at.one_minus_beta1, out=out)
    out.div_(divisor).mul_(at.step_size).add_(weight, alpha=at.decay)


def with_numba(out: Tensor, weight: Tensor, gradient: Tensor, mean: Tensor, square: Tensor, at: Coefficients) -> None:
    """Write the weights after one AdamW step to `out`, in one pass on the CPU that releases the GIL."""
    arrays = (tensor.numpy() for tensor in (out, weight, gradient, mean, square))
    _compiled_loop()(*arrays, tuple(np.float32(number) for number in at))


def with_triton(out: Tensor, weight: Tensor, gradient: Tensor, mean: Tensor, square: Tensor, at: Coefficients) -> None:
    """Write the weights after one AdamW step to `out`, in one Triton kernel launch."""
    from trainingkit.kernels.triton.adamw import trial

    trial(out, weight, gradient, mean, square, at)


def _loop(out: Any, weight: Any, gradient: Any, mean: Any, square: Any, coefficients: Any) -> None:
    beta1, one_minus_beta1, beta2, one_minus_beta2, root_correction, eps, step_size, decay = coefficients
    for i in range(out.size):
        first = mean[i] * beta1 + gradient[i] * one_minus_beta1
        root = np.float32(math.sqrt(square[i] * beta2 + gradient[i] * gradient[i] * one_minus_beta2))
        out[i] = weight[i] * decay - step_size * first / (root * root_correction + eps)


@functools.cache
def _compiled_loop() -> Callable[..., Any]:
    from trainingkit.kernels.numba.options import driver

    return driver(_loop, "trial")


def probe_trial(kernel: TrialKernel, device: str) -> Tensor:
    """Run a kernel on fixed inputs for the self-check, and return its result as a CPU tensor."""
    weight, gradient, mean = (sample_gradient(PROBED_ELEMENTS, seed, device) for seed in range(3))
    at = Coefficients.at(3, lr=0.01, betas=(0.9, 0.95), eps=1e-8, weight_decay=0.1)
    kernel(gradient, weight, gradient, mean, mean * mean, at)
    return gradient.cpu()
