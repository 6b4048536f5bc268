"""`parallel = "auto"` plans for the weakest GPU and the measured link."""

from __future__ import annotations

import dataclasses
import threading
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from ranks import Context, Pool
from trainingkit.cluster import backends
from trainingkit.cluster.backends import WITH_NCCL
from trainingkit.cluster.groups import new_group
from trainingkit.cluster.messages import reduce_max
from trainingkit.cluster.probe import collectives
from trainingkit.cluster.probe.collectives import PairLink, ProbeEffort
from trainingkit.planner import plan
from trainingkit.planner.cluster import gpu_named
from trainingkit.planner.cost.step import predict
from trainingkit.planner.layout import Layout, TrainerSettings
from trainingkit.planner.search.space import Space, layouts
from trainingkit.recovery import all_ranks, heartbeat
from trainingkit.trainer.layout import auto_parallel
from trainingkit.trainer.layout.auto_parallel import RankGpu, describe_cluster

A100, T4 = RankGpu("a", "NVIDIA A100-SXM4-80GB", 80 << 30), RankGpu("b", "Tesla T4", 15 << 30)


def test_cluster_description_uses_the_weakest_gpu_and_the_slowest_link() -> None:
    cluster = describe_cluster([A100, A100, T4], [PairLink(1, 2, 0.01, 1e8), PairLink(2, 1, 0.01, 25e6)])
    assert cluster is not None
    assert (cluster.gpu.name, cluster.gpu.memory_gib) == (gpu_named("t4").name, 15)
    assert (cluster.nodes, cluster.per_node) == (3, 1)
    assert (cluster.far_gbit, cluster.far_latency_us) == pytest.approx((0.025, 10_000))


def test_describe_cluster_returns_none_for_an_unknown_gpu() -> None:
    assert describe_cluster([A100, RankGpu("a", "Unheard-of", 1 << 30)], []) is None


def measure_on(context: Context, hosts: str) -> tuple[list[RankGpu], list[PairLink]]:
    """Probe the GPUs and their links, with each rank on the host that its character in `hosts` names."""
    effort = ProbeEffort(pings=3, max_bytes=1, transfers=1)
    with (
        mock.patch.object(backends, "host_key", lambda: hosts[context.rank]),
        mock.patch.object(auto_parallel, "LINK_PROBE_EFFORT", effort),
    ):
        return auto_parallel.measure_gpus(context.group, torch.device("cuda", 0))


@pytest.mark.gpu
@pytest.mark.parametrize(("hosts", "expected"), [("aaaa", []), ("aabc", ["ab", "ba", "bc", "cb"])])
def test_only_links_between_hosts_are_measured(pool: Pool, hosts: str, expected: list[str]) -> None:
    (gpus, links), *others = pool.run(measure_on, 4, hosts)
    assert others == [(gpus, links)] * 3
    assert [gpus[link.source].host + gpus[link.target].host for link in links] == expected


def measure_with_nccl(context: Context, hosts: str) -> tuple[list[PairLink], int]:
    """Return the links, and the largest message that this rank has sent with NCCL. TCP must not be measured."""
    group = new_group(dist.get_process_group_ranks(context.group), 60.0, backend=WITH_NCCL)
    effort = ProbeEffort(pings=2, first_bytes=64, max_bytes=1024, enough_s=60.0, transfers=1)
    with (
        mock.patch.object(collectives, "measure_pair", None),
        mock.patch.object(dist, "all_to_all_single", wraps=dist.all_to_all_single) as spy,
    ):
        links = collectives.measure_neighbors(group, hosts, torch.device("cuda", 0), effort)
    dist.destroy_process_group(group)
    return links, max(call.args[1].nbytes for call in spy.call_args_list if call.args[1].is_cuda)


@pytest.mark.gpu(4, simulated=True)
def test_all_gpus_of_a_host_measure_its_link_with_nccl(pool: Pool) -> None:
    results = pool.run(measure_with_nccl, 4, "aabc")
    links = results[0][0]
    assert [(link.source, link.target) for link in links] == [(1, 2), (2, 1), (2, 3), (3, 2)]
    assert all(link.bandwidth_bps > 0 < link.latency_s for link in links)
    assert all(own == links and largest >= 1024 for own, largest in results)


def choose_slowly(context: Context) -> tuple[list[Any], int]:
    """Let rank 0 choose only after two heartbeats. Return the choice, and this rank's number of collectives."""
    finished = threading.Semaphore(0)

    def count(*arguments: Any) -> torch.Tensor:
        result = reduce_max(*arguments)
        finished.release()
        return result

    def choose() -> list[Any]:
        assert finished.acquire(timeout=60) and finished.acquire(timeout=60)
        return [{}, "slow"]

    session: Any = SimpleNamespace(rank=context.rank, control_group=context.group)
    with (
        mock.patch.object(all_ranks, "reduce_max", side_effect=count) as spy,
        mock.patch.object(heartbeat, "INTERVAL_S", 0.0),
        mock.patch.object(auto_parallel, "HEARTBEAT_POLL_S", 0.001),
    ):
        return auto_parallel._choose_on_rank_zero(session, choose), spy.call_count


def test_slow_planning_keeps_restarting_the_timeout_of_the_other_ranks(pool: Pool) -> None:
    (first, _), (second, collectives_finished) = pool.run(choose_slowly, 2)
    assert first == second == [{}, "slow"] and collectives_finished > 2


def chain(*mbit: float) -> tuple[list[RankGpu], list[PairLink]]:
    """Describe hosts with one T4 each, and the rates between consecutive ones."""
    gpus = [T4._replace(host=f"h{host}") for host in range(len(mbit) + 1)]
    pairs = [(host + way, host + 1 - way, rate) for host, rate in enumerate(mbit) for way in (0, 1)]
    return gpus, [PairLink(source, target, 1e-4, 1e6 * rate) for source, target, rate in pairs]


@pytest.mark.parametrize(
    ("mbit", "island"),
    [
        ((1e4, 100, 1e4), 2),
        ((1e4, 1e4, 100, 1e4, 1e4), 3),
        ((100, 100, 100), 1),
        ((1e4, 1e4, 100), 1),
        ((100, 1e4, 100), 1),
    ],
)
def test_cluster_description_groups_hosts_connected_by_fast_links(mbit: tuple[float, ...], island: int) -> None:
    cluster = describe_cluster(*chain(*mbit))
    assert cluster is not None
    assert (cluster.island, cluster.island * cluster.far_gbit) == (island, pytest.approx(0.1))


def test_planner_considers_hybrid_sharding_within_fast_host_groups() -> None:
    cluster = describe_cluster(*chain(1e4, 100, 1e4))
    assert cluster is not None
    job = plan("gpt2", cluster, global_batch=8).job
    job = dataclasses.replace(job, trainer=TrainerSettings())
    hybrid = Layout(dp=4, shard=3, shard_group=2, micro_batch=2, codec="all|int4(block=64)")
    assert hybrid in layouts(job, cluster, Space(codecs=(hybrid.codec,)), Counter())
    flat = describe_cluster(*chain(100, 100, 100))
    assert flat is not None and predict(job, cluster, hybrid).step_s < predict(job, flat, hybrid).step_s / 2
