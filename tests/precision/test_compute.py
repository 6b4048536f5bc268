"""Under mixed precision, a whole batch or selected modules can compute in fp32."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn

from trainingkit.precision.compute import ComputePrecision

CPU = torch.device("cpu")
X = torch.randn(3, 4, generator=torch.Generator().manual_seed(0))


def make_model() -> nn.Sequential:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 2))


def compute_gradients(model: nn.Module, context: Any) -> list[torch.Tensor]:
    with context:
        model(X).float().square().mean().backward()
    found = [parameter.grad for parameter in model.parameters()]
    model.zero_grad()
    return [each for each in found if each is not None]


@pytest.mark.parametrize("kind", ["bf16", "fp16"])
def test_force_fp32_gives_fp32_gradients(kind: str) -> None:
    model = make_model()
    expected = compute_gradients(model, ComputePrecision("fp32", CPU).forward())
    compute = ComputePrecision(kind, CPU, model)
    with compute.force_fp32():
        found = compute_gradients(model, compute.forward())
    assert all(map(torch.equal, found, expected, strict=False))
    assert not all(map(torch.equal, compute_gradients(model, compute.forward()), expected, strict=False))


def test_force_fp32_upcasts_bf16_weights_and_fills_their_gradients() -> None:
    model = make_model().bfloat16()
    compute = ComputePrecision("bf16", CPU, model)
    expected = compute_gradients(copy.deepcopy(model).float(), ComputePrecision("fp32", CPU).forward())
    with compute.force_fp32():
        found = compute_gradients(model, compute.forward())
    assert all(torch.equal(a, b.bfloat16()) for a, b in zip(found, expected, strict=True))
    assert all(type(module.weight) is nn.Parameter for module in (model[0], model[2]))


def test_pinned_modules_compute_in_fp32() -> None:
    model = make_model()
    compute = ComputePrecision("bf16", CPU, model)
    compute.pin_to_fp32(["2", "of.another.stage"])
    seen: dict[int, torch.dtype] = {}
    for number in (0, 2):
        model[number].register_forward_hook(lambda *call, number=number: seen.update({number: call[2].dtype}))
    twin = copy.deepcopy(model)
    with compute.forward():
        model(X)
        assert seen == {0: torch.bfloat16, 2: torch.float32}
        nn.init.zeros_(twin[2].weight)
        assert torch.equal(twin(X), twin[2].bias.expand(3, 2)), "a copy computes with its own weights"
    again = ComputePrecision("bf16", CPU, make_model())
    again.load_state_dict(compute.state_dict())
    assert again.state_dict() == compute.state_dict() == {"high": ["2", "of.another.stage"]}
    compute.close()
    with compute.forward():
        assert model(X).dtype == torch.bfloat16
