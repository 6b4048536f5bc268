"""What two ranks do not wait for. A test holds one rank back, so an unwanted wait ends in a timeout."""

from __future__ import annotations

import copy
import datetime
import socket
from collections.abc import Iterable
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import trainingkit as tk
from ranks import Context, Pool
from support.compressed_models import INT4, compressed, wrapped
from support.operator_log import OperatorLog
from support.small_runs import Net, batches, config, loss_fn, open_rank, samples
from trainingkit.cluster import groups
from trainingkit.cluster.network import borrowed_socket
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.timing import WireMeter
from trainingkit.sync.alignment import BufferBroadcast
from trainingkit.trainer.callbacks import StepMetrics
from trainingkit.trainer.kit import Kit

BUCKETS = 40


def new_group() -> dist.ProcessGroup:
    return dist.new_group(backend="gloo", timeout=datetime.timedelta(seconds=30))


def message(value: int) -> torch.Tensor:
    return torch.full((8,), value, dtype=torch.uint8)


def answer_after_the_last_bucket(context: Context, collective: str) -> None:
    group = new_group()
    if context.rank == 1:
        for number in range(BUCKETS):
            received = message(255)
            dist.recv(received, 0, group)
            assert torch.equal(received, message(number))
        for number in range(BUCKETS):
            dist.send(message(100 + number), 0, group)
        return
    meter = WireMeter()
    start = getattr(Communicator(group, meter), collective)
    rows = torch.zeros(BUCKETS, 2, 8, dtype=torch.uint8)
    shape = (2, 1) if collective == "all_to_all" else (1,)
    for work in [start(rows[number], message(number).repeat(shape)) for number in range(BUCKETS)]:
        work.wait()
    assert rows[:, :, 0].tolist() == [[number, 100 + number] for number in range(BUCKETS)]
    assert [transfer.sent_bytes for transfer in meter.take()] == [8] * BUCKETS


@pytest.mark.parametrize("collective", ["all_gather", "all_to_all"])
def test_all_buckets_are_sent_before_the_first_is_answered(pool: Pool, collective: str) -> None:
    pool.run(answer_after_the_last_bucket, 2, collective)


def list_backward_collectives(context: Context) -> list[str]:
    class Branches(nn.ModuleList):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self[context.rank](x).sum()

    model = Branches(nn.Linear(4, 1) for _ in range(3))
    ddp = wrapped(model)
    with compressed(ddp), OperatorLog() as log:
        ddp(torch.ones(4)).backward()
    assert [None if layer.bias.grad is None else layer.bias.grad.item() for layer in model] == [0.5, 0.5, None]
    return [name for name in log.names if name.startswith("c10d::all")]


def test_used_parameters_are_found_without_a_ring_all_reduce(pool: Pool) -> None:
    assert pool.run(list_backward_collectives, 2) == [["c10d::allgather_"]] * 2


