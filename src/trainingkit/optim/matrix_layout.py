"""Find the hidden weights that Muon updates, and view them as [out, in] matrices, even if transposed or fused.

The choice follows K. Jordan et al., "Muon: An optimizer for hidden layers in neural networks" (2024). It includes
matrices and convolution filters, and excludes embeddings, the head, vectors, and a first convolution that reads the raw
input.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from trainingkit.models.parameters import embeddings, head, parameter_ids

CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
"""Layers with weights of shape [out, in, ...]. Transposed convolutions start with `in`, so AdamW updates them."""

FUSED_QKV_NAMES = ("c_attn", "qkv", "qkv_proj", "Wqkv")
"""Names of layers that compute queries, keys and values at once, in this order."""
INTERLEAVED_QKV_MARKER = "mp_num"
"""An attribute of attention modules that interleave queries, keys and values, as CodeGen does."""


def hidden_matrices(model: nn.Module) -> list[nn.Parameter]:
    """Return the trainable 2D parameters and convolution weights of the hidden layers.

    This excludes embeddings, the head, the first convolution of a model without embeddings, and matrices with a single
    row or column. It also excludes other tensors with three or more dimensions, such as position tables and stacked
    experts. A partial model, such as a pipeline stage, can override the choice with a `hidden_matrices` method.
    """
    override = getattr(model, "hidden_matrices", None)
    if inspect.ismethod(override):
        return override()
    filters = {id(module.weight) for module in model.modules() if isinstance(module, CONVOLUTIONS)}
    outer = parameter_ids([*_input_layers(model), *head(model)])
    return [
        parameter
        for parameter in model.parameters()
        if parameter.requires_grad
        and id(parameter) not in outer
        and (parameter.dim() == 2 or id(parameter) in filters)
        and min(parameter.shape[0], parameter.numel() // max(1, parameter.shape[0])) > 1
    ]


def _input_layers(model: nn.Module) -> Sequence[nn.Module]:
    return embeddings(model) or [module for module in model.modules() if isinstance(module, CONVOLUTIONS)][:1]


@dataclass(frozen=True)
class MatrixLayout:
    """Describes how a weight tensor stores its matrices.

    Args:
        turned: Whether the weight is stored transposed, as [in, out], as in GPT-2.
        parts: The number of equally sized matrices that are stacked along `out`.
    """

    turned: bool = False
    parts: int = 1

    def matrices(self, weight: Tensor) -> Sequence[Tensor]:
        """Split a weight into matrices of shape [out / parts, rest], as views if possible."""
        matrix = weight.flatten(1)
        return (matrix.T if self.turned else matrix).chunk(self.parts)

    def weight(self, matrices: Sequence[Tensor], shape: Sequence[int]) -> Tensor:
        """Reassemble a weight from its matrices."""
        matrix = matrices[0] if len(matrices) == 1 else torch.cat(list(matrices))
        return (matrix.T if self.turned else matrix).reshape(list(shape))

    def shape(self, weight: Sequence[int]) -> tuple[int, int]:
        """Return the shape of each matrix in a weight of the given shape."""
        out, rest = weight[0], torch.Size(weight[1:]).numel()
        out, rest = (rest, out) if self.turned else (out, rest)
        return out // self.parts, rest


PLAIN = MatrixLayout()


def layouts(model: nn.Module, *, split_qkv: bool = False) -> Mapping[Tensor, MatrixLayout]:
    """Return the layouts of the weights that are not plain [out, in] matrices.

    Args:
        split_qkv: Treat a fused query-key-value projection as three matrices.
    """
    by_weight: dict[Tensor, MatrixLayout] = {}
    modules = dict(model.named_modules())
    for name, module in modules.items():
        weight, turned = getattr(module, "weight", None), _is_transposed(module)
        if isinstance(module, nn.MultiheadAttention):
            weight = module.in_proj_weight
        elif not (turned or isinstance(module, nn.Linear)):
            continue
        if not isinstance(weight, Tensor) or weight.dim() != 2:
            continue
        out, width = MatrixLayout(turned).shape(weight.shape)
        owner, _, layer_name = name.rpartition(".")
        fused = isinstance(module, nn.MultiheadAttention) or (
            layer_name in FUSED_QKV_NAMES and not hasattr(modules[owner], INTERLEAVED_QKV_MARKER)
        )
        layout = MatrixLayout(turned, 3 if split_qkv and fused and out == 3 * width else 1)
        if layout != PLAIN:
            by_weight[weight] = layout
    return by_weight


def _is_transposed(module: nn.Module) -> bool:
    """Return whether the module is transformers' Conv1D, a linear layer with a transposed weight."""
    utils = sys.modules.get("transformers.pytorch_utils")
    return utils is not None and isinstance(module, utils.Conv1D)
