"""Collectives end after a cut even if Gloo stays blocked, as it does when a message has arrived only in part."""

import contextlib
import gc

import pytest
import torch
import torch.distributed as dist
from torch import nn

from trainingkit.cluster.groups import GROUP_SOCKETS, forget_groups, is_interruptible, new_group
from trainingkit.cluster.messages import all_gather_json, broadcast_row, start_all_reduce
from trainingkit.cluster.network import connect_detached_group
from trainingkit.core.errors import PeerLost
from trainingkit.exchange.communicator import Communicator, PendingWork
from trainingkit.sync.build import build_sync
from trainingkit.sync.control import ControlSum, RowExchange
from trainingkit.sync.gradients.step_ddp import StepDDP, wrap_in_ddp
from trainingkit.sync.local_steps.merge_optimizers import average


def exchange_one_value(channel):
    channel.start([1.0])
    return channel.finish()


SMALL_COLLECTIVES = {
    "control sum": lambda group: exchange_one_value(ControlSum(group, 1)),
    "rows": lambda group: exchange_one_value(RowExchange(group, 1)),
    "json": lambda group: all_gather_json("text", group),
    "all-reduce": lambda group: start_all_reduce(torch.ones(1), group).wait(),
    "broadcast": lambda group: broadcast_row(torch.ones(1), group, 1),
    "average": lambda group: average([torch.ones(1)], group, torch.device("cpu")),
}


def make_exchange(kind, group):
    """Return a function that runs one exchange and returns its result."""
    if kind in SMALL_COLLECTIVES:
        return lambda: SMALL_COLLECTIVES[kind](group)
    if kind == "all-gather":
        communicator, rows = Communicator(group), torch.zeros(group.size(), 8, dtype=torch.uint8)
        return lambda: PendingWork(communicator.all_gather(rows, rows[0].clone())).wait()
    torch.manual_seed(0)
    model = nn.Linear(64, 64)
    ddp = wrap_in_ddp(model, group, bucket_mb=None, kind=StepDDP)
    sync = build_sync(ddp, kind)

    def exchange():
        assert isinstance(ddp, StepDDP)
        torch.manual_seed(1 + group.rank())
        sync.begin()
        ddp.backward(ddp(torch.randn(4, 64)).square().sum())
        return model.weight.grad

    def exchange_and_close():
        with contextlib.closing(sync):
            return exchange()

    for _ in range(3):  # the first exchange blocks to gather the ranks' weights
        exchange()
        sync.commit()
        model.zero_grad()
    return exchange_and_close


def abandon_exchange(context, kind):
    """Interrupt an exchange on rank 0 and destroy its group, before the other rank starts the same exchange."""
    group = new_group([0, 1], 600)  # its sockets are not recorded, so Gloo does not notice the cut
    forget_groups()
    GROUP_SOCKETS.reset()
    try:
        exchange = make_exchange(kind, group)
        dist.barrier()
        GROUP_SOCKETS.reset()
        if context.rank == 0:
            GROUP_SOCKETS.cut()
            with pytest.raises(PeerLost if kind == "control sum" else RuntimeError, match="in the middle of a message"):
                exchange()
            GROUP_SOCKETS.reset()
            dist.destroy_process_group(group)
            del exchange, group
            gc.collect()
            dist.barrier()
        else:
            dist.barrier()
            exchange()
        dist.barrier()
    finally:
        GROUP_SOCKETS.reset(enabled=False)


@pytest.mark.parametrize("kind", ["none", "auto", "all-gather", *SMALL_COLLECTIVES])
def test_interrupted_collective_raises_and_the_process_group_can_be_discarded(pool, kind):
    pool.run(abandon_exchange, 2, kind)


def discard_a_group_without_waiting(context):
    group = new_group([0, 1], 600)
    forget_groups()
    GROUP_SOCKETS.reset()
    try:
        if context.rank == 0:
            ControlSum(group, 1).start([1.0])
            late = start_all_reduce(torch.ones(1), group)
            GROUP_SOCKETS.reset()
            with pytest.raises(RuntimeError, match="in the middle of a message"):
                late.wait()
            dist.destroy_process_group(group)
            del group
            gc.collect()
            dist.barrier()
        else:
            dist.barrier()
            assert exchange_one_value(ControlSum(group, 1)) == [2.0]
            start_all_reduce(torch.ones(1), group).wait()
        dist.barrier()
    finally:
        GROUP_SOCKETS.reset(enabled=False)


def test_abandoned_collectives_block_neither_a_later_wait_nor_the_groups_destructor(pool):
    pool.run(discard_a_group_without_waiting, 2)


def test_the_group_of_a_download_is_not_interrupted(monkeypatch):
    group = connect_detached_group(dist.HashStore(), 0, 1, connect_s=60, timeout_s=60)
    monkeypatch.setattr(GROUP_SOCKETS, "enabled", True)
    assert not is_interruptible(group, torch.ones(1))


def average_with_and_without_hook(context):
    stock = make_exchange("none", context.group)()
    GROUP_SOCKETS.reset()
    try:
        torch.testing.assert_close(make_exchange("none", context.group)(), stock, rtol=0, atol=0)
    finally:
        GROUP_SOCKETS.reset(enabled=False)


def test_the_interruptible_all_reduce_equals_ddp_bitwise(pool):
    pool.run(average_with_and_without_hook, 3)
