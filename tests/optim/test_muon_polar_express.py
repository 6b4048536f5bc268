"""Muon's batched Polar Express iterations, checked against matrices whose singular values are known."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from trainingkit.optim.muon_adamw import MuonAdamW
from trainingkit.optim.optimizers import muon


def orthogonalize_with_muon(gradients: list[Tensor], **settings: Any) -> list[Tensor]:
    """Return Muon's first update for each gradient, without its negative sign and aspect-ratio scaling."""
    weights = [nn.Parameter(torch.zeros_like(each)) for each in gradients]
    for weight, gradient in zip(weights, gradients, strict=True):
        weight.grad = gradient.clone()
    group = {"algorithm": "muon", "lr": 1.0, "ns_polynomials": "polar_express", "ns_form": "gram", "ns_steps": 3}
    MuonAdamW([{"params": weights, **group, **settings}]).step()
    return [-weight.detach() / max(1, len(weight) / weight.shape[1]) ** 0.5 for weight in weights]


@pytest.mark.parametrize(
    ("form", "steps", "smallest", "error"),
    [("gram", 3, 0.02, 0.15), ("gram", 5, 0.0012, 0.15), ("gram", 8, 0.0012, 0.01), ("iterated", 3, 0.02, 0.25)],
)
def test_updates_approximate_the_polar_factor(form: str, steps: int, smallest: float, error: float) -> None:
    shapes = [(16, 16), (48, 16), (16, 48), (20, 16)] * 2
    bases = [torch.linalg.svd(torch.randn(shape), full_matrices=False) for shape in shapes]
    values = torch.linspace(smallest, 0.4, 16)
    gradients = [10.0 ** (n - 3) * (u * values) @ v for n, (u, _, v) in enumerate(bases)]
    for update, (u, _, v) in zip(orthogonalize_with_muon(gradients, ns_form=form, ns_steps=steps), bases, strict=True):
        assert torch.linalg.matrix_norm(update - u @ v, 2) < error


@pytest.mark.parametrize("form", ["gram", "iterated"])
@pytest.mark.parametrize("steps", [1, 2, 3, 4, 5, 9])
def test_rank_deficient_gradients_give_bounded_updates(form: str, steps: int) -> None:
    gradients = [torch.randn(8, rank) @ torch.randn(rank, 24) for rank in [0, *[1, 2, 3] * 60]]
    zero, *others = orthogonalize_with_muon(gradients, ns_form=form, ns_steps=steps)
    assert not zero.any() and torch.linalg.matrix_norm(torch.stack(others), 2).max() < 1.25


def test_row_blocks_are_orthogonalized_independently() -> None:
    gradients = [torch.randn(20, 32), torch.randn(20, 32)]
    for update, gradient in zip(orthogonalize_with_muon(gradients, block_rows=8), gradients, strict=True):
        torch.testing.assert_close(
            update, torch.cat(orthogonalize_with_muon(list(gradient.split(8)))), atol=1e-3, rtol=0
        )


@pytest.mark.parametrize("form", ["gram", "iterated"])
def test_matmul_count_is_independent_of_depth(form: str) -> None:
    def count_matmuls(depth: int) -> int:
        model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(depth)))
        model(torch.randn(4, 8)).sum().backward()
        operators = (torch.ops.aten.mm, torch.ops.aten.addmm, torch.ops.aten.bmm, torch.ops.aten.baddbmm)
        with FlopCounterMode(display=False, custom_mapping=dict.fromkeys(operators, lambda *_, **__: 1)) as counter:
            muon(model, ns_polynomials="polar_express", ns_steps=3, ns_form=form).step()
        return counter.get_total_flops()

    assert count_matmuls(3) == count_matmuls(9) == 9
