"""A step whose gradients were summed without a rank that had died is not applied, and the error names that rank."""

from __future__ import annotations

import dataclasses
import signal
import threading
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore

import simulated_cuda
from ranks import Context, Fault, Pool, RankFailed
from support.small_runs import Net, batches, config, loss_fn, open_alone, open_rank
from trainingkit.cluster.groups import abort_collectives
from trainingkit.cluster.membership.liveness import PeerWatch
from trainingkit.core import outcome
from trainingkit.core.errors import PeerLost
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session import liveness
from trainingkit.trainer.session.liveness import LostRankHandler


@pytest.mark.parametrize("fails", [False, True])
def test_update_is_not_applied_after_a_rank_is_lost(tmp_path: Path, fails: bool) -> None:
    store, freed = HashStore(), threading.Event()
    peers = PeerWatch(store, 0, address="127.0.0.1", on_lost=lambda _rank: freed.set())
    other = PeerWatch(store, 1, address="127.0.0.1", on_lost=lambda _rank: None)

    def drop_peer_during_loss(model: Any, batch: Any) -> torch.Tensor:
        if kit.step_number == 1:
            other.close(failed=True)
            assert freed.wait(10)
            if fails:
                raise ValueError("what a collective that was ended says")
        return loss_fn(model, batch)

    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    session = dataclasses.replace(open_alone(tmp_path), peers=peers)
    data, before = batches(2), list[torch.Tensor]()
    with pytest.raises(PeerLost, match="Lost rank 1"), Kit(session, model, optimizer, config()) as kit:
        kit.step(drop_peer_during_loss, data[0])
        before += [parameter.detach().clone() for parameter in model.parameters()]
        kit.step(drop_peer_during_loss, data[1])
    assert all(torch.equal(a, b) for a, b in zip(before, model.parameters(), strict=True))
    peers.close()


def train_until_peer_lost(context: Context, folder: str) -> None:
    """Train over NCCL, which alone would wait minutes for a dead peer, and expect `PeerLost`."""
    device = torch.device("cuda", context.rank)
    torch.cuda.set_device(device)
    group = dist.new_group(backend="cpu:gloo,cuda:nccl")
    assert isinstance(group, dist.ProcessGroup)
    peers = PeerWatch(context.store, context.rank, address="127.0.0.1", on_lost=lambda _rank: abort_collectives(device))
    session = dataclasses.replace(open_rank(context, Path(folder)), device=device, group=group, peers=peers)
    model = Net().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        pytest.raises(PeerLost, match="Lost rank 1"),
        Kit(session, model, optimizer, config(run={"steps": 100})) as kit,
    ):
        for batch in kit.batches(batches(5, rank=context.rank)):
            context.at_step(kit.step_number)
            kit.step(loss_fn, batch)


def count_aborted_groups(context: Context) -> int:
    """Create an NCCL, a mixed and a Gloo group, report a lost rank, and return the number of aborts."""
    for backend in ("nccl", "cpu:gloo,cuda:nccl", "gloo"):
        dist.new_group(backend=backend)
    run = RunFolder(context.tmp)
    run.create()
    with simulated_cuda.trace() as traced:
        LostRankHandler(run, 0, torch.device("cuda", 0), deadline_s=None)(1)
    return len(traced.aborts)


@pytest.mark.gpu(simulated=True)
def test_every_nccl_group_is_aborted(pool: Pool) -> None:
    assert pool.run(count_aborted_groups, 1) == [2]


def test_lost_peer_does_not_mask_a_local_failure(tmp_path: Path) -> None:
    run = RunFolder(tmp_path)
    run.create()
    own = outcome.write_failure(run, 0, 7, ValueError("the root cause"))
    LostRankHandler(run, 0, torch.device("cpu"), deadline_s=None)(1)
    assert outcome.read(run) == {0: own}


def handle_lost_rank_with_hung_abort(_context: Context, run: RunFolder) -> None:
    with mock.patch.object(liveness, "abort_collectives", lambda _device: threading.Event().wait()):
        LostRankHandler(run, 0, torch.device("cpu"), deadline_s=0.01)(1)


def test_a_rank_that_hangs_in_the_abort_exits_and_leaves_its_outcome(pool: Pool, tmp_path: Path) -> None:
    run = RunFolder(tmp_path)
    run.create()
    with pytest.raises(RankFailed) as caught:
        pool.run(handle_lost_rank_with_hung_abort, 1, run)
    assert caught.value.exited == {0: 1}
    assert "Lost rank 1" in repr(outcome.read(run)[0])


@pytest.mark.gpu(2)
def test_under_nccl_a_killed_rank_is_named_within_seconds(pool: Pool, tmp_path: Path) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(train_until_peer_lost, 2, str(tmp_path), faults=[Fault(1, 3, "kill")], grace_s=30, deadline_s=90)
    assert caught.value.died == {1: signal.SIGKILL}
    assert list(caught.value.results) == [0]
