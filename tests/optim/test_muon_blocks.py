"""Muon on row blocks matches PyTorch's Muon on manually split matrices.

PyTorch iterates in bf16 and the block form in fp32, so updates differ by rounding. Momentum is bitwise equal.
"""

from __future__ import annotations

import copy

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from muon_nets import HIDDEN, TorchMuon, bits, channels_last, make, muon, put_gradients, state_bits

from trainingkit.core.errors import ConfigError
from trainingkit.core.section import check
from trainingkit.optim.muon_update import orthogonalize_by_gram
from trainingkit.optim.optimizers import MuonSection

BF16_SHARE = 0.03
"""Of an update's length: what five iterations in bf16 lose."""
COEFFICIENTS = (3.4445, -4.7750, 2.0315)


@pytest.mark.parametrize("kind", HIDDEN)
@pytest.mark.parametrize("rows", [1, 5, 16, 96, 1000])
@pytest.mark.parametrize("laid_out", [lambda model: model, channels_last])
def test_block_updates_match_manually_split_matrices(kind, rows, laid_out):
    ours, theirs = laid_out(make(kind)), make(kind)
    before = {name: p.detach().clone() for name, p in ours.named_parameters()}
    optimizer, by_hand = muon(ours, block_rows=rows), TorchMuon(theirs, HIDDEN[kind], rows=rows)
    for _ in range(3):
        for parameter, other in zip(ours.parameters(), theirs.parameters(), strict=True):
            other.grad = torch.randn(other.shape)
            parameter.grad = torch.empty_like(parameter).copy_(other.grad)
        optimizer.step()
        by_hand.step()
    named, expected = dict(ours.named_parameters()), dict(theirs.named_parameters())
    for name, old in before.items():
        if name not in HIDDEN[kind] or len(old) <= rows:
            assert torch.equal(named[name], expected[name])
            continue
        step = expected[name] - old
        assert (named[name] - expected[name]).norm() <= BF16_SHARE * step.norm()
    momenta = {name: optimizer.state[named[name]]["momentum_buffer"] for name in HIDDEN[kind]}
    assert bits(momenta) == bits(by_hand.momenta())


@settings(deadline=None, max_examples=60)
@given(
    st.integers(1, 12), st.lists(st.integers(1, 30), min_size=1, max_size=3), st.integers(1, 12), st.integers(0, 2**31)
)
def test_the_gram_form_maps_singular_values_as_the_iteration_does(rows, columns, steps, seed):
    generator = torch.Generator().manual_seed(seed)
    updates = [torch.randn(2, rows, count, generator=generator) for count in columns]
    found = orthogonalize_by_gram(updates, COEFFICIENTS, steps, 1e-7)
    for blocks, ours in zip(updates, found, strict=True):
        for block, one in zip(blocks.double(), ours.double(), strict=True):
            u, values, vt = torch.linalg.svd(block, full_matrices=False)
            values = values / values.norm()
            a, b, c = COEFFICIENTS
            for _ in range(steps):
                values = a * values + b * values**3 + c * values**5
            assert torch.allclose(one, u * values @ vt, atol=5e-3)


@pytest.mark.parametrize("steps", [1, 5, 6, 30])
def test_low_rank_gradient_gives_a_bounded_low_rank_update(steps):
    generator = torch.Generator().manual_seed(0)
    few = torch.randn(1, 64, 3, generator=generator) @ torch.randn(1, 3, 384, generator=generator)
    (found,) = orthogonalize_by_gram([few], COEFFICIENTS, steps, 1e-7)
    values = torch.linalg.svdvals(found[0])
    assert values[0] < 1.35
    assert values[3] < 1e-3 or steps > 6, "in the end any iteration makes rounding errors large"


def test_zero_gradient_leaves_weights_unchanged():
    model = make("words")
    before = model.get_parameter("up.weight").detach().clone()
    optimizer = muon(model, block_rows=16, weight_decay=0.0)
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    assert torch.equal(model.get_parameter("up.weight"), before)


@pytest.mark.parametrize("kind", HIDDEN)
def test_state_loads_with_a_different_block_size(kind):
    model = make(kind)
    optimizer = muon(model, block_rows=7)
    put_gradients(model, 0)
    optimizer.step()
    kept, state = copy.deepcopy(model.state_dict()), copy.deepcopy(optimizer.state_dict())
    found = []
    for rows in (7, None):
        other = make(kind, seed=1)
        other.load_state_dict(kept)
        fresh = muon(other, block_rows=rows)
        fresh.load_state_dict(state)
        for group in fresh.param_groups:
            if group["algorithm"] == "muon":
                group["block_rows"] = rows
        put_gradients(other, 1)
        fresh.step()
        found.append(state_bits(other, fresh))
    put_gradients(model, 1)
    optimizer.step()
    assert found[0] == state_bits(model, optimizer)
    assert found[1] != found[0]


@settings(deadline=None, max_examples=30)
@given(st.integers(2, 40), st.integers(2, 40), st.integers(1, 40), st.integers(0, 2**31))
def test_each_block_of_an_update_is_about_orthogonal(rows, columns, block, seed):
    generator = torch.Generator().manual_seed(seed)
    net = torch.nn.Sequential(
        torch.nn.Embedding(3, columns), torch.nn.Linear(columns, rows, bias=False), torch.nn.Linear(rows, 2)
    )
    weight = net[1].weight
    assert isinstance(weight, torch.nn.Parameter)
    optimizer = muon(net, muon_lr=1.0, weight_decay=0.0, block_rows=block)
    before = weight.detach().clone()
    for parameter in net.parameters():
        parameter.grad = torch.randn(parameter.shape, generator=generator)
    optimizer.step()
    for part in (before - weight.detach()).split(block if block <= columns else rows):
        scale = max(1.0, part.shape[0] / part.shape[1]) ** 0.5
        values = torch.linalg.svdvals(part / scale)
        assert values[0] < 1.35, "Newton-Schulz lets no singular value grow beyond this"
        assert values.square().mean() > 0.3


def test_block_rows_must_be_positive():
    with pytest.raises(ConfigError) as caught:
        check(MuonSection, {"block_rows": 0}, field="optimizer")
    assert caught.value.field == "optimizer.block_rows"
