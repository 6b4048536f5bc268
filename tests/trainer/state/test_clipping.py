"""Per-tensor clipping uses the global norm during warm-up, then each tensor's typical norm."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from trainingkit.sync.gradients.plain import SingleProcess
from trainingkit.trainer.state.update import BETA, LAMBDA, WARMUP_STEPS, AdaptiveClipper, Clipper


def set_gradient_norms(model: nn.Module, *norms: float, scale: float = 1.0) -> None:
    for parameter, norm in zip(model.parameters(), norms, strict=True):
        parameter.grad = torch.full_like(parameter, scale * norm / parameter.numel() ** 0.5)


def norms(model: nn.Module) -> list[float]:
    """Return the norm of each parameter's gradient."""
    return [float(parameter.grad.norm()) for parameter in model.parameters() if parameter.grad is not None]


@pytest.mark.parametrize("scale", [1.0, 2.0**12])
def test_only_the_outlier_tensor_is_clipped(scale: float) -> None:
    model = nn.Linear(4, 4)
    sync, clipper = SingleProcess(model), AdaptiveClipper(1.0)
    for _ in range(WARMUP_STEPS):
        set_gradient_norms(model, 3.0, 4.0, scale=scale)
        assert clipper.clip(sync, scale) == pytest.approx(5.0)
        clipper.commit()
    assert norms(model) == pytest.approx([0.6, 0.8], rel=1e-5)
    set_gradient_norms(model, 0.5, 80.0, scale=scale)
    clipper.clip(sync, scale)
    assert norms(model) == pytest.approx([0.5, LAMBDA * 0.8], rel=1e-5)
    before = clipper.state_dict()
    again = AdaptiveClipper(1.0)
    again.load_state_dict(before)
    assert before["usual"]["bias"] == pytest.approx(0.8), "a step counts when it is taken"
    clipper.commit()
    assert clipper.state_dict()["usual"]["bias"] == pytest.approx(0.8 * (BETA + (1 - BETA) * LAMBDA))
    set_gradient_norms(model, 0.5, 80.0, scale=scale)
    again.clip(sync, scale)
    assert norms(model) == pytest.approx([0.5, LAMBDA * 0.8], rel=1e-5)


def test_initially_zero_gradient_is_not_clipped_to_zero_later() -> None:
    model = nn.Linear(4, 4)
    sync, clipper = SingleProcess(model), AdaptiveClipper(None)
    for step in range(WARMUP_STEPS + 1):
        set_gradient_norms(model, 1.0, 0.0 if step < 3 else 1.0)
        clipper.clip(sync, 1.0)
        clipper.commit()
    assert norms(model) == pytest.approx([1.0, 1.0])


def test_clipping_scaled_gradients_matches_unscaled_clipping() -> None:
    """The result is bitwise equal to PyTorch's clipping of unscaled gradients."""
    found = []
    for scale in (1.0, 2.0**16):
        torch.manual_seed(1)
        model = nn.Linear(33, 7)
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter) * scale
        norm = Clipper(0.5).clip(SingleProcess(model), scale)
        found.append((norm, [parameter.grad.clone() for parameter in model.parameters() if parameter.grad is not None]))
    assert found[0][0] == found[1][0] and all(map(torch.equal, found[0][1], found[1][1], strict=False))
