"""Make two passes of a script's model comparable, by removing the noise and rounding that would hide a difference."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from trainingkit.device import is_gpu

FP32_TOLERANCE, TF32_TOLERANCE, HALF_TOLERANCE = 1e-3, 0.02, 0.15
COMPARED_ELEMENTS = 1 << 14
"""About this many elements of each gradient are kept, since a whole copy may not fit."""


def rounding_tolerance(device: torch.device, *, in_fp32: bool) -> float:
    """Return the relative error of a gradient that rounding can explain."""
    has_tf32 = is_gpu(device) and torch.backends.cuda.matmul.fp32_precision == "tf32"
    return (TF32_TOLERANCE if has_tf32 else FP32_TOLERANCE) if in_fp32 else HALF_TOLERANCE


@contextlib.contextmanager
def without_noise(models: Sequence[nn.Module], device: torch.device, *, in_fp32: bool) -> Iterator[None]:
    """Turn off dropout, stochastic depth and NEFTune, and with `in_fp32` also autocast."""
    from transformers import PreTrainedModel

    def leave_autocast(*_: object) -> None:
        torch.set_autocast_enabled(device.type, False)  # for the context that accelerate enters inside `forward`

    with contextlib.ExitStack() as undo:
        outermost = {child for model in models for child in model.children()}
        for module in (each for model in models for each in model.modules()):
            for name, rate in list(vars(module).items()):
                is_noise = "drop" in name or "neftune" in name or (name == "p" and "Drop" in type(module).__name__)
                if is_noise and type(rate) in (int, float):
                    undo.callback(setattr, module, name, rate)
                    setattr(module, name, type(rate)())
            if in_fp32 and (module in outermost or isinstance(module, PreTrainedModel)):
                undo.enter_context(module.register_forward_pre_hook(leave_autocast))
        yield


def sample_gradient(parameter: Tensor) -> Tensor:
    """Return evenly spaced elements of a parameter's gradient, in fp64 on the CPU."""
    gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
    return gradient.flatten()[:: gradient.numel() // COMPARED_ELEMENTS | 1].cpu().double()
