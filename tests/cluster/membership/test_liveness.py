"""Ranks learn immediately which peer died, even while blocked in a wait that cannot detect it, as with NCCL."""

from __future__ import annotations

import json
import os
import signal
import socket
import threading

import psutil
import pytest
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore

from ranks import Context, Fault, Pool, RankFailed
from ranks.polling import until
from trainingkit.cluster.interface import own_address
from trainingkit.cluster.membership.liveness import STORE_KEY, PeerWatch
from trainingkit.core.errors import PeerLost, StepError

LOCAL = own_address("")


def wait_for_peer_loss(context: Context, leaves_a_child: bool) -> str:
    """Block until the liveness monitor interrupts the wait, and return the error from `check`."""
    freed = f"freed/{context.rank}"
    watch = PeerWatch(
        context.store,
        context.rank,
        address=LOCAL,
        on_lost=lambda _rank: context.store.set(freed, ""),
    )
    gate = context.tmp / "gate"
    if leaves_a_child and context.rank == 1:
        os.mkfifo(gate)
        if os.fork() == 0:
            signal.alarm(20)
            os.open(gate, os.O_RDONLY)
            os._exit(0)
    dist.barrier()
    context.at_step(0)
    context.store.wait([freed])
    if leaves_a_child and context.rank == 0:
        os.close(os.open(gate, os.O_WRONLY))
    with pytest.raises(PeerLost) as caught, watch.translate_errors():
        raise ValueError("what came of it")
    return str(caught.value)


@pytest.mark.parametrize(("lost", "leaves_a_child"), [(0, False), (1, False), (1, True), (2, False)])
def test_surviving_ranks_report_which_rank_died(pool: Pool, lost: int, leaves_a_child: bool) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(wait_for_peer_loss, 3, leaves_a_child, faults=[Fault(lost, 0, "kill")], deadline_s=20)
    assert caught.value.died == {lost: signal.SIGKILL}
    heard = caught.value.results
    assert sorted(heard) == [rank for rank in range(3) if rank != lost]
    assert all(text.startswith(f"Lost rank {lost}: ") for text in heard.values()), heard


def exit_in_order(context: Context, order: list[int]) -> int | None:
    """Let the ranks exit normally one after the other, while one is paused for a while."""
    watch = PeerWatch(context.store, context.rank, address=LOCAL, on_lost=lambda _rank: None)
    pids: list[int] = [0] * 3
    dist.all_gather_object(pids, os.getpid())
    if context.rank == 0:
        stopped = psutil.Process(pids[2])
        stopped.suspend()
        while stopped.status() != psutil.STATUS_STOPPED:
            pass
        watch.check()
        stopped.resume()
    for rank in order:
        dist.barrier()
        if rank == context.rank:
            watch.close()
    dist.barrier()
    watch.close()
    return watch.lost


@pytest.mark.parametrize("order", [[0, 1, 2], [2, 1, 0]])
def test_slow_ranks_and_staggered_exits_are_not_failures(pool: Pool, order: list[int]) -> None:
    assert pool.run(exit_in_order, 3, order) == [None] * 3


def test_unknown_connection_is_rejected() -> None:
    store = HashStore()
    first = PeerWatch(store, 0, address=LOCAL, on_lost=lambda _rank: None)
    address, port = json.loads(store.get(STORE_KEY))[:2]
    with socket.create_connection((address, port)) as stranger:
        stranger.sendall(bytes(22))
        assert stranger.recv(1) == b""
    second = PeerWatch(store, 1, address=LOCAL, on_lost=lambda _rank: None)
    second.close()
    first.close()
    assert first.lost is None and second.lost is None


def test_closed_connection_is_reopened_without_a_failure() -> None:
    """A proxy may close idle connections. The ranks reconnect, and still detect a later failure."""
    store, told = HashStore(), threading.Event()
    first = PeerWatch(store, 0, address=LOCAL, on_lost=lambda _rank: told.set())
    second = PeerWatch(store, 1, address=LOCAL, on_lost=lambda _rank: None)
    (idle,) = second._connections
    idle.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
    until(lambda: second._connections and idle not in second._connections, deadline_s=10, what="a new connection")
    assert first.lost is None and second.lost is None
    second.close(failed=True)
    assert told.wait(10) and first.lost == 1
    first.close()


def test_unrelated_errors_are_not_translated() -> None:
    store, told = HashStore(), threading.Event()
    watch = PeerWatch(store, 0, address=LOCAL, on_lost=lambda _rank: told.set())
    with pytest.raises(ValueError, match="own"), watch.translate_errors():
        raise ValueError("the script's own")
    PeerWatch(store, 1, address=LOCAL, on_lost=lambda _rank: None).close(failed=True)
    assert told.wait(10)
    with pytest.raises(StepError, match="alike"), watch.translate_errors():
        raise StepError("ranks fail alike")
    watch.close()
