"""Muon on sharded and tensor-parallel models updates the weights as it does in one process.

Tensor parallelism changes the last bit of the gradients. The bf16 Newton-Schulz iteration amplifies that: in a single
process, gradient noise of 2e-7 changes three updates of this Llama by up to 6 %, against 0.01 % in the fp32 Gram form.
So whole runs are compared in the Gram form, and the bf16 form is compared on identical gradients.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.distributed.tensor import DTensor

from parallel.one_process import ROWS, find_loss
from parallel.tiny_models import MODELS, batch
from ranks import Context, Pool
from trainingkit.optim import OPTIMIZERS
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit_lab.parallelize import parallelize

STEPS = 3
LAYOUTS = [("llama", {"shard": 2}), ("resnet", {"shard": 2}), ("llama", {"tensor": 2})]
TWO_AXES = {"shard": 2, "tensor": 2}
EXPERT_LAYOUTS = [
    {"shard": 2, "expert": 2},
    {"shard": 3},  # The last rank has none of the four experts.
    {"tensor": 2},
    {"shard": 4, "expert": 2},
    TWO_AXES,
    TWO_AXES | {"expert": 4},
]


def gather_full_tensor(local: torch.Tensor, like: Any) -> torch.Tensor:
    local = local.detach().clone()
    if like is None:
        return local
    return DTensor.from_local(
        local, like.device_mesh, like.placements, shape=like.shape, stride=like.stride()
    ).full_tensor()


def train_on_mesh(context: Context, family: str, degrees: dict[str, int], form: str):
    """Return the final weights and each step's gradients. All ranks see the same samples."""
    torch.manual_seed(0)
    mesh, samples = Mesh(Degrees(**degrees), "cpu"), batch(family, ROWS)
    placed = parallelize(
        MODELS[family](), mesh, loss=find_loss, weigh=lambda piece: len(piece["labels"]), sample=samples
    )
    optimizer = OPTIMIZERS.get("muon")(ns_form=form).build(placed.module)
    placed.shards.replace_optimizer_params(optimizer)
    gradients = []
    for _ in range(STEPS):
        optimizer.zero_grad()
        placed.shards.clear_model_gradients()
        find_loss(placed.module(**samples)).backward()
        placed.shards.take_gradients()
        placed.sum_partial_gradients()
        gradients.append(
            {name: gather_full_tensor(part.grad, whole) for name, part, whole in placed.shards.named_shards()}
        )
        optimizer.step()
    return {name: gather_full_tensor(part, whole) for name, part, whole in placed.shards.named_shards()}, gradients


def assert_matches_one_process(weights, family, form, *, tolerance, gradients=None):
    torch.manual_seed(0)
    model = MODELS[family]()
    start = {name: parameter.detach().clone() for name, parameter in model.named_parameters()}
    optimizer = OPTIMIZERS.get("muon")(ns_form=form).build(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        if gradients is None:
            find_loss(model(**batch(family, ROWS))).backward()
        else:
            for name, parameter in model.named_parameters():
                parameter.grad = gradients[step][name]
        optimizer.step()
    for name, parameter in model.named_parameters():
        moved = (parameter.detach() - start[name]).norm()
        assert (weights[name] - parameter.detach()).norm() <= tolerance * moved, name


@pytest.mark.parametrize(("family", "degrees"), LAYOUTS)
@pytest.mark.long_variants
def test_muon_steps_match_one_process(pool: Pool, family: str, degrees: dict[str, int]) -> None:
    for weights, _ in pool.run(train_on_mesh, 2, family, degrees, "gram"):
        assert_matches_one_process(weights, family, "gram", tolerance=5e-3)


@pytest.mark.parametrize("degrees", EXPERT_LAYOUTS, ids=lambda degrees: "-".join(f"{k}{v}" for k, v in degrees.items()))
@pytest.mark.long_variants
def test_muon_steps_of_experts_match_one_process(pool: Pool, degrees: dict[str, int]) -> None:
    for weights, _ in pool.run(train_on_mesh, Degrees(**degrees).ranks, "mixtral", degrees, "gram"):
        assert_matches_one_process(weights, "mixtral", "gram", tolerance=5e-3)


@pytest.mark.parametrize(("family", "degrees"), [*LAYOUTS, ("llama", TWO_AXES), ("gpt2", TWO_AXES)])
@pytest.mark.long_variants
def test_bf16_updates_match_on_identical_gradients(pool: Pool, family: str, degrees: dict[str, int]) -> None:
    for weights, gradients in pool.run(train_on_mesh, Degrees(**degrees).ranks, family, degrees, "iterated"):
        assert_matches_one_process(weights, family, "iterated", tolerance=1e-3, gradients=gradients)
