"""Decide which parameters to compress. Large matrices use the codec, and small or sensitive tensors are sent in bf16.

Block scaling hurts one-dimensional scale parameters ten to twenty times more than weights (LoongForge issue 231), and
rows of embeddings and output heads receive few gradients.
"""

from __future__ import annotations

import itertools
import operator

import torch
from torch import nn

from trainingkit.models.parameters import EMBEDDINGS, embeddings, head, parameter_ids

TINY_ELEMENTS = 4096
SUPPORTED_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
COMPILED = "_orig_mod."
"""The prefix that `torch.compile` inserts into parameter names."""


def compressed_names(model: nn.Module, *, with_embeddings: bool = False) -> set[str]:
    """Return the names of the parameters that use the codec: all but small or one-dimensional ones.

    Embeddings and the output head are excluded unless `with_embeddings` is set.
    """
    exempt = set() if with_embeddings else parameter_ids([*embeddings(model), *head(model)])
    return {
        name
        for parameter, name in parameter_names(model).items()
        if parameter.dim() >= 2 and parameter.numel() >= TINY_ELEMENTS and id(parameter) not in exempt
    }


def matrix_shapes(model: nn.Module) -> dict[str, tuple[int, int]]:
    """Return the most square matrix that each multidimensional parameter can be viewed as, in storage order."""
    shapes: dict[str, tuple[int, int]] = {}
    for parameter, name in parameter_names(model).items():
        if parameter.dim() >= 2 and parameter.numel():
            outermost_first = sorted(range(parameter.dim()), key=lambda dim: -parameter.stride(dim))
            heights = itertools.accumulate((parameter.shape[dim] for dim in outermost_first), operator.mul)
            shapes[name] = min(((rows, parameter.numel() // rows) for rows in heights), key=sum)
    return shapes


def parameter_names(model: nn.Module) -> dict[nn.Parameter, str]:
    """Map each parameter to its name without the `torch.compile` prefix. A tied parameter gets its first name."""
    return {parameter: name.replace(COMPILED, "") for name, parameter in model.named_parameters()}


def sparse_names(model: nn.Module) -> list[str]:
    """Return the names of embeddings with sparse gradients, which cannot be compressed."""
    found = ((name, m) for name, m in model.named_modules() if isinstance(m, EMBEDDINGS))
    return [name for name, module in found if module.sparse and module.weight.requires_grad]


def unsupported_names(model: nn.Module) -> list[str]:
    """Return the names and dtypes of trainable parameters that fp32 cannot represent, such as float64."""
    return [
        f"{name} ({str(parameter.dtype).removeprefix('torch.')})"
        for parameter, name in parameter_names(model).items()
        if parameter.requires_grad and parameter.dtype not in SUPPORTED_DTYPES
    ]
