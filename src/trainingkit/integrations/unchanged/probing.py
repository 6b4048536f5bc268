"""Make two passes of a script's model comparable, by removing the noise and rounding that would hide a difference."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat.tensors import uses_tf32
from trainingkit.compat.trainer import replaced
from trainingkit.compat.transformers import attention_implementation
from trainingkit.device import is_gpu
from trainingkit.precision.override import weights_in_fp32

FP32_TOLERANCE = 1e-3
STORED_HALF_TOLERANCE = 0.01
"""Applies to gradients that are computed in fp32, and rounded to 16 bits once."""
TF32_TOLERANCE = 0.02
HALF_TOLERANCE = 0.15
"""A check in 16 bits finds only gross faults, so it never decides on user code."""
NOISE_WORDS = ("drop", "neftune", "jitter", "spec_augment")
"""Parts of the names of the attributes that make a module random."""
COMPARED_ELEMENTS = 1 << 14
"""About this many elements of each gradient are kept, since a whole copy may not fit."""


def trained_and_reference(trainer: Any) -> list[nn.Module]:
    """Return the trainer's model, followed by its reference model if it has one."""
    models = dict.fromkeys((trainer.model, getattr(trainer, "ref_model", None)))
    return [each for each in models if isinstance(each, nn.Module)]


def has_narrow_weights(models: Sequence[nn.Module]) -> bool:
    """Return whether any weight is stored in fewer than 32 bits."""
    return any(each.element_size() < 4 for model in models for each in model.parameters())


def can_compute_in_fp32(models: Sequence[nn.Module]) -> bool:
    """Return whether `without_noise` can remove all rounding. FlashAttention and most quantized kernels cannot."""
    for module in (each for model in models for each in model.modules()):
        if "flash" in str(attention_implementation(vars(module).get("config"))):
            return False
        tensors = module.parameters(recurse=False)
        is_quantized = hasattr(module, "qweight") or any(each.element_size() < 2 for each in tensors)
        if is_quantized and not _is_four_bit(module):
            return False
    return True


def rounding_tolerance(model: nn.Module, device: torch.device, *, in_fp32: bool) -> float:
    """Return the relative error of the model's gradient that rounding can explain."""
    if not in_fp32:
        return HALF_TOLERANCE
    if is_gpu(device) and uses_tf32():
        return TF32_TOLERANCE
    if any(each.requires_grad and each.element_size() < 4 for each in model.parameters()):
        return STORED_HALF_TOLERANCE
    return FP32_TOLERANCE


@contextlib.contextmanager
def disable_model_autocast(models: Sequence[nn.Module], device: torch.device) -> Iterator[None]:
    """Make the models leave the autocast context that accelerate enters inside their `forward`."""
    from transformers import PreTrainedModel

    def leave_autocast(*_: object) -> None:
        torch.set_autocast_enabled(device.type, False)

    outermost = {child for model in models for child in model.children()}
    with contextlib.ExitStack() as undo:
        for module in (each for model in models for each in model.modules()):
            if module in outermost or isinstance(module, PreTrainedModel):
                undo.enter_context(module.register_forward_pre_hook(leave_autocast))
        yield


@contextlib.contextmanager
def without_noise(models: Sequence[nn.Module], device: torch.device, *, in_fp32: bool) -> Iterator[None]:
    """Turn off dropout, stochastic depth, NEFTune and SpecAugment. With `in_fp32`, also upcast and leave autocast."""
    from transformers import PreTrainedModel

    with contextlib.ExitStack() as undo:
        for module in (each for model in models for each in model.modules()):
            _silence(module, undo)
            if isinstance(module, PreTrainedModel):
                _silence(module.config, undo)
            if in_fp32 and _is_four_bit(module):
                undo.enter_context(replaced(module, "compute_dtype", torch.float32))
                undo.enter_context(replaced(module, "compute_type_is_set", True))
        if in_fp32:
            undo.enter_context(disable_model_autocast(models, device))
            four_bit = [each for model in models for each in model.modules() if _is_four_bit(each)]
            for model in models:
                undo.enter_context(weights_in_fp32(model, skip=four_bit))
            for bias in (each.bias for each in four_bit if isinstance(each.bias, Tensor)):
                undo.callback(setattr, bias, "data", bias.data)  # bitsandbytes casts it in place.
        yield


def _is_four_bit(module: nn.Module) -> bool:
    return "compute_type_is_set" in vars(module)


def _silence(owner: object, undo: contextlib.ExitStack) -> None:
    """Set the rates of noise in a module or a configuration to zero, until `undo` is closed."""
    for name, rate in list(vars(owner).items()):
        is_noise = any(word in name for word in NOISE_WORDS) or (name == "p" and "Drop" in type(owner).__name__)
        if is_noise and type(rate) in (bool, int, float):
            undo.enter_context(replaced(owner, name, type(rate)()))


def sample_gradient(parameter: Tensor) -> Tensor:
    """Return evenly spaced elements of a parameter's gradient, in fp64 on the CPU."""
    gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
    return gradient.flatten()[:: gradient.numel() // COMPARED_ELEMENTS | 1].cpu().double()
