"""Which backend connects GPU hosts: the rules as pure functions, and whole runs on simulated GPUs."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch.distributed as dist
from torch.distributed import distributed_c10d

import trainingkit
from ranks import Context, Pool
from trainingkit.cluster import backends
from trainingkit.cluster.backends import GLOO, WITH_NCCL, Backends, HostSoftware, LinkSpeed, choose_backends
from trainingkit.cluster.probe import collectives
from trainingkit.core.errors import ConfigError
from trainingkit.trainer.trainer import Trainer

A, B = HostSoftware("alpha 1", "2.13", "NCCL 2.29.3"), HostSoftware("beta 2", "2.13", "NCCL 2.29.3")
NEWER = HostSoftware("beta 2", "2.14", "NCCL 2.30.7")
OTHER_NCCL = dataclasses.replace(B, nccl="NCCL 2.28.9")
RDMA = [dataclasses.replace(host, has_rdma=True) for host in (A, B)]
MANY = [dataclasses.replace(A, key=f"host {number}") for number in range(17)]
ON_CPUS = [dataclasses.replace(host, nccl="") for host in (A, NEWER)]
FAST, ETHERNET, DISTANT = LinkSpeed(1e-4, 1e10), LinkSpeed(1e-4, 9e8), LinkSpeed(0.04, 1e10)
INT4 = "all|int4(block=64)"


def choose(hosts: list[HostSoftware], codec: str, link: LinkSpeed | None = None, *, invited: bool = False) -> Backends:
    """Choose the backends for these hosts. Without `link`, fail if a link is measured."""
    links = ((host, link or pytest.fail("nothing should be measured")) for host in hosts)
    return choose_backends(hosts, codec, is_invited=invited, links=links)


@pytest.mark.parametrize(
    ("hosts", "codec", "link", "invited", "expected"),
    [
        ([A, A], INT4, None, True, WITH_NCCL),
        ([A, B], "none", None, False, WITH_NCCL),
        ([A, NEWER], "none", None, True, GLOO),
        ([A, NEWER], INT4, None, False, GLOO),
        ([A, B], "every(8)", ETHERNET, False, GLOO),
        ([A, B], INT4, FAST, False, WITH_NCCL),
        (RDMA, INT4, ETHERNET, False, WITH_NCCL),
        (MANY, INT4, ETHERNET, False, GLOO),
        (MANY, "auto", None, False, WITH_NCCL),
        ([A, B], "auto", FAST, False, WITH_NCCL),
        ([A, B], "auto", ETHERNET, False, GLOO),
        ([A, OTHER_NCCL], "auto", None, False, GLOO),
        (RDMA, "auto", ETHERNET, False, WITH_NCCL),
        (RDMA, "auto", DISTANT, False, GLOO),
        ([RDMA[0], B], "auto", ETHERNET, False, GLOO),
        (ON_CPUS, "none", None, False, GLOO),
    ],
)
def test_backend_is_chosen_from_the_hosts_and_settings(
    hosts: list[HostSoftware], codec: str, link: LinkSpeed | None, invited: bool, expected: str
) -> None:
    chosen = choose(hosts, codec, link, invited=invited)
    assert chosen.default == expected
    assert chosen.of_group([0]) == (GLOO if hosts is ON_CPUS else WITH_NCCL)
    assert bool(chosen.note) == (expected == GLOO and hosts is not ON_CPUS)


def test_elastic_run_with_a_named_codec_keeps_gloo() -> None:
    assert choose_backends(RDMA, INT4, is_invited=False, links=(), is_elastic=True).default == GLOO


@pytest.mark.parametrize("other", [NEWER, OTHER_NCCL])
def test_nccl_version_mismatch_error_names_the_host(other: HostSoftware) -> None:
    with pytest.raises(ConfigError, match="on beta and alpha") as caught:
        choose([A, A, other], "none")
    assert other.nccl in str(caught.value.found) and A.nccl in str(caught.value.expected)


def test_backend_is_chosen_per_mesh_axis() -> None:
    inside, across = {"replicate": 2, "shard": 2}, {"replicate": 1, "shard": 4}
    assert choose([A, A, B, B], "none").of_mesh(across) is None
    assert choose([A, A, B, B], INT4, ETHERNET).of_mesh(across) == {"replicate": WITH_NCCL, "shard": WITH_NCCL}
    invited = choose([A, A, OTHER_NCCL, OTHER_NCCL], "none", invited=True)
    assert invited.of_mesh(inside) == {"replicate": GLOO, "shard": WITH_NCCL}
    assert invited.of_mesh({"pipeline": 2, "shard": 2}) == {"pipeline": GLOO, "shard": WITH_NCCL}
    with pytest.raises(ConfigError, match="With an invitation"):
        invited.of_mesh(across)
    with pytest.raises(ConfigError, match="With an invitation"):
        choose([A, A, A, B], "none", invited=True).of_mesh(inside)
    for hosts, sizes in (([A, A, OTHER_NCCL, OTHER_NCCL], across), (2 * ON_CPUS, inside)):
        with pytest.raises(ConfigError, match="Model parallelism needs the same release"):
            choose(hosts, INT4).of_mesh(sizes)


def islands_without_a_measurement(context: Context, hosts: str) -> str:
    with mock.patch.multiple(collectives, host_key=lambda: hosts[context.rank], ISLAND_BUDGET_S=-1.0):
        return str(collectives.probe_islands(context.group).islands)


@pytest.mark.parametrize(("hosts", "islands"), [("abab", "0,2 + 1,3"), ("abcd", "0,1,2,3"), ("aaab", "0,1,2,3")])
def test_ranks_are_grouped_by_host_if_link_measurement_times_out(pool: Pool, hosts: str, islands: str) -> None:
    assert pool.run(islands_without_a_measurement, 4, hosts) == [islands] * 4


def islands_of_a_large_job(context: Context) -> tuple[str, str]:
    limits = {"MAX_MEASURED_RANKS": 3, "measure_quickly": None}
    with mock.patch.multiple(collectives, host_key=lambda: "aabb"[context.rank], **limits):
        detected = collectives.probe_islands(context.group)
    return str(detected.islands), detected.reason


def test_hosts_of_a_large_job_are_its_islands_without_a_measurement(pool: Pool) -> None:
    reason = "each host is an island, because 4 ranks are too many to measure every pair"
    assert pool.run(islands_of_a_large_job, 4) == [("0,1 + 2,3", reason)] * 4


class Observer(trainingkit.Callback):
    """Collects the losses, and the ranks of the groups that include NCCL."""

    def __init__(self) -> None:
        self.losses: list[float] = []
        self.nccl_groups: set[tuple[int, ...]] = set()

    def on_step_end(self, kit: Any, metrics: Any) -> None:
        self.losses.append(metrics.loss)
        for group, config in distributed_c10d._world.pg_backend_config.items():
            if "nccl" in config and group.size() > 1:
                self.nccl_groups.add(tuple(dist.get_process_group_ranks(group)))


def train(context: Context, hosts: str, settings: list[str], min_bps: float) -> Observer:
    """Train, evaluate and save. `hosts` has one letter per rank, which names that rank's host."""
    observer, tiny = Observer(), Path(__file__).parents[1] / "trainer" / "tiny.toml"
    common = [f"run.folder={context.tmp / 'run'}", "run.steps=3", "run.tune=false", "run.log_every=0", "balance=off"]
    common += ["precision.compute=fp32", "run.device=cuda", "eval.every=2", "snapshot.every=2", "run.fused_kernels=off"]
    limits = {"FAST_BPS": min_bps, "LOCAL_ROUND_TRIP_S": 60.0, "RDMA_DEVICES": context.tmp / "none"}
    with mock.patch.multiple(backends, host_key=lambda: hosts[context.rank], **limits):
        observer.losses.append(Trainer(tiny, [*common, *settings], callbacks=[observer]).fit().metrics["loss"])
    return observer


