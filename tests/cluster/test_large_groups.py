"""Large jobs connect lazily, reduce along a tree, gather through rank 0, and need few open files."""

from __future__ import annotations

import math
import os
import resource
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore

from ranks import Context, Pool, RankFailed
from trainingkit.cluster import network
from trainingkit.cluster.groups import new_group
from trainingkit.cluster.messages import all_gather_json, all_gather_rows, broadcast_json, start_all_reduce
from trainingkit.cluster.open_files import reserve_open_files
from trainingkit.cluster.rendezvous import join_round
from trainingkit.cluster.store_gather import gather_in_store
from trainingkit.cluster.tree import TreeWork
from trainingkit.core.errors import ClusterError
from trainingkit.trainer.trainer import Trainer


def count_connections(sockets: set[tuple[int, int]]) -> int:
    """Return how many of these sockets are connected to a peer."""
    count = 0
    for each in sockets:
        try:
            with network.borrowed_socket(*each) as connection:
                count += bool(connection.getpeername())
        except OSError:
            continue
    return count


def use_large_group(context: Context) -> tuple[int, list[Any]]:
    """Return the connections of a group that counts as large after its usual collectives, and their results."""
    rank, ranks = context.rank, context.group.size()
    with (
        mock.patch.object(network, "MAX_SMALL_GROUP", 2),
        mock.patch("trainingkit.cluster.messages.MAX_DIRECT_RANKS", 2),
    ):
        before = network.open_sockets()
        group = new_group(dist.get_process_group_ranks(context.group), 60.0)
        assert network.LAZY_VARIABLE not in os.environ
        sums, maxima, ring = torch.tensor([1.0, rank]), torch.tensor([rank, -rank]), torch.ones(1000)
        works = [start_all_reduce(sums, group), start_all_reduce(maxima, group, "max")]
        assert all(isinstance(work, TreeWork) for work in works)
        dist.all_reduce(ring, group=group)
        for work in reversed(works):
            work.wait()
        results = [sums.tolist(), maxima.tolist(), float(ring[-1]), all_gather_json(rank, group)]
        rows = all_gather_rows(torch.tensor([-0.0, math.nan, rank]), group)
        assert str(rows.tolist()) == str([[-0.0, math.nan, float(each)] for each in range(ranks)])
        dist.all_gather(list(torch.empty(ranks, 1)), torch.ones(1), group=group)
        results.append([broadcast_json(rank, group, src=source) for source in range(ranks)])
        connections = count_connections(network.open_sockets() - before)
        dist.barrier(context.group)  # No peer may begin to connect before the count.
        received = torch.empty(ranks)
        dist.all_to_all_single(received, torch.full((ranks,), float(rank)), group=group)
        dist.barrier(group)
        dist.destroy_process_group(group)
    return connections, [*results, received.tolist()]


@pytest.mark.parametrize(("ranks", "peers"), [(3, 2), pytest.param(6, 4, marks=pytest.mark.long)])
def test_large_group_connects_only_peers_at_powers_of_two(pool: Pool, ranks: int, peers: int) -> None:
    everyone = list(range(ranks))
    expected = [[ranks, sum(everyone)], [ranks - 1, 0], ranks, everyone, everyone, everyone]
    assert pool.run(use_large_group, ranks) == [(peers, expected)] * ranks
    assert network.count_first_peers(ranks) == peers


def reduce_without_last_rank(context: Context) -> None:
    with mock.patch.object(network, "MAX_SMALL_GROUP", 2):
        group = new_group(dist.get_process_group_ranks(context.group), 60.0)
        dist.barrier(context.group)
        if context.rank == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        start_all_reduce(torch.ones(1), group).wait()


@pytest.mark.long
def test_tree_fails_if_a_rank_dies(pool: Pool) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(reduce_without_last_rank, 4)
    assert caught.value.died == {3: signal.SIGKILL}


class CountingStore:
    """Counts the keys and bytes that one rank reads."""

    def __init__(self, store: HashStore) -> None:
        self._store = store
        self.keys = self.bytes = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def get(self, key: str) -> bytes:
        return self.multi_get([key])[0]

    def multi_get(self, keys: list[str]) -> list[bytes]:
        values = [self._store.get(key) for key in keys]
        self.keys += len(keys)
        self.bytes = max(self.bytes, *map(len, values))
        return values


def test_only_rank_zero_of_a_large_job_reads_the_keys_of_all_ranks() -> None:
    ranks, store = 40, HashStore()

    def start(rank: int) -> tuple[str, list[str], int, int]:
        client: Any = CountingStore(store)
        name = join_round(client, rank, ranks, deadline_s=60.0, missing=AssertionError)
        client.keys = 0
        return name, gather_in_store(client, "host", f"host {rank}", rank, ranks), client.keys, client.bytes

    for _ in range(2):  # The second round finds the stale keys of the first.
        with ThreadPoolExecutor(ranks) as threads:
            names, hosts, keys, largest = zip(*threads.map(start, range(ranks)), strict=True)
        assert len(set(names)) == 1 and hosts == ([f"host {rank}" for rank in range(ranks)],) * ranks
        assert keys == (ranks, *[1] * (ranks - 1)) and max(largest) < 200


def test_soft_limit_is_raised_only_if_needed_and_a_low_hard_limit_is_named() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    hard = before[1]
    soft = min(hard, len(os.listdir("/dev/fd")) + 600)  # noqa: PTH208
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        reserve_open_files(10, "a test")
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (soft, hard)
        reserve_open_files(10, "a test", possible=1000)
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
        with pytest.raises(ClusterError, match="The limit on open files is too low for a test") as caught:
            reserve_open_files(hard, "a test")
        assert caught.value.found == f"at most {hard:,}" and "ulimit -Hn" in str(caught.value.next_step)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def train(context: Context, settings: list[str], max_small_group: int) -> float:
    tiny = Path(__file__).parents[1] / "trainer" / "tiny.toml"
    common = [f"run.folder={context.tmp / 'run'}", "run.steps=3", "run.tune=false", "run.log_every=0", "balance=off"]
    with mock.patch.object(network, "MAX_SMALL_GROUP", max_small_group):
        return Trainer(tiny, [*common, "snapshot.every=2", "run.fused_kernels=off", *settings]).fit().metrics["loss"]


@pytest.mark.long
@pytest.mark.parametrize(
    "settings",
    ["sync.codec=all|int4(block=64)", "model.layers=8 batch.size=4 parallel.pipeline=4 parallel.schedule=interleaved"],
    ids=["compressed", "pipeline"],
)
def test_lazy_groups_train_like_connected_ones(pool: Pool, settings: str) -> None:
    lazy, eager = (pool.run(train, 4, settings.split(), limit, deadline_s=200) for limit in (2, 32))
    assert lazy == pytest.approx(eager, rel=1e-12)  # The tree adds the ranks' losses in another order.
