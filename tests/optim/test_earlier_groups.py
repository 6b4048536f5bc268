"""What a script stored of `trainingkit.muon` with groups by dimension loads into the groups by role."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from ranks import Context, Pool
from trainingkit.optim.earlier_groups import earlier_optimizer
from trainingkit.optim.muon_adamw import MuonAdamW
from trainingkit.sync.resume.rank_states import rank_entries

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)")


class Experts(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.down_proj = nn.Parameter(torch.randn(2, 8, 8))

    def forward(self, x: Tensor) -> Tensor:
        return x @ self.down_proj.sum(0)


class Net(nn.Module):
    """The two tables have the same shape, and change places in the optimizer."""

    def __init__(self, has_experts: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.positions = nn.Embedding(6, 8)
        self.words = nn.Embedding(6, 8)
        self.hidden = nn.Linear(8, 8)
        self.experts = Experts() if has_experts else nn.Identity()

    def get_output_embeddings(self) -> nn.Module:
        return self.words

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.hidden(self.words(tokens) + self.positions.weight)
        return (self.experts(hidden) @ self.words.weight.T).square().mean()


def by_dimension(net: Net) -> MuonAdamW:
    others = [net.positions.weight, net.words.weight, *net.experts.parameters()]
    groups = [
        {"params": [net.hidden.weight], "algorithm": "muon", "lr": 0.05, "ns_form": "gram", "block_rows": None},
        {"params": others, "algorithm": "adamw", "lr": 0.025, "weight_decay": 0.1},
        {"params": [net.hidden.bias], "algorithm": "adamw", "lr": 0.025, "weight_decay": 0.0},
    ]
    return MuonAdamW(groups)


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer, seed: int) -> None:
    model(torch.randint(6, (4, 6), generator=torch.Generator().manual_seed(seed))).backward()
    optimizer.step()
    optimizer.zero_grad()


def states_by_name(net: Net, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    return copy.deepcopy({name: optimizer.state[parameter] for name, parameter in net.named_parameters()})


def assert_converted(found: dict[str, Any], stored: dict[str, Any]) -> None:
    moved = {name: {"momentum_buffer": state["exp_avg"]} for name, state in stored.items() if "experts" in name}
    torch.testing.assert_close(found, stored | moved, rtol=0, atol=0)


def resume_local_steps(context: Context, has_experts: bool) -> None:
    net = Net(has_experts)
    optimizer = by_dimension(net)
    model = DistributedDataParallel(net)
    sync = tk.compress(model, "every(3)|none", optimizer=optimizer)
    take_step(model, optimizer, context.rank)
    expected = states_by_name(net, optimizer)
    saved = copy.deepcopy(sync.state_dict())
    sync.close()
    for (entry,) in rank_entries(saved).values():
        del entry["optimizer"]["group_sizes"]

    for _ in range(2):  # The second pass loads today's format, which must not be converted again.
        net = Net(has_experts)
        optimizer = tk.muon(net)
        sync = tk.compress(DistributedDataParallel(net), "every(3)|none", optimizer=optimizer)
        sync.load_state_dict(saved)
        assert_converted(states_by_name(net, optimizer), expected)
        saved = copy.deepcopy(sync.state_dict())
        sync.close()


@pytest.mark.parametrize("has_experts", [False, True])
def test_each_rank_gets_its_own_state_back_under_local_steps(pool: Pool, has_experts: bool) -> None:
    pool.run(resume_local_steps, 2, has_experts)


@pytest.mark.parametrize("has_experts", [False, True])
def test_a_distributed_checkpoint_loads(tmp_path: Path, has_experts: bool) -> None:
    net = Net(has_experts)
    stored = by_dimension(net)
    take_step(net, stored, 0)
    dcp.save({"optimizer": get_optimizer_state_dict(net, stored)}, checkpoint_id=tmp_path, no_dist=True)

    optimizer = tk.muon(net)
    reader = earlier_optimizer(optimizer) if has_experts else optimizer
    state = {"optimizer": get_optimizer_state_dict(net, reader)}
    dcp.load(state, checkpoint_id=tmp_path, no_dist=True)
    set_optimizer_state_dict(net, reader, state["optimizer"])
    if has_experts:
        optimizer.load_state_dict(reader.state_dict())

    assert_converted(states_by_name(net, optimizer), states_by_name(net, stored))
    settings = [(group["algorithm"], group["lr"], group["weight_decay"]) for group in optimizer.param_groups]
    assert settings == [("muon", 0.05, 0.1), ("adamw", 0.025, 0.1), ("adamw", 0.025, 0.0)]
    take_step(net, optimizer, 1)
