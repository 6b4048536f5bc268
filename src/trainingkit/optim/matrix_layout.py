"""View weights as [out, in] matrices, even if they are transposed, fused or stacked."""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

EXPERTS_CLASS = re.compile(r"Expert|Mo[Ee]$")
"""Matches the classes that hold the matrices of all their experts in one parameter."""
FUSED_QKV_NAMES = ("c_attn", "qkv", "qkv_proj", "Wqkv")
"""Names of layers that compute queries, keys and values at once, in this order."""
INTERLEAVED_QKV_MARKER = "mp_num"
"""An attribute of attention modules that interleave queries, keys and values, as CodeGen does."""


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


@dataclass(frozen=True)
class ExpertLayout:
    """Describes a weight with a matrix for each expert: [experts, rows, columns] or [experts x rows, columns].

    Args:
        rows, columns: The stored shape of one expert's weight.
        turned: Whether that shape is [in, out].
        parts: The number of equally sized projections along `out`. Gate and up are two, as in a dense layer.
        interleaved: Whether the outputs of these projections alternate.
    """

    rows: int
    columns: int
    turned: bool = False
    parts: int = 1
    interleaved: bool = False

    def stack(self, weight: Tensor) -> Tensor:
        """Return the matrices of any number of experts as [experts x parts, out / parts, in]."""
        stack = weight.reshape(-1, self.rows, self.columns)
        stack = stack.mT if self.turned else stack
        if self.interleaved:
            return stack.unflatten(1, (-1, self.parts)).transpose(1, 2).flatten(0, 1)
        return stack.unflatten(1, (self.parts, -1)).flatten(0, 1)

    def weight(self, stack: Tensor, shape: Sequence[int]) -> Tensor:
        """Reassemble a weight from the result of `stack`."""
        stack = stack.unflatten(0, (-1, self.parts))
        stack = (stack.transpose(1, 2) if self.interleaved else stack).flatten(1, 2)
        return (stack.mT if self.turned else stack).reshape(list(shape))

    def shape(self, _weight: Sequence[int]) -> tuple[int, int]:
        """Return the shape of each matrix."""
        return MatrixLayout(self.turned, self.parts).shape((self.rows, self.columns))


Layout = MatrixLayout | ExpertLayout


def expert_layout(module: nn.Module, name: str, parameter: Tensor) -> ExpertLayout | None:
    """Return the layout of a module's own parameter if it holds stacked experts, or else None."""
    kind = type(module).__name__
    if kind.endswith("DbrxExpertGLU"):
        rows = len(parameter) // vars(module)["moe_num_experts"]
        return ExpertLayout(rows, parameter.shape[1], turned=name == "w2")
    if parameter.dim() != 3 or min(parameter.shape[1:]) < 2 or not EXPERTS_CLASS.search(kind):
        return None
    return ExpertLayout(
        rows=parameter.shape[1],
        columns=parameter.shape[2],
        turned=getattr(module, "is_transposed", kind.endswith("Llama4TextExperts")),
        parts=2 if name == "gate_up_proj" else 1,
        interleaved=not getattr(module, "is_concatenated", True),
    )


def layouts(model: nn.Module, *, split_qkv: bool = False) -> Mapping[Tensor, Layout]:
    """Return the layouts of the weights that are not plain [out, in] matrices.

    Args:
        split_qkv: Treat a fused query-key-value projection as three matrices.
    """
    by_weight: dict[Tensor, Layout] = {}
    modules = dict(model.named_modules())
    for name, module in modules.items():
        for leaf, parameter in module.named_parameters(recurse=False):
            if (of_experts := expert_layout(module, leaf, parameter)) is not None:
                by_weight[parameter] = of_experts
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


def count_shapes(model: nn.Module, weights: Iterable[Tensor]) -> Counter[tuple[int, int, int]]:
    """Count some of the model's weights by their shape [matrices, out, in]. Only experts have several matrices."""
    by_weight = layouts(model)
    counts = Counter[tuple[int, int, int]]()
    for weight in weights:
        rows, columns = by_weight.get(weight, PLAIN).shape(weight.shape)
        counts[weight.numel() // (rows * columns), rows, columns] += 1
    return counts


def _is_transposed(module: nn.Module) -> bool:
    """Return whether the module is transformers' Conv1D, a linear layer with a transposed weight."""
    utils = sys.modules.get("transformers.pytorch_utils")
    return utils is not None and isinstance(module, utils.Conv1D)