def run_forward_ahead(context: Context, channels: int) -> None:
    model = nn.BatchNorm1d(channels)
    model.register_buffer("mask", torch.ones(2 * channels))
    reference = wrapped(copy.deepcopy(model))
    ddp = wrapped(model, process_group=new_group())
    torch.manual_seed(context.rank)
    with compressed(ddp):
        for step, x in enumerate(torch.randn(6, 4, channels)):
            reference(x).sum().backward()
            if step > 3 and context.rank == 1:
                dist.barrier()
            loss = ddp(x).sum()
            if step > 3 and context.rank == 0:
                dist.barrier()
            loss.backward()
            torch.testing.assert_close(ddp.state_dict(), reference.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("channels", [3, 2000])
def test_buffers_equal_those_of_ddp_although_rank_0_does_not_wait(pool: Pool, channels: int) -> None:
    pool.run(run_forward_ahead, 2, channels)


def change_buffers(context: Context, device: str) -> None:
    def change(buffers: dict[str, torch.Tensor], step: int, rank: int) -> None:
        buffers["flags"][step % 3] = bool((step + rank) % 2)
        buffers["mean"] += 1 + rank
        buffers["count"] += 1
        if (step, rank) in ((4, 1), (6, 0)):
            buffers["mask"].data[step] = 0
        if step == 8:
            buffers["mean"] = torch.full((3, 5), 1.0 + rank, device=device).T

    initial = {"flags": torch.ones(3).bool(), "mask": torch.ones(5000), "mean": torch.ones(3), "count": torch.tensor(0)}
    own = {name: buffer.to(device) for name, buffer in initial.items()}
    expected = copy.deepcopy(own)
    group = new_group()
    broadcast = BufferBroadcast()
    for step in range(12):
        change(own, step, context.rank)
        change(expected, step, 0)
        broadcast(own, group)
        assert all(torch.equal(own[name].cpu(), expected[name].cpu()) for name in own), step
    copy.deepcopy(broadcast)(own, group)
    if context.rank == 0:
        broadcast(own, group)
        return
    with pytest.raises(ConfigError, match="models of rank 0 and rank 1 differ"):
        broadcast(own | {"mean": torch.ones(1, device=device)}, group)


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_both_ranks_get_the_buffers_of_rank_0_after_any_change(pool: Pool, device: str) -> None:
    pool.run(change_buffers, 2, device)


def take_streamed_steps_in_turn(context: Context, folder: Path) -> tuple[dict[str, torch.Tensor], ...]:
    class Losses(tk.Callback):
        def on_step_end(self, _kit: object, metrics: StepMetrics) -> None:
            losses.append(torch.tensor([metrics.loss, metrics.local_loss]))

    losses: list[torch.Tensor] = []
    torch.manual_seed(1)
    model = Net(0.0, norm=True)
    settings = config(sync={"codec": f"every(2, fragments=2, tau=1)|{INT4}"}, run={"steps": 8, "log_every": 1})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    turns = new_group()
    with Kit(open_rank(context, folder), model, optimizer, settings, callbacks=[Losses()]) as kit:
        for step, batch in enumerate(batches(7, 4, rank=context.rank)):
            is_first = step % 2 == context.rank
            if step > 2 and not is_first:
                dist.barrier(turns)
            kit.step(loss_fn, batch)
            if step > 2 and is_first:
                dist.barrier(turns)
        trained = copy.deepcopy(dict(model.named_buffers()))
        kit.evaluate(batches(1), loss_fn)
        evaluated = copy.deepcopy(dict(model.named_buffers()))
    means = torch.stack(losses) / 2
    dist.all_reduce(means, group=turns)
    torch.testing.assert_close(means[1:, 0], means[:-1, 1])
    return trained, evaluated


def test_a_streamed_step_ends_before_the_other_rank_begins_it(pool: Pool, tmp_path: Path) -> None:
    (trained, evaluated), (_, other_evaluated) = pool.run(take_streamed_steps_in_turn, 2, tmp_path)
    assert trained
    torch.testing.assert_close([evaluated, other_evaluated], [trained] * 2, rtol=0, atol=0)


def read_batches_in_turn(context: Context, folder: Path) -> None:
    def shrink(items: list[object], loader: Iterable[object]) -> int:
        return len([items.pop() for _ in kit.batches(loader)])

    model = Net(0.0, norm=False)
    turns = new_group()
    data = samples(48)
    divided = DataLoader(data, 6, sampler=DistributedSampler(data, 2, context.rank))
    loaders = [batches(4 + context.rank), DataLoader(data, 6 + 6 * context.rank, shuffle=True), divided]
    with Kit(open_rank(context, folder), model, torch.optim.SGD(model.parameters(), lr=0.1), config()) as kit:
        for loader in loaders:
            count = 0
            for _ in kit.batches(loader):
                count += 1
                if count == (4, 1)[context.rank]:
                    dist.barrier(turns)
            assert count == 4
        items = list(batches(4))
        with pytest.raises(DataError, match=r"kit.batches\(iter\(loader\)\)"):
            shrink(items, items)
        items = list(batches(4))
        assert shrink(items, iter(items)) == 2


def test_ranks_agree_once_on_the_length_of_a_pass(pool: Pool, tmp_path: Path) -> None:
    pool.run(read_batches_in_turn, 2, tmp_path)


def measure_send_buffer(context: Context) -> int:
    group = groups.new_group([0, 1], 30.0)
    communicator = Communicator(group)
    for size in (8, 10_000, 8):
        rows = torch.zeros(2, size, dtype=torch.uint8)
        communicator.all_gather(rows, rows[context.rank]).wait()
    sizes = []
    for entry in groups.sockets_of(group):
        with borrowed_socket(*entry) as connection:
            sizes.append(connection.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF))
    return min(sizes)


def test_the_socket_has_room_for_many_buckets(pool: Pool) -> None:
    assert min(pool.run(measure_send_buffer, 2)) >= 24 * 10_000
