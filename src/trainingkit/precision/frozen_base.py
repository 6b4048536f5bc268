"""Keep the frozen matrices of a bf16 or fp16 checkpoint in 16 bits.

In fp32 they would take 4 bytes per weight, and autocast's copy, which autograd saves until backward, 2 more. The cast
is exact except for fp16 experts, which are rounded to bf16. Embeddings still return fp32, so the activations keep their
dtypes. Where matmuls run in fp32, `ComputePrecision` upcasts each weight when it is used. That costs time, so training
on such a CPU stores fp32 instead.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat.modules import forward_hooks, parameter_table
from trainingkit.compat.transformers import fp32_module_names
from trainingkit.models.deferred import stored_values
from trainingkit.models.freezing import stored_dtypes
from trainingkit.models.parameters import embeddings, head, parameter_ids
from trainingkit.precision.matmuls import abs_max
from trainingkit.precision.section import PrecisionSection

HALF_DTYPES = (torch.bfloat16, torch.float16)
MIN_FP16_PEAK = 2.0**-8
"""A matrix whose largest value is below this would lose too much to fp16's subnormal numbers."""


def kept_dtypes(section: PrecisionSection) -> tuple[torch.dtype, ...]:
    """Return the dtypes of a checkpoint that `cast_frozen_base` keeps in 16 bits."""
    if section.frozen == "fp32" or section.weights is not None:
        return ()
    return HALF_DTYPES


def half_precision_base(
    model: nn.Module, dtypes: Collection[torch.dtype] = HALF_DTYPES
) -> Iterator[tuple[nn.Module, nn.Parameter]]:
    """Yield each frozen parameter that the checkpoint stores in one of `dtypes`, with its module."""
    for module in model.modules():
        for name, dtype in stored_dtypes(module).items():
            parameter = parameter_table(module).get(name)
            if dtype in dtypes and parameter is not None and not parameter.requires_grad:
                yield module, parameter


def has_half_precision_base(model: nn.Module | None) -> bool:
    """Return whether `cast_frozen_base` has cast any parameter of the model."""
    return model is not None and any(parameter.dtype in HALF_DTYPES for _, parameter in half_precision_base(model))


def trains_on_bf16_base(section: PrecisionSection, computes: Collection[str], *, on_gpu: bool) -> bool:
    """Return whether the frozen base model stays in 16 bits, given the default compute format of each rank."""
    if section.frozen in ("auto", "exact", "int8"):
        return on_gpu or set(computes) != {"fp32"}
    return section.frozen == "checkpoint"


def cast_frozen_base(model: nn.Module, section: PrecisionSection, computes: Collection[str]) -> None:
    """Cast the frozen linear layers, embeddings and experts back to the checkpoint's 16 bits, in place.

    Args:
        computes: The default compute format of each rank. Weights that are not passed straight to a linear layer or a
            lookup are cast only if all ranks use 16 bits, because other ranks would need a full copy of them.
    """
    if not kept_dtypes(section):
        return
    token_layers = [each for each in model.modules() if hasattr(type(each), "get_merged_weights")]
    all_bf16 = set(computes) == {"bf16"}
    all_16_bits = all_bf16 or (section.compute == "auto" and "fp32" not in computes)
    excluded = {torch.bfloat16: set(), torch.float16: _overflowing_in_fp16(model)}
    for dtype in kept_dtypes(section):
        for module, parameter in half_precision_base(model, [dtype]):
            is_plain = isinstance(module, (nn.Linear, nn.Embedding)) or type(module).__name__ == "Conv1D"
            if is_plain and module not in excluded[dtype]:
                parameter.data = parameter.data.to(dtype)
            elif all_16_bits and parameter.dim() == 3 and "Expert" in type(module).__name__:
                parameter.data = parameter.data.to(torch.bfloat16 if all_bf16 else dtype)  # as autocast would round
    for module in model.modules():
        layer = module.get_submodule("base_layer") if module in token_layers else module
        is_cast = isinstance(layer, nn.Embedding) and layer.weight.dtype in HALF_DTYPES and stored_dtypes(layer)
        if is_cast and _upcast_output not in forward_hooks(module):
            module.register_forward_hook(_upcast_output)


def convert_base_to_fp16(model: nn.Module) -> None:
    """Convert the frozen bf16 matrices of hidden layers whose values fit fp16, which saves a cast in every pass."""
    excluded = parameter_ids([*head(model), *embeddings(model), *_overflowing_in_fp16(model)])
    for _, parameter in half_precision_base(model, [torch.bfloat16]):
        is_candidate = parameter.dtype == torch.bfloat16 and parameter.dim() > 1 and id(parameter) not in excluded
        if is_candidate and MIN_FP16_PEAK <= abs_max(stored_values(parameter)) <= torch.finfo(torch.float16).max:
            parameter.data = parameter.data.to(torch.float16)


def _overflowing_in_fp16(model: nn.Module) -> set[nn.Module]:
    """Return the layers that transformers keeps out of fp16. T5 casts large activations to their weight's dtype."""
    parts = fp32_module_names(model)
    return {module for name, module in model.named_modules() if any(f".{part}." in f".{name}." for part in parts)}


def _upcast_output(_module: nn.Module, _args: Any, output: Any) -> Any:
    return output.float() if isinstance(output, Tensor) else output
