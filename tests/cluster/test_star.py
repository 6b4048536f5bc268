"""In a tunnel, small collectives go through one root: their results, their traffic, and lost peers."""

from __future__ import annotations

import contextlib
import functools
import math
import operator
import random
import socket
import struct
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from trainingkit.cluster import groups, star
from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.cluster.messages import all_gather_json, all_gather_rows, broadcast_json
from trainingkit.cluster.network import borrowed_socket, open_sockets
from trainingkit.cluster.transfer import send_bytes
from trainingkit.core.background import in_background
from trainingkit.core.errors import PeerLost
from trainingkit.sync.alignment import same_on_all_ranks
from trainingkit.sync.control import ControlSum, RowExchange, max_over_ranks, round_timings
from trainingkit.trainer.state.control import Control, ControlChannel

RANKS = 4
ORDER_SENSITIVE = (1e16, 1.0, -1e16, 1.0)


@contextlib.contextmanager
def tunneled_group(context, hub_rank):
    """Yield a new group and its sockets, with an agent that places each rank on a host of its own."""
    agent = SimpleNamespace(ip=context.rank, state=lambda: SimpleNamespace(hub_ip=hub_rank))
    before = open_sockets()
    GROUP_SOCKETS.reset()
    try:
        with groups.connecting_within(60.0):
            group = groups.new_group(range(RANKS), 120.0)
        dist.barrier(context.group)  # No rank may cut a connection that another is still setting up.
        with mock.patch.object(star, "active_agent", lambda: agent):
            yield group, open_sockets() - before
    finally:
        GROUP_SOCKETS.reset(enabled=False)


def noise(rank):
    return random.Random(rank).randbytes(70_000)


def all_collectives(context, hub_rank):
    rank = context.rank
    with tunneled_group(context, hub_rank) as (group, _):
        first, second, rows = ControlSum(group, 3), ControlSum(group, 1), RowExchange(group, 2)
        first.start([ORDER_SENSITIVE[rank], 0.1 * rank, math.inf if rank else 0.0])
        second.start([rank])
        rows.start([2**40 + rank, 0.5])
        incompressible = all_gather_rows(torch.frombuffer(bytearray(noise(rank)), dtype=torch.uint8), group)
        return {
            "second": second.finish(),
            "first": first.finish(),
            "rows": rows.finish(),
            "noise": [row.numpy().tobytes() == noise(each) for each, row in enumerate(incompressible)],
            "max": max_over_ranks(group, [-rank, rank / 3, -math.inf]),
            "json": all_gather_json("x" * 900 * rank, group),
            "broadcast": broadcast_json({"from": rank}, group, src=1),
            "bytes": bytes(send_bytes(noise(rank), group, source=3, inline_bytes=64)) == noise(3),
            "same": [same_on_all_ranks("ab", group), same_on_all_ranks(f"{rank // 3}b", group)],
        }


@pytest.mark.parametrize("hub_rank", [2, None])
def test_results_are_those_of_a_reduction_in_rank_order(pool, hub_rank):
    in_order = functools.partial(functools.reduce, operator.add)
    expected = {
        "second": [6.0],
        "first": [in_order(ORDER_SENSITIVE), in_order(0.1 * rank for rank in range(RANKS)), math.inf],
        "rows": [[2**40 + rank, 0.5] for rank in range(RANKS)],
        "noise": [True] * RANKS,
        "max": [0.0, 1.0, -math.inf],
        "json": ["x" * 900 * rank for rank in range(RANKS)],
        "broadcast": {"from": 1},
        "bytes": True,
        "same": [True, False],
    }
    assert pool.run(all_collectives, RANKS, hub_rank) == [expected] * RANKS


def received_bytes(sockets):
    """Return the kernel's count `tcpi_bytes_received` of each TCP socket."""
    counts = []
    for entry in sorted(sockets):
        with contextlib.suppress(OSError), borrowed_socket(*entry) as each:
            counts += struct.unpack_from("Q", each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136), 128)
    return counts


def bytes_from_each_peer(context, hub_rank):
    """Send the control row of a run with 64 ranks, in which these four fill their nine slots."""
    speeds = [random.random() if slot // 9 == context.rank else 0.0 for slot in range(9 * 64)]
    with tunneled_group(context, hub_rank) as (group, sockets):
        channel = ControlChannel(group, speeds=len(speeds))

        def step():
            channel.start(Control(weight=1.0, speeds=speeds))
            channel.wait()
            dist.barrier(context.group)
            counts = received_bytes(sockets)
            dist.barrier(context.group)
            return counts

        before, after = step(), step()
    return [now - then for then, now in zip(before, after, strict=True) if now > then]


@pytest.mark.parametrize(("hub_rank", "root"), [(2, 2), (None, 0)])
def test_each_rank_exchanges_a_few_hundred_bytes_with_the_root_only(pool, hub_rank, root):
    counts = pool.run(bytes_from_each_peer, RANKS, hub_rank)
    assert [len(each) for each in counts] == [RANKS - 1 if rank == root else 1 for rank in range(RANKS)]
    assert max(map(max, counts)) < 500, "the row has 4,696 bytes"


def sum_while_the_root_is_busy(context):
    with tunneled_group(context, 0) as (group, _):
        control = ControlSum(group, 1)
        control.start([1.0])
        if context.rank == 0:
            dist.barrier(context.group)  # The others get here only once they have their sums.
        sums = control.finish()
        if context.rank != 0:
            dist.barrier(context.group)
        return sums


def test_the_root_replies_while_its_training_thread_is_busy(pool):
    assert pool.run(sum_while_the_root_is_busy, RANKS) == [[4.0]] * RANKS


def sum_without(context, lost_rank):
    """The root is rank 2. The lost rank cuts its connections instead of sending, and everyone stays alive."""
    with tunneled_group(context, 2) as (group, _):
        max_over_ranks(group, [0.0])
        dist.barrier(context.group)
        if context.rank == lost_rank:
            GROUP_SOCKETS.cut()
        with pytest.raises(PeerLost, match="Lost the connection to another rank") as caught:
            max_over_ranks(group, [0.0])
        dist.barrier(context.group)
        return "Timed out" in caught.value.found


@pytest.mark.parametrize("lost_rank", [1, 2])
def test_a_lost_peer_ends_the_wait_on_all_ranks(pool, lost_rank):
    assert pool.run(sum_without, RANKS, lost_rank) == [False] * RANKS


def cut_while_waiting(context):
    with tunneled_group(context, 0) as (group, _):
        if context.rank < 2:  # The other ranks never send their rows.
            control = ControlSum(group, 1)
            control.start([1.0])
            waiting = in_background(control.finish, name="waiting")
            GROUP_SOCKETS.cut()
            assert isinstance(waiting.exception(60.0), PeerLost)
        dist.barrier(context.group)


def test_cutting_the_sockets_ends_the_wait(pool):
    pool.run(cut_while_waiting, RANKS)


def test_round_timings_keeps_whole_numbers_and_four_digits():
    exact = [0.0, -1.0, 2.0**52 + 1, math.inf]
    assert round_timings(exact) == exact
    timings = [random.lognormvariate(0, 9) for _ in range(100)]
    assert round_timings(timings) == pytest.approx(timings, rel=2**-13, abs=0)
    assert math.isnan(round_timings([math.nan])[0])
