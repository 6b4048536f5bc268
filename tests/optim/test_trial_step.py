"""A trial step gives the weights of a real step, and changes neither the model nor the optimizer."""

import copy

import pytest
import torch
from torch import nn

import trainingkit
from support.small_runs import digest
from support.tensor_meter import allocator_peak
from trainingkit.kernels.adamw import Coefficients
from trainingkit.kernels.trial_adamw import with_numba, with_torch
from trainingkit.optim.trial_step import (
    TrialWeights,
    copied_state_bytes,
    read_settings,
    trial_step_seconds,
    using_settings,
)

OPTIMIZERS = {
    "adamw": lambda model: torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.3),
    "fused adamw": lambda model: torch.optim.AdamW(model.parameters(), lr=torch.tensor(0.01), fused=True),
    "amsgrad": lambda model: torch.optim.AdamW(model.parameters(), lr=0.01, amsgrad=True),
    "sgd": lambda model: torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, nesterov=True, foreach=True),
    "muon": lambda model: trainingkit.muon(model, ns_form="gram"),
    "8bit": lambda model: trainingkit.small_states(torch.optim.AdamW(model.parameters(), lr=0.01)),
}


def make_model():
    return nn.Sequential(nn.Linear(8, 70), nn.Linear(70, 70), nn.Linear(70, 3))


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_trial_step_matches_the_optimizer_step_without_changing_state(name):
    model, hooks = make_model(), []
    optimizer = OPTIMIZERS[name](model)
    optimizer.register_step_post_hook(lambda *_: hooks.append(None))
    trial = TrialWeights(optimizer)
    for step in range(3):
        gradients = {parameter: torch.randn_like(parameter) for parameter in list(model.parameters())[:-1]}
        before = digest([model.state_dict(), optimizer.state_dict()])
        trial.compute({p: trial.buffer(p).copy_(each) if step % 2 else each.clone() for p, each in gradients.items()})
        with trial.loaded():
            predicted = copy.deepcopy(model.state_dict())
        assert digest([model.state_dict(), optimizer.state_dict()]) == before and len(hooks) == step
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
        optimizer.step()
        torch.testing.assert_close(predicted, model.state_dict(), rtol=1e-5, atol=1e-7)
    assert trial_step_seconds(optimizer) > 0


def test_numba_and_torch_trial_step_kernels_agree():
    weight, gradient, mean, numba, plain = torch.randn(5, 1000)
    for kernel, out in ((with_numba, numba), (with_torch, plain)):
        kernel(out, weight, gradient, mean, mean * mean, Coefficients.at(3, 0.01, (0.9, 0.95), 1e-8, 0.1))
    torch.testing.assert_close(numba, plain)


def test_adamw_trial_step_does_not_copy_optimizer_state():
    weight = nn.Parameter(torch.ones(1 << 18))
    weight.grad = torch.ones_like(weight)
    optimizer = torch.optim.AdamW([weight])
    optimizer.step()
    trial = TrialWeights(optimizer)
    trial.buffer(weight)
    assert allocator_peak(lambda: trial.compute({weight: weight.grad})) < weight.nbytes / 10


def test_using_settings_overrides_and_restores_optimizer_hyperparameters():
    optimizer = torch.optim.AdamW(make_model().parameters(), lr=torch.tensor(0.5), betas=(0.5, 0.6))
    group, earlier = optimizer.param_groups[0], read_settings(optimizer)
    rate = group["lr"].fill_(0.25)
    group["betas"] = (0.7, 0.8)
    with using_settings(optimizer, earlier):
        assert (group["lr"], group["betas"]) == (0.5, (0.5, 0.6))
    assert group["lr"] is rate and group["betas"] == (0.7, 0.8)


def test_copied_state_is_counted_when_adamw_cannot_be_fused() -> None:
    weight, transposed = torch.nn.Parameter(torch.ones(2, 3)), torch.nn.Parameter(torch.ones(2, 3).t())
    assert copied_state_bytes(torch.optim.AdamW([weight])) == 0
    assert copied_state_bytes(torch.optim.AdamW([weight], amsgrad=True)) >= 48
    assert copied_state_bytes(torch.optim.AdamW([weight], maximize=True)) == 48
    assert copied_state_bytes(torch.optim.AdamW([transposed])) == 48
