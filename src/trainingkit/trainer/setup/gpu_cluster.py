"""Describe a job's GPUs and network for the planner.

Each host is described by its slowest GPU and its smallest memory, and the network by its slowest link. Links are
measured over TCP, which underestimates InfiniBand. Links within a host come from the catalogue.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

import torch
import torch.distributed as dist

from trainingkit.cluster.machine import host_key
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.probe.collectives import PairLink, ProbeEffort, gather_links, measure_pair
from trainingkit.core.errors import ConfigError
from trainingkit.device import gpu_name, total_bytes
from trainingkit.planner.cluster import Cluster, cluster_of, gpu_named
from trainingkit.planner.cluster.hosts import with_hosts
from trainingkit.planner.cluster.spec import TCP_SHARE, Host

EFFORT = ProbeEffort(pings=6, transfers=2)


class RankGpu(NamedTuple):
    """The GPU of one rank."""

    host: str
    name: str
    memory_bytes: int


def measure_gpus(group: dist.ProcessGroup, device: torch.device) -> tuple[list[RankGpu], list[PairLink]]:
    """Return each rank's GPU, and the links between consecutive hosts. All ranks must call this."""
    gpus = [RankGpu(*each) for each in all_gather_json([host_key(), gpu_name(device), total_bytes(device)], group)]
    one_per_host = {gpu.host: rank for rank, gpu in enumerate(gpus)}
    pairs = list(itertools.pairwise(one_per_host.values()))
    own: list[PairLink] = []
    for pair in (*pairs[::2], *pairs[1::2]):  # two rounds of disjoint pairs, however many hosts there are
        if dist.get_rank(group) in pair:
            own += measure_pair(group, *pair, EFFORT)
    return gpus, gather_links(group, own)


def describe_cluster(gpus: Sequence[RankGpu], links: Sequence[PairLink]) -> Cluster | None:
    """Return the planner's cluster, or None if a GPU is not in its catalogue."""
    hosts = []
    gbit = min((link.bandwidth_bps for link in links), default=0.0) / 1e9
    for key, members in itertools.groupby(gpus, key=lambda gpu: gpu.host):
        own = list(members)
        try:
            slowest = min(map(gpu_named, sorted({gpu.name for gpu in own})), key=lambda gpu: gpu.rate("bf16"))
        except ConfigError:
            return None
        gpu = slowest.model_copy(update={"memory_gib": min(gpu.memory_bytes for gpu in own) / 2**30})
        hosts.append(Host(name=key.partition(" ")[0], gpu=gpu, devices=len(own), gbit=gbit or gpu.far_gbit * len(own)))
    table = {"gpu": hosts[0].gpu.name, "per_node": hosts[0].devices}
    if links:
        table["latency_us"] = max(link.latency_s for link in links) * 1e6
    return with_hosts(cluster_of(table).model_copy(update={"far_share": TCP_SHARE}), hosts)
