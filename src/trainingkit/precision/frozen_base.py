"""Keep the frozen matrices of a bf16 checkpoint in bf16.

In fp32 they would take 4 bytes per weight, and autocast's copy, which autograd saves until backward, 2 more. The cast
is exact, and embeddings still return fp32, so the activations keep their dtypes. Where matmuls run in fp32,
`ComputePrecision` upcasts each weight when it is used. That costs time, so training on such a CPU stores fp32 instead.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat.modules import forward_hooks, parameter_table
from trainingkit.models.freezing import stored_dtypes
from trainingkit.precision.section import PrecisionSection


def bf16_base(model: nn.Module) -> Iterator[tuple[nn.Module, nn.Parameter]]:
    """Yield each frozen parameter that the checkpoint stores in bf16, with its module."""
    for module in model.modules():
        for name, dtype in stored_dtypes(module).items():
            parameter = parameter_table(module).get(name)
            if dtype == torch.bfloat16 and parameter is not None and not parameter.requires_grad:
                yield module, parameter


def has_bf16_base(model: nn.Module | None) -> bool:
    """Return whether `cast_frozen_base` has cast any parameter of the model."""
    return model is not None and any(parameter.dtype == torch.bfloat16 for _, parameter in bf16_base(model))


def trains_on_bf16_base(section: PrecisionSection, computes: Collection[str], *, on_gpu: bool) -> bool:
    """Return whether the frozen base model stays in bf16, given the default compute format of each rank."""
    if section.frozen == "auto":
        return on_gpu or set(computes) != {"fp32"}
    return section.frozen == "checkpoint"


def cast_frozen_base(model: nn.Module, section: PrecisionSection, computes: Collection[str]) -> None:
    """Cast the frozen linear layers, embeddings and experts of a bf16 checkpoint back to bf16, in place.

    Args:
        computes: The default compute format of each rank. Weights that are not passed straight to a linear layer or a
            lookup are cast only if all ranks use bf16, because other ranks would need a full copy of them.
    """
    if section.frozen == "fp32" or section.weights is not None:
        return
    token_layers = [each for each in model.modules() if hasattr(type(each), "get_merged_weights")]
    with_trained_rows = {each.get_submodule("base_layer") for each in token_layers}
    for module, parameter in bf16_base(model):
        is_plain = isinstance(module, (nn.Linear, nn.Embedding)) or type(module).__name__ == "Conv1D"
        is_experts = parameter.dim() == 3 and "Expert" in type(module).__name__
        needs_bf16_compute = is_experts or module in with_trained_rows
        if (is_plain or is_experts) and (set(computes) == {"bf16"} or not needs_bf16_compute):
            parameter.data = parameter.data.to(torch.bfloat16)
    for module in model.modules():
        layer = module.get_submodule("base_layer") if module in token_layers else module
        is_cast = isinstance(layer, nn.Embedding) and layer.weight.dtype == torch.bfloat16 and stored_dtypes(layer)
        if is_cast and _upcast_output not in forward_hooks(module):
            module.register_forward_hook(_upcast_output)


def _upcast_output(_module: nn.Module, _args: Any, output: Any) -> Any:
    return output.float() if isinstance(output, Tensor) else output
