"""Every family that transformers can split gives the gradients of one process under tensor parallelism."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from parallel.tensor_cases import whole_gradients
from ranks import Context, Pool
from support.families import FAMILIES, VOCAB_SIZE, tiny_model
from trainingkit.core.errors import ConfigError
from trainingkit.models.chunked_loss import chunk_loss
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.tensor import has_parallel_plan
from trainingkit.trainer.loss import find_loss
from trainingkit_lab.parallelize import parallelize

TOKENS = torch.randint(3, VOCAB_SIZE, (3, 9), generator=torch.Generator().manual_seed(0))
BATCH = {"input_ids": TOKENS, "labels": TOKENS}


class GatedMLP(nn.Module):
    """Has a parameter on its split activations, and a norm on its whole output. No plan knows either."""

    def __init__(self, mlp: Any, *, reads_input: bool) -> None:
        super().__init__()
        self.gate_proj = mlp.gate_proj
        self.up_proj = mlp.up_proj
        self.down_proj = mlp.down_proj
        self.slope = nn.Parameter(torch.tensor([0.7]))
        self.output_norm = nn.RMSNorm(mlp.down_proj.out_features)
        self.reads_input = reads_input

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        inner = torch.sigmoid(self.slope * self.gate_proj(x)) * self.up_proj(x)
        if self.reads_input:
            inner = inner * x.mean(-1, keepdim=True)
        return self.output_norm(self.down_proj(inner))


def build(family: str, change: str) -> Any:
    model = tiny_model(family).train()
    if change:
        for block in model.model.layers:
            block.mlp = GatedMLP(block.mlp, reads_input=change == "bypass")
    return model


def compare_gradients(_context: Context, family: str, change: str = "") -> None:
    model = build(family, change)
    plain = build(family, change)
    chunk_loss(model, "on", tensor_parallel=True, fused=True)
    placed = parallelize(model, Mesh(Degrees(tensor=2), "cpu"), loss=find_loss, weigh=len, sample=BATCH)
    for each in (placed.module, plain):
        each(**BATCH, use_cache=False).loss.backward()
    for name, gradient in whole_gradients(placed).items():
        wanted = plain.get_parameter(name).grad
        assert (gradient - wanted).abs().max() <= 1e-4 * wanted.abs().max().clamp(min=1e-2), name


def refused_field(_context: Context) -> str | None:
    with pytest.raises(ConfigError) as refusal:
        parallelize(build("llama", "bypass"), Mesh(Degrees(tensor=2), "cpu"), loss=find_loss, weigh=len, sample=BATCH)
    return refusal.value.field


@pytest.mark.parametrize("family", ["llama", "olmo2"])
def test_parameters_that_the_plan_omits_get_whole_gradients(pool: Pool, family: str) -> None:
    pool.run(compare_gradients, 2, family, "parameters")


def test_a_whole_activation_that_joins_split_ones_is_refused(pool: Pool) -> None:
    assert pool.run(refused_field, 2) == ["parallel.tensor"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_a_family_with_a_plan_matches_one_process(pool: Pool, family: str) -> None:
    if not has_parallel_plan(tiny_model(family)):
        pytest.skip("transformers has no plan for it")
    pool.run(compare_gradients, 2, family)
