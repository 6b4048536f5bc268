"""An optimizer step allocates its states in their final format, and no temporary as large as the model."""

from __future__ import annotations

import pytest
import torch

from support.tensor_meter import allocator_peak
from trainingkit.optim.optimizers import AdamWSection


@pytest.mark.parametrize(("states", "state_bytes"), [("fp32", 8), ("8bit", 2)])
def test_a_step_allocates_little_beyond_its_states(monkeypatch, states, state_bytes: int) -> None:
    monkeypatch.setattr("trainingkit.optim.small_states.CPU_CHUNK", 1 << 13)
    model = torch.nn.Linear(1024, 512, bias=False)
    model.weight.grad = torch.randn_like(model.weight)
    optimizer = AdamWSection(states=states).build(model)
    first, second = (allocator_peak(optimizer.step) / model.weight.numel() for _ in range(2))
    assert state_bytes <= first < state_bytes + 1.9
    assert second < 1.9
