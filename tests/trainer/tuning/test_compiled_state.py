"""Compiled blocks that change their own state give the gradients and the state of eager blocks."""

from __future__ import annotations

import copy

import pytest
import torch

from support.compiled_runs import counting_backend
from trainingkit.models.chunked_loss.softmax import softmax_gradient
from trainingkit.models.speedups import TALLY
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks
from trainingkit.trainer.tuning.compiled_forward import compile_blocks, compile_function


class Counting(torch.nn.Linear):
    """Changes a buffer after each pass, and its output depends on that."""

    def __init__(self, *, in_place: bool) -> None:
        super().__init__(4, 4)
        self.passes = torch.nn.Buffer(torch.ones(()))
        self.in_place = in_place

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        output = (super().forward(input) * self.passes.clone()).sin()
        self.passes = self.passes.add_(1) if self.in_place else self.passes + 1
        return output


@pytest.mark.long
@pytest.mark.parametrize("mode", ["none", "full"])
@pytest.mark.parametrize("in_place", [False, True])
def test_backward_sees_buffers_as_its_forward_pass_did(mode: str, in_place: bool) -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Sequential(Counting(in_place=in_place), torch.nn.BatchNorm1d(4)))
    oracle = copy.deepcopy(model)
    checkpoint_blocks(model, model, mode)
    inputs = torch.randn(2, 8, 4)
    with counting_backend() as backend:
        compile_blocks(model)
        for each in (model, oracle):
            torch.stack([each(x).exp() for x in inputs]).mean().backward()
    torch.testing.assert_close(*([p.grad for p in each.parameters()] for each in (model, oracle)))
    torch.testing.assert_close(model.state_dict(), oracle.state_dict())
    assert bool(backend.calls) != in_place


@pytest.mark.long
@pytest.mark.parametrize("fails", [False, True])
def test_the_softmax_of_the_loss_is_compiled_although_it_overwrites_its_logits(fails: bool) -> None:
    logits = torch.randn(6, 50, generator=torch.Generator().manual_seed(0)).bfloat16()
    target = torch.arange(6)
    expected = logits.float().softmax(1) - torch.nn.functional.one_hot(target, 50)
    TALLY.reset(is_counting=True)
    with counting_backend(fails=fails) as backend:
        softmax_gradient(logits, target[:, None], None, uses_numba=False, compiler=compile_function)
    torch.testing.assert_close(logits, expected.bfloat16())
    assert backend.calls == (0 if fails else 2)
    assert not TALLY.used and not TALLY.missed  # The run's summary says whether its blocks are compiled.
    TALLY.reset(is_counting=False)
