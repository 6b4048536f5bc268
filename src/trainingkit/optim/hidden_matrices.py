"""Find the hidden weight matrices of a network, which Muon updates.

This follows K. Jordan et al., "Muon: An optimizer for hidden layers in neural networks" (2024). It includes matrices
and convolution filters, and excludes embeddings, the head, vectors, and a first convolution that reads the raw input.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence

from torch import nn

from trainingkit.models.parameters import embeddings, head, parameter_ids

CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
"""Layers with weights of shape [out, in, ...]. Transposed convolutions start with `in`, so AdamW updates them."""


def hidden_matrices(model: nn.Module) -> list[nn.Parameter]:
    """Return the trainable 2D parameters and convolution weights of the hidden layers.

    This excludes embeddings, the head, the first convolution of a model without embeddings, and matrices with a single
    row or column. It also excludes other tensors with three or more dimensions, such as position tables and stacked
    experts. A partial model, such as a pipeline stage, can override the choice with a `hidden_matrices` method.
    """
    own = getattr(model, "hidden_matrices", None)
    if inspect.ismethod(own):
        return own()
    filters = {id(module.weight) for module in model.modules() if isinstance(module, CONVOLUTIONS)}
    outer = parameter_ids([*_inputs(model), *head(model)])
    return [
        parameter
        for parameter in model.parameters()
        if parameter.requires_grad
        and id(parameter) not in outer
        and (parameter.dim() == 2 or id(parameter) in filters)
        and min(parameter.shape[0], parameter.numel() // max(1, parameter.shape[0])) > 1
    ]


def _inputs(model: nn.Module) -> Sequence[nn.Module]:
    return embeddings(model) or [module for module in model.modules() if isinstance(module, CONVOLUTIONS)][:1]
