"""The recipe's SGD settings."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from trainingkit.core.errors import ConfigError
from trainingkit.core.section import choose
from trainingkit.optim import OPTIMIZERS


def build_sgd(model: nn.Module, **settings: object) -> torch.optim.Optimizer:
    return choose(OPTIMIZERS, {"kind": "sgd", **settings}, field="optimizer").build(model)


def test_sgd_applies_weight_decay_only_to_matrices() -> None:
    model = nn.Linear(3, 2)
    optimizer = build_sgd(model, lr=0.5, momentum=0.0, weight_decay=0.1)
    before = [each.detach().clone() for each in model.parameters()]
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    weight, bias = model.parameters()
    assert torch.allclose(weight, before[0] * 0.95) and torch.equal(bias, before[1])


def test_nesterov_requires_momentum() -> None:
    with pytest.raises(ConfigError, match="a momentum above 0"):
        build_sgd(nn.Linear(3, 2), momentum=0, nesterov=True)
    assert build_sgd(nn.Linear(3, 2), nesterov=True).param_groups[0]["nesterov"]
