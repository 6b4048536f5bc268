"""Run a tensor-parallel linear layer on this rank's part of its weight, without any collective.

The parameters are DTensors, so that FSDP and snapshots know the full model. The computation sees only plain tensors, so
fused kernels and number formats treat the layer like a smaller one. `parallel.tensor_styles` adds the collectives.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple, cast

from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.nn.functional import linear

from trainingkit.models.forward_wrappers import Forward, Slot, get_wrapper


class LinearWeights(NamedTuple):
    """The weight [out, in] and the bias of a linear layer."""

    weight: Tensor
    bias: Tensor | None


@dataclass(eq=False)
class SplitLinear:
    """Replaces the forward of an `nn.Linear`, or of GPT-2's transposed `Conv1D`, whose weight is a DTensor.

    Args:
        shape: The shape [out, in] of this rank's part of the weight.
        rank, degree: This rank's position among the tensor-parallel ranks, and their number.
        is_rowwise: Whether the inputs are split, so that the ranks' outputs must be summed.
        projections: The number of projections that are packed along the outputs. Their bias is stored whole.
    """

    layer: Any
    shape: tuple[int, int]
    rank: int
    degree: int
    is_rowwise: bool = False
    projections: int = 1

    def __call__(self, _forward: Forward, x: Tensor) -> Tensor:
        """Return this rank's columns of the output, or its term of the output."""
        weight, bias = self.weights()
        return linear(x, weight, bias)

    def weights(self) -> LinearWeights:
        """Return this rank's operands. Gradients reach the parameters."""
        weight, bias = _local(self.layer.weight), _local(self.layer.bias)
        if bias is not None and self.is_rowwise:
            bias = bias / self.degree  # Every rank adds it before the outputs are summed.
        elif bias is not None and self.projections > 1:
            bias = bias.view(self.projections, self.degree, -1)[:, self.rank].flatten()
        return LinearWeights(weight if isinstance(self.layer, nn.Linear) else weight.t(), bias)


def split_linear(layer: nn.Module) -> SplitLinear | None:
    """Return the wrapper that computes a tensor-parallel layer, or None for any other layer."""
    return cast("SplitLinear | None", get_wrapper(layer, Slot.LOCAL_SHARD))


def local_weights(layer: Any) -> LinearWeights:
    """Return the operands with which an `nn.Linear` computes on this rank."""
    split = split_linear(layer)
    return LinearWeights(layer.weight, layer.bias) if split is None else split.weights()


def local_features(layer: Any) -> tuple[int, int]:
    """Return the numbers of output and input features with which a linear or LoRA layer computes on this rank."""
    split = split_linear(getattr(layer, "base_layer", layer))
    return (layer.out_features, layer.in_features) if split is None else split.shape


def _local(parameter: Any) -> Any:
    return parameter.to_local() if isinstance(parameter, DTensor) else parameter