@pytest.mark.gpu(4, simulated=True)
@pytest.mark.parametrize(
    ("hosts", "settings", "expected"),
    [
        ("ab", ["sync.codec=auto"], set()),
        ("aabb", [f"sync.codec={INT4}", "sync.islands=[[0, 1], [2, 3]]"], {(0, 1), (2, 3)}),
        ("aabb", [f"sync.codec={INT4}", "parallel.shard=2"], {(0, 1), (2, 3)}),
    ],
    ids=["auto", "islands", "sharded"],
)
def test_nccl_stays_inside_hosts_and_the_losses_do_not_change(
    pool: Pool, hosts: str, settings: list[str], expected: set[tuple[int, ...]]
) -> None:
    apart = pool.run(train, len(hosts), hosts, settings, 1e30, deadline_s=200)
    assert set().union(*(rank.nccl_groups for rank in apart)) == expected
    # "auto" is compared with a fast cluster, and the named codecs with a single host.
    together = pool.run(train, len(hosts), hosts if not expected else "aaaa", settings, 0.0, deadline_s=200)
    assert tuple(range(len(hosts))) in together[0].nccl_groups
    assert apart[0].losses == together[0].losses and len(apart[0].losses) == 4


def train_invited(context: Context, hosts: str, settings: list[str]) -> Observer:
    """Train as if the hosts had joined by invitation, through the tunnel."""
    with mock.patch.object(backends, "active_agent", object), mock.patch.dict("os.environ"):
        return train(context, hosts, settings, 0.0)


@pytest.mark.gpu(4, simulated=True)
@pytest.mark.parametrize(
    ("hosts", "settings"),
    [
        ("aabb", "shard=2 boundary=none"),
        ("ab", "boundary=int4-rotated"),
        pytest.param("abcd", "boundary=int8 schedule=interleaved", marks=pytest.mark.slow),
    ],
)
def test_tunneled_pipeline_stages_use_gloo_and_match_nccl_losses(pool: Pool, hosts: str, settings: str) -> None:
    layout = ["model.layers=4", "model.tie_embeddings=true", "batch.size=4", "parallel.pipeline=2"]
    layout += [f"sync.codec={INT4}", *(f"parallel.{each}" for each in settings.split())]
    apart = pool.run(train_invited, len(hosts), hosts, layout, deadline_s=200)
    assert all(len({hosts[rank] for rank in group}) == 1 for each in apart for group in each.nccl_groups)
    direct = pool.run(train, len(hosts), hosts, layout, 0.0, deadline_s=200)
    assert (0, hosts.index("b")) in direct[0].nccl_groups
    assert apart[0].losses == direct[0].losses and len(apart[0].losses) == 4
