"""Muon under `fully_shard` matches one process bitwise."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from muon_nets import HIDDEN, loss_of, make, muon
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Shard, distribute_tensor

from ranks import Context, Pool
from trainingkit.compat.distributed import forget_meshes
from trainingkit.compat.parallel import packed_shard
from trainingkit.core.errors import ConfigError
from trainingkit.optim import muon_update
from trainingkit.optim.muon_adamw import MuonAdamW
from trainingkit.optim.sharded_matrices import assign_tasks

STEPS = 3


@pytest.fixture(autouse=True)
def one_thread() -> Any:
    """Use one thread, as the ranks do."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def train(model: Any, optimizer: torch.optim.Optimizer, steps: range) -> None:
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, step).backward()
        optimizer.step()


def only_matrices(kind: str) -> nn.Module:
    """Build a model that trains only Muon's matrices, as fused AdamW rounds a tensor's last elements differently."""
    model = make(kind)
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name in HIDDEN[kind])
    return model


def sharded(model: nn.Module, ranks: int, **settings: Any) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Shard the model with FSDP2, and return it with a Muon optimizer."""
    forget_meshes()
    fully_shard(model, mesh=init_device_mesh("cpu", (ranks,)))
    return model, muon(model, **settings)


def gather_full_weights(model: nn.Module) -> dict[str, torch.Tensor]:
    full: Any = {name: parameter.detach() for name, parameter in model.named_parameters()}
    return {name: tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor for name, tensor in full.items()}


def train_sharded(context: Context, kind: str, settings: dict[str, Any]) -> dict[str, torch.Tensor]:
    model, optimizer = sharded(only_matrices(kind), context.world_size, **settings)
    train(model, optimizer, range(STEPS))
    return gather_full_weights(model)


@pytest.mark.parametrize(
    ("kind", "ranks", "settings"),
    [
        ("words", 2, {}),
        ("pixels", 2, {}),
        ("words", 2, {"ns_form": "gram"}),
        ("words", 2, {"block_rows": 16}),
        pytest.param("pixels", 4, {}, marks=pytest.mark.slow),
    ],
)
def test_sharded_steps_match_one_process(pool: Pool, kind: str, ranks: int, settings: dict[str, Any]) -> None:
    """All ranks see the same batch, so that the mean of their gradients is the gradient."""
    model = only_matrices(kind)
    train(model, muon(model, **settings), range(STEPS))
    for found in pool.run(train_sharded, ranks, kind, settings):
        for name, parameter in model.named_parameters():
            assert torch.equal(found[name], parameter.detach()), name


def train_and_resume(context: Context) -> list[dict[str, torch.Tensor]]:
    """Take six steps without interruption, and three before and after a distributed checkpoint."""
    straight = sharded(make("words"), context.world_size)
    train(*straight, range(6))
    model, optimizer = sharded(make("words"), context.world_size)
    train(model, optimizer, range(3))
    weights, state = get_state_dict(model, optimizer)
    dcp.save({"model": weights, "optimizer": state}, checkpoint_id=context.tmp / "checkpoint")
    other, fresh = sharded(make("words", seed=1), context.world_size)
    weights, state = get_state_dict(other, fresh)
    dcp.load({"model": weights, "optimizer": state}, checkpoint_id=context.tmp / "checkpoint")
    set_state_dict(other, fresh, model_state_dict=weights, optim_state_dict=state)
    train(other, fresh, range(3, 6))
    return [gather_full_weights(straight[0]), gather_full_weights(other)]


def test_distributed_checkpoint_resumes_bitwise(pool: Pool) -> None:
    for straight, resumed in pool.run(train_and_resume, 2):
        assert all(torch.equal(straight[name], resumed[name]) for name in straight)


def save_or_resume(context: Context, folder: Path, steps: int) -> dict[str, torch.Tensor]:
    """Train and save a checkpoint, or load it if there are no steps. Then take one more step."""
    model, optimizer = sharded(only_matrices("pixels"), context.world_size)
    train(model, optimizer, range(steps))
    weights, state = get_state_dict(model, optimizer)
    (dcp.save if steps else dcp.load)({"model": weights, "optimizer": state}, checkpoint_id=folder)
    set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=state)
    train(model, optimizer, range(2, 3))
    return gather_full_weights(model)


@pytest.mark.parametrize("ranks", [1, 2])
def test_convolution_checkpoint_resumes_on_another_world_size(pool: Pool, tmp_path: Path, ranks: int) -> None:
    straight = pool.run(save_or_resume, ranks, tmp_path / "checkpoint", 2)[0]
    resumed = pool.run(save_or_resume, 3 - ranks, tmp_path / "checkpoint", 0)[0]
    assert all(torch.equal(straight[name], resumed[name]) for name in straight)


def count_all_to_alls(context: Context, together: int) -> tuple[int, dict[str, torch.Tensor]]:
    """Take one step on five matrices. Return the number of all-to-all calls and the weights."""
    torch.manual_seed(0)
    layers = [nn.Linear(16, 16, bias=False) for _ in range(5)]
    model, optimizer = sharded(nn.Sequential(nn.Embedding(11, 16), *layers, nn.Linear(16, 5)), context.world_size)
    exchange = mock.patch.object(dist, "all_to_all_single", wraps=dist.all_to_all_single)
    with mock.patch.object(muon_update, "BATCH_ELEMENTS", together), exchange as calls:
        train(model, optimizer, range(1))
    return calls.call_count, gather_full_weights(model)


def test_matrices_are_gathered_in_bounded_batches(pool: Pool) -> None:
    (often, one), (once, other) = (pool.run(count_all_to_alls, 2, together)[0] for together in (256, 1 << 24))
    assert (often, once) == (6, 2), "two matrices at a time for two ranks, one way and back"
    assert all(torch.equal(one[name], other[name]) for name in one)


def step_on_two_axes(_context: Context) -> list[str]:
    """Update matrices with each pair of placements, and return those whose result differs from one process's."""
    forget_meshes()
    mesh = init_device_mesh("cpu", (2, 2))
    cases = [
        ((13, 7), [Shard(0), Shard(1)]),
        ((13, 7), [Shard(0), Shard(0)]),
        ((12, 7), [packed_shard(0, 2), Shard(0)]),  # as FSDP shards a column-wise layer
        ((7, 18), [Shard(0), packed_shard(1, 3)]),
    ]
    torch.manual_seed(0)
    whole = [nn.Parameter(torch.randn(shape)) for shape, _ in cases]
    parts = []
    for parameter, (_, placements) in zip(whole, cases, strict=True):
        parameter.grad = torch.randn_like(parameter)
        parts.append(nn.Parameter(distribute_tensor(parameter.detach().clone(), mesh, placements, src_data_rank=None)))
        parts[-1].grad = distribute_tensor(parameter.grad, mesh, placements, src_data_rank=None)
    for parameters in (whole, parts):
        MuonAdamW([{"params": parameters, "algorithm": "muon", "lr": 0.1}]).step()
    gathered: list[Any] = parts
    return [
        str(part.placements)
        for part, parameter in zip(gathered, whole, strict=True)
        if not torch.equal(part.full_tensor(), parameter)
    ]


def test_matrices_sharded_along_two_axes_match_one_process(pool: Pool) -> None:
    assert pool.run(step_on_two_axes, 4) == [[]] * 4


def build_on_partial_sums(context: Context) -> str:
    """Make a weight a sum over the ranks, and return the error from building Muon."""
    forget_meshes()
    model = make("words")
    mesh = init_device_mesh("cpu", (context.world_size,))
    weight = DTensor.from_local(model.get_parameter("up.weight").detach(), mesh, [Partial()])
    model.get_submodule("up").weight = nn.Parameter(weight)
    with pytest.raises(ConfigError) as caught:
        muon(model)
    return str(caught.value)


def test_matrices_with_unknown_placements_are_refused(pool: Pool) -> None:
    first, other = pool.run(build_on_partial_sums, 2)
    assert other == first
    assert first.startswith("Muon cannot gather the sharded matrices of this model.")
    assert "next step: Use AdamW (in a recipe: optimizer.kind = 'adamw'), or shard the model in one of these" in first


def test_matrices_are_assigned_to_ranks_by_cost() -> None:
    assert assign_tasks([1, 5, 2, 2, 1], 2) == [1, 0, 1, 1, 0]
    assert assign_tasks([3], 4) == [0]
