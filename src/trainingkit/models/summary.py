"""Summarize a model for the run's records and HTML report."""

from __future__ import annotations

from typing import Any

from torch import nn

from trainingkit.models.quantization import QuantizedLinear


def describe_model(model: nn.Module) -> dict[str, Any]:
    """Return the model's class name and its total and trainable parameter counts."""
    parameters = list(model.parameters())
    packed = [module.weight for module in model.modules() if isinstance(module, QuantizedLinear)]
    return {
        "name": type(model).__name__,
        "parameters": sum(p.numel() for p in (*parameters, *packed)),  # a packed byte holds two
        "trainable": sum(p.numel() for p in parameters if p.requires_grad),
    }
