"""An aborted step restores every buffer, including those that a module replaced."""

from __future__ import annotations

import torch
from torch import nn

from trainingkit.trainer.state.buffers import ModelBuffers


class Running(nn.Module):
    """Updates BatchNorm buffers in place, and reassigns two other buffers, one of which starts as None."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(3)
        self.register_buffer("mean", torch.zeros(3))
        self.register_buffer("cache", None)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.mean = 0.9 * self.mean + 0.1 * x.detach().mean(dim=0)
        self.cache = x.detach().clone()
        return self.norm(x) - self.mean


def test_abort_restores_modified_and_replaced_buffers() -> None:
    model = Running()
    buffers = ModelBuffers(model, None)
    model(torch.ones(2, 3))
    model.cache = None
    before = {name: value.clone() for name, value in model.named_buffers()}
    buffers.back_up()
    model(torch.full((2, 3), float("nan")))
    buffers.restore()
    assert model.cache is None and len(before) == 4
    assert all(torch.equal(value, before[name]) for name, value in model.named_buffers())


def test_abort_restores_buffers_to_the_start_of_that_step() -> None:
    model = nn.BatchNorm1d(3)
    buffers = ModelBuffers(model, None)
    for value in (1.0, 2.0):
        before = {name: buffer.clone() for name, buffer in model.named_buffers()}
        buffers.back_up()
        model(torch.tensor([[value] * 3, [0.0] * 3]))
        buffers.restore()
        buffers.discard_backup()
        assert all(torch.equal(buffer, before[name]) for name, buffer in model.named_buffers())
        model(torch.full((2, 3), value))
        buffers.restore()
        assert not torch.equal(model.running_mean, before["running_mean"]), "between steps nothing comes back"
