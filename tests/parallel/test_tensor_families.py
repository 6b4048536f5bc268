"""Every family that transformers can split gives the gradients of one process under tensor parallelism."""

from __future__ import annotations

import pytest
import torch

from parallel.tensor_cases import whole_gradients
from ranks import Context, Pool
from support.families import FAMILIES, VOCAB_SIZE, tiny_model
from trainingkit.models.chunked_loss import chunk_loss
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.tensor import has_parallel_plan
from trainingkit.trainer.loss import find_loss
from trainingkit_lab.parallelize import parallelize


def compare_gradients(_context: Context, family: str) -> None:
    model, plain = tiny_model(family).train(), tiny_model(family).train()
    chunk_loss(model, "on", tensor_parallel=True, fused=True)
    placed = parallelize(model, Mesh(Degrees(tensor=2), "cpu"), loss=find_loss, weigh=len)
    tokens = torch.randint(3, VOCAB_SIZE, (3, 9), generator=torch.Generator().manual_seed(0))
    for each in (placed.module, plain):
        each(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
    for name, gradient in whole_gradients(placed).items():
        wanted = plain.get_parameter(name).grad
        assert (gradient - wanted).abs().max() <= 1e-4 * wanted.abs().max().clamp(min=1e-2), name


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_a_family_with_a_plan_matches_one_process(pool: Pool, family: str) -> None:
    if not has_parallel_plan(tiny_model(family)):
        pytest.skip("transformers has no plan for it")
    pool.run(compare_gradients, 2, family)
