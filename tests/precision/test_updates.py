"""Stochastic rounding of bf16 parameters keeps small updates, equal replicas and exact resumes."""

from __future__ import annotations

import copy
from collections import OrderedDict
from typing import Any

import pytest
import torch
from torch import nn

from trainingkit.optim.optimizers import muon
from trainingkit.optim.small_states import small_states
from trainingkit.precision.updates import StochasticRoundingUpdates, cast_weights, make_updates, round_stochastically
from trainingkit.sync.parameters import parameter_names


def test_stochastic_rounding_is_unbiased_and_keeps_exact_values() -> None:
    values = torch.full((100_000,), 1.0 + 1 / 512)
    found = round_stochastically(values, key=1).double()
    assert set(found.unique().tolist()) == {1.0, 1.0 + 1 / 128}
    assert float(found.mean()) == pytest.approx(1.0 + 1 / 512, abs=4 / 128 * (0.25 * 0.75 / 100_000) ** 0.5)
    assert torch.equal(round_stochastically(-values, 1).double(), -found)
    kept = torch.tensor([0.0, -1.5, 3e38, float("inf")]).bfloat16()
    assert torch.equal(round_stochastically(kept.float(), 7), kept)
    assert not torch.equal(round_stochastically(values, 2).double(), found)


class Bf16Run:
    """Holds a small bf16 model and an optimizer with a tiny learning rate."""

    def __init__(self, kind: str, *, weights: str | None = "bf16") -> None:
        torch.manual_seed(1)
        self.model = nn.Sequential(nn.Linear(32, 160), nn.Linear(160, 4))
        cast_weights(self.model, "bf16")
        nn.init.ones_(self.model[0].weight)
        self.notes: list[str] = []
        if kind == "muon":
            self.optimizer: Any = muon(self.model, lr=1e-3)
        else:
            self.optimizer = getattr(torch.optim, kind)(self.model.parameters(), lr=1e-4)
        if kind == "Adam":
            self.optimizer = small_states(self.optimizer)
        names = parameter_names(self.model)
        self.updates = (
            make_updates(self.optimizer, names, weights=weights, seed=3, notify=self.notes.append) or self.optimizer
        )

    def take(self, steps: int) -> list[torch.Tensor]:
        """Take optimizer steps with all-ones gradients, and return copies of the parameters."""
        for _ in range(steps):
            for parameter in self.model.parameters():
                parameter.grad = torch.ones_like(parameter)
            self.updates.step()
        return [parameter.detach().clone() for parameter in self.model.parameters()]


def test_small_bf16_updates_survive_with_stochastic_rounding_and_otherwise_warn_once() -> None:
    plain, random = Bf16Run("AdamW", weights=None), Bf16Run("AdamW")
    assert torch.equal(plain.take(100)[0], torch.ones(160, 32).bfloat16()), "1e-4 is nothing beside 1 in bf16"
    assert len(plain.notes) == 1 and "do not change in an update" in plain.notes[0]
    assert float(random.take(100)[0].float().mean()) == pytest.approx(0.99, abs=2e-3)
    assert random.notes == [] and isinstance(random.updates, StochasticRoundingUpdates)


def test_muon_splits_bf16_weights_like_fp32_weights() -> None:
    """A fused QKV weight must be split into three matrices in bf16 too."""
    moved = []
    for weights, split in (("fp32", True), ("bf16", True), ("bf16", False)):
        torch.manual_seed(0)
        model = nn.Sequential(OrderedDict(embed=nn.Embedding(5, 32), qkv=nn.Linear(32, 96), head=nn.Linear(96, 2)))
        cast_weights(model, weights)
        optimizer, weight = (
            muon(model, muon_lr=1.0, weight_decay=0.0, split_qkv=split),
            model.get_parameter("qkv.weight"),
        )
        before, weight.grad = weight.detach().float().clone(), torch.randn(96, 32).to(weight.dtype)
        (make_updates(optimizer, parameter_names(model), weights=weights, seed=0, notify=print) or optimizer).step()
        moved.append(weight.detach().float() - before)
    assert (moved[1] - moved[0]).norm() < 0.05 * moved[0].norm() < (moved[2] - moved[0]).norm()


@pytest.mark.parametrize("kind", ["AdamW", "Adam", "SGD", "muon"])
def test_bf16_replicas_stay_equal_and_resume_exactly(kind: str) -> None:
    straight, other = Bf16Run(kind), Bf16Run(kind)
    other.take(3)
    resumed = Bf16Run(kind)
    resumed.model.load_state_dict(other.model.state_dict())
    for old, new in zip(other.model.parameters(), resumed.model.parameters(), strict=True):
        resumed.optimizer.state[new] = copy.deepcopy(other.optimizer.state[old])  # torch's own way would round it
    resumed.updates.load_state_dict(other.updates.state_dict())
    for a, b in zip(straight.take(6), resumed.take(3), strict=True):
        assert torch.equal(a, b) and not torch.equal(a, torch.zeros_like(a))
    assert {p.dtype for p in straight.model.parameters()} == {torch.bfloat16, torch.float32}
    assert all(each.grad is not None for each in straight.model.parameters())
