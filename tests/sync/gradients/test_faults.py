"""A dead rank, a failing exchange stage and a closed synchronizer each raise promptly instead of hanging."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from ranks import Context, Pool, RankFailed
from support.compressed_models import INT4, batch, compressed, loss_of, net, train, wrapped
from trainingkit.core.errors import PeerLost, StepError
from trainingkit.sync.build import build_sync
from trainingkit.sync.control import detect_lost_peers

FATAL_STEP = 3


def kill_peer_during_exchange(context: Context, stage: int) -> dict[str, Any]:
    """Kill the last rank between two stages of a bucket's exchange. The others return their errors."""
    others = set(threading.enumerate())  # of an earlier test's model that is not collected yet
    ddp = wrapped(net())
    sync: Any = build_sync(ddp, INT4)
    dies = context.rank == context.world_size - 1
    train(ddp, context, range(FATAL_STEP))
    if dies:
        _die_at(sync, stage)
    begin = time.monotonic()
    found: dict[str, Any] = {}
    try:
        with detect_lost_peers():
            loss_of(ddp, batch(FATAL_STEP, context.rank)).backward()
    except PeerLost as error:
        found = {"text": str(error), "seconds": time.monotonic() - begin}
    try:
        with detect_lost_peers():
            loss_of(ddp, batch(FATAL_STEP + 1, context.rank)).backward()
    except Exception as error:
        found["later"] = type(error).__name__
    sync.close()
    found["threads"] = [t.name for t in set(threading.enumerate()) - others if t.name.startswith("exchange")]
    (context.tmp / f"rank-{context.rank}").write_text(repr(found))
    return found


def _die_at(sync: Any, stage: int) -> None:
    """Die in a stage of the first bucket. Later buckets are withheld, or a peer could complete the step first."""
    put = sync.gradients._queue.put

    def put_with_fatal_stage(stages: Any, done: Any) -> None:
        stages = list(stages)
        stages[stage] = lambda: os.kill(os.getpid(), signal.SIGKILL)
        sync.gradients._queue.put = lambda stages, done: None
        put(stages, done)

    sync.gradients._queue.put = put_with_fatal_stage


@pytest.mark.parametrize(("ranks", "stage"), [(2, 0), (2, 1), (3, 0), (3, 1), (3, 2)])
@pytest.mark.long_variants
def test_a_rank_that_dies_in_an_exchange_is_noticed_at_once(pool: Pool, ranks: int, stage: int) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(kill_peer_during_exchange, ranks, stage, grace_s=20.0)
    assert caught.value.died == {ranks - 1: signal.SIGKILL}
    assert not caught.value.stuck
    assert sorted(caught.value.results) == list(range(ranks - 1))
    for found in caught.value.results.values():
        assert found["text"].startswith("Lost the connection to another rank.")
        assert "`trainingkit resume RUN`, or start your own script again" in found["text"]
        assert found["seconds"] < 10
        assert found["later"] in ("PeerLost", "RuntimeError"), "no later step is made either"
        assert found["threads"] == [], "close ends the threads after an error, too"


def fail_in_exchange(context: Context) -> list[str]:
    """Raise an error that is unrelated to peers in the last stage of each exchange."""
    ddp = wrapped(net())
    told = []
    with compressed(ddp) as sync:
        train(ddp, context, range(2))
        put = sync.gradients._queue.put

        def put_with_failing_stage(stages: Any, done: Any) -> None:
            put([*stages[:-1], _raise_step_error], done)

        sync.gradients._queue.put = put_with_failing_stage
        for step in (2, 3):
            try:
                with detect_lost_peers():
                    loss_of(ddp, batch(step, context.rank)).backward()
            except Exception as error:
                told.append(f"{type(error).__name__}: {error}")
    return told


def _raise_step_error() -> None:
    raise StepError("A message is damaged.")


def test_local_exchange_error_is_persistent_and_not_reported_as_a_lost_peer(pool: Pool) -> None:
    for told in pool.run(fail_in_exchange, 2):
        assert told[0].startswith("RuntimeError: ") and "The gradient exchange failed on rank " in told[0]
        assert f"(host {socket.gethostname()}): StepError: A message is damaged.\n" in told[0]
        assert len(told) == 2
    pool.close()  # These workers hold a group with an abandoned collective, which a later test must not inherit.


def train_after_close(context: Context) -> str:
    others = set(threading.enumerate())
    ddp = wrapped(net())
    with compressed(ddp):
        train(ddp, context, range(1))
    threads = [t.name for t in set(threading.enumerate()) - others if t.name.startswith("exchange")]
    assert threads == []
    try:
        train(ddp, context, range(1, 2))
    except StepError as error:
        return str(error)
    return ""


def test_closed_exchange_raises_and_suggests_detach(pool: Pool) -> None:
    for told in pool.run(train_after_close, 2):
        assert told.startswith("The gradient exchange of this model is closed.")
        assert "Call `detach` instead of `close`" in told


SCRIPT = """
import os, sys, torch, torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from trainingkit.sync.build import build_sync

def train(rank, ending):
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{sys.argv[1]}-{ending}", rank=rank, world_size=2)
    ddp = DDP(nn.Sequential(nn.Linear(64, 80), nn.Linear(80, 4)))
    sync = build_sync(ddp, "all|int4(block=64)")
    for _ in range(4):
        ddp(torch.randn(2, 64)).sum().backward()
    assert sync.stats()["steps"] == 4
    if ending == "leave" and rank == 1:
        sys.exit(3)
    if ending == "leave":
        ddp(torch.randn(2, 64)).sum().backward()

import torch._dynamo  # DDP imports it, and once is enough for all four children
children = {}
for ending in ("end", "leave"):
    for rank in range(2):
        child = os.fork()
        if not child:
            train(rank, ending)
            sys.exit(0)
        children[child] = f"{ending} {rank}"
for child, name in children.items():
    print(name, os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.long
def test_script_exits_without_calling_close(tmp_path: Path) -> None:
    """The queue's threads must not block interpreter exit, even after a peer has left."""
    argv = [sys.executable, "-c", SCRIPT, str(tmp_path / "store")]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=100, check=False)
    assert done.stdout.split("\n")[:-1] == ["end 0 0", "end 1 0", "leave 0 1", "leave 1 3"], done.stderr[-3000:]
    assert "RuntimeError: The gradient exchange failed on rank 0" in done.stderr
    assert "Unable to cast" not in done.stderr
