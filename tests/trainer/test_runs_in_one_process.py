"""One process can hold several runs, in sequence or together, and reuse the script's process group."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

import trainingkit as tk
from ranks.context import Context
from support.ports import reserve_port
from trainingkit.trainer.session import session


def open_kit(folder: Path, seed: int) -> Any:
    """Attach a `Kit` to a small model that is the same on all ranks."""
    torch.manual_seed(seed)
    model = nn.Linear(4, 4)
    settings = {"run": {"steps": 2, "threads": 1, "folder": str(folder)}, "sync": {"codec": "none"}}
    return tk.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), settings)


def take_step(kit: Any, rank: int) -> float:
    """Take one step on rank-specific data, and return the sum of the weights."""
    kit.step(lambda module, x: module(x).square().mean(), torch.full((2, 4), 1.0 + rank))
    return sum(float(weights.detach().double().sum()) for weights in kit.model.parameters())


def train_in_the_scripts_group(context: Context) -> tuple[list[int], list[float], float]:
    """Train two overlapping runs and then a third, and all-reduce on the script's process group afterwards."""
    with open_kit(context.tmp / "one", 0) as one, open_kit(context.tmp / "two", 1) as two:
        place = [one.rank, one.session.place.local_rank, one.session.place.local_world_size]
        sums = [take_step(kit, context.rank) for kit in (one, two, one)]
        one.close()
        sums.append(take_step(two, context.rank))
    with open_kit(context.tmp / "three", 0) as three:
        sums += [take_step(three, context.rank) for _ in range(2)]
    total = torch.ones(1)
    dist.all_reduce(total, group=context.group)
    return place, sums, total.item()


def test_attach_uses_an_existing_process_group(pool: Any) -> None:
    found = pool.run(train_in_the_scripts_group, 2)
    assert [place for place, _, _ in found] == [[0, 0, 2], [1, 1, 2]]
    sums = [each for _, each, _ in found]
    assert sums[0] == sums[1], "ranks hold the same model"
    assert sums[0][-2:] == sums[0][:3:2], "the third run repeats the first"
    assert [total for _, _, total in found] == [2.0, 2.0]


def train_after_a_solo_run(context: Context) -> float:
    """Take one step as if rank 0 had already opened one more session than rank 1."""
    if context.rank == 0:
        next(session._OPENED)
    with open_kit(context.tmp / "run", 0) as kit:
        return take_step(kit, context.rank)


def test_ranks_may_have_opened_different_numbers_of_sessions(pool: Any) -> None:
    first, second = pool.run(train_after_a_solo_run, 2)
    assert first == second


def train_twice(context: Context) -> list[float]:
    """Train two runs after a failed one, with rank 0 serving the store as under srun. Then reuse its port."""
    with pytest.raises(ZeroDivisionError), open_kit(context.tmp / "failed", 0):
        raise ZeroDivisionError
    if context.rank == 0:
        (context.tmp / "port").write_text(str(reserve_port()))
    dist.barrier()
    dist.destroy_process_group()
    place = {"RANK": context.rank, "WORLD_SIZE": 2, "MASTER_ADDR": "127.0.0.1"}
    os.environ.update({name: str(value) for name, value in place.items()})
    os.environ["MASTER_PORT"] = (context.tmp / "port").read_text()
    sums = []
    for name in ("one", "two"):
        with open_kit(context.tmp / name, 0) as kit:
            sums += [take_step(kit, context.rank) for _ in range(2)]
        assert not dist.is_initialized()
        dist.init_process_group("gloo")
        dist.barrier()
        dist.destroy_process_group()
    return sums


def test_two_runs_can_use_the_same_rendezvous_port(pool: Any) -> None:
    found = pool.run(train_twice, 2)
    assert found[0] == found[1]
    assert found[0][:2] == found[0][2:]
