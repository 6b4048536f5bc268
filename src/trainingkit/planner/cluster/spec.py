"""The description of a cluster: its devices, hosts, links and price.

A GPU is described by its data sheet and by the throughput that large matmuls and copies achieve on it. CPU workers,
several per host, are described by the measurements of `trainingkit probe`. Hosts may differ in speed, memory, device
count and link rate.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Annotated, Any

from pydantic import Field, model_validator

from trainingkit.cluster.islands import MIN_COST_RATIO, transfer_seconds
from trainingkit.core.section import Section

Rate = Annotated[float, Field(gt=0)]

BOARD_GPUS = 8
"""GPUs on one server board. A catalog entry with a larger island is a rack, such as the GB200 NVL72."""

WIDER_PRECISION = {"fp8": "bf16", "bf16": "fp16", "fp16": "tf32", "tf32": "fp32"}
"""The precision that is used instead if a GPU lacks one."""

ALL_REDUCE_EQUIVALENTS = {"send": 0.5, "shard": 2.0, "split": 4.0}
"""The cost of each kind of communication in all-reduces, used if the probe measured only all-reduce."""
LOCAL_MESSAGES = {"reduce": (2e-3, 1e-9), "send": (2e-3, 2e-9), "shard": (0.008, 8e-9), "split": (0.07, 5e-8)}
"""Typical CPU seconds per call and per byte for two ranks. They replace measurements that include a network."""

WIRE_FACTORS = {"send": 1.0, "shard": 2.0, "split": 4.0}
"""The bytes that each of two ranks sends per byte of these operations. All-reduce has a network model of its own."""

FAR_SHARE = 0.8
"""The fraction of the network's rate that a large collective reaches (340 of 400 Gbit/s were seen on EFA)."""
TCP_SHARE = 0.95
"""The equivalent of `FAR_SHARE` for a link whose rate was measured over TCP."""


class Gpu(Section):
    """A GPU model. Rates are dense TFLOP/s. Bandwidths are in GB/s (10^9 bytes), and capacity in GiB."""

    name: str = Field(min_length=1, description="name in the catalog")
    also: list[str] = Field(default=[], description="alternative names")
    memory_gib: float = Field(gt=0, description="memory of one device")
    memory_gbps: float = Field(gt=0, description="data-sheet memory bandwidth, GB/s")
    peak: dict[str, Rate] = Field(description="data-sheet TFLOP/s by precision")
    achievable: dict[str, Rate] = Field(description="TFLOP/s of the fastest large matmuls, by precision")
    units: int = Field(gt=0, description="multiprocessors")
    near_gbps: float = Field(gt=0, description="bus bandwidth of a collective inside the island, GB/s")
    near_latency_us: float = Field(default=8.0, gt=0, description="latency of one hop inside the island")
    far_gbit: float = Field(gt=0, description="usual network rate of one device, Gbit/s")
    island: int = Field(default=8, gt=0, description="number of devices connected by fast links such as NVLink")
    host_us: float = Field(default=5.0, gt=0, description="host time to launch one kernel of a compiled layer")
    flash: bool = Field(default=True, description="whether its software stack has fused attention by default")

    @model_validator(mode="after")
    def _check_achievable_rates(self) -> Gpu:
        for precision, rate in self.achievable.items():
            if precision in self.peak and rate > self.peak[precision]:
                raise ValueError(f"achievable.{precision} at most peak.{precision}, which is {self.peak[precision]:g}")
        return self

    def __hash__(self) -> int:
        rates = tuple(sorted(self.achievable.items()))
        return hash((self.name, self.memory_gib, self.memory_gbps, self.units, self.near_gbps, rates))

    def rate(self, precision: str) -> float:
        """Return the achievable FLOP/s in `precision`, or in the next wider precision that the GPU supports."""
        return 1e12 * _rate_or_wider(self.achievable, precision)

    def peak_rate(self, precision: str) -> float:
        """Return the data-sheet FLOP/s in `precision`."""
        return 1e12 * _rate_or_wider(self.peak, precision)

    @property
    def memory_bytes(self) -> float:
        """The memory capacity in bytes."""
        return self.memory_gib * 2**30

    def island_size(self, per_node: int) -> int:
        """Return how many GPUs share a fast interconnect. Only rack-scale systems extend it beyond one host."""
        return max(self.island, per_node) if self.island > BOARD_GPUS else per_node

    def has(self, precision: str) -> bool:
        """Return whether the GPU has matmul hardware for `precision`."""
        return precision in self.achievable


def _rate_or_wider(rates: dict[str, float], precision: str) -> float:
    while precision not in rates and precision in WIDER_PRECISION:
        precision = WIDER_PRECISION[precision]
    return rates[precision]


class Workers(Section):
    """The median compute and communication speeds of a cluster's CPU worker processes."""

    precision: str = Field(description="compute precision of the workers")
    widths: tuple[int, ...] = Field(description="size of the transformer blocks that were timed")
    start_s: tuple[float, ...] = Field(description="fixed seconds per block, independent of the token count")
    flops: tuple[float, ...] = Field(description="FLOP/s, excluding the fixed time")
    update_s: float = Field(gt=0, description="seconds of an AdamW step per million parameters")
    ranks: int = Field(ge=1, description="number of ranks in the timed collectives")
    messages: dict[str, tuple[float, float]] = Field(description="seconds per call and per byte, by collective")
    alone: float = Field(ge=1, description="workers that share one core")

    def __hash__(self) -> int:
        return hash((self.flops, self.start_s, self.update_s, self.alone))

    def rate(self, width: float) -> float:
        """Return the FLOP/s of a transformer block of this width, interpolated log-linearly between measurements."""
        low, high = math.log(self.widths[0]), math.log(self.widths[-1])
        fraction = min(1.0, max(0.0, (math.log(max(1.0, width)) - low) / (high - low)))
        return self.flops[0] + fraction * (self.flops[-1] - self.flops[0])

    def start(self, width: float) -> float:
        """Return the fixed overhead in seconds of the forward and backward pass of a block of this width."""
        low, high = self.widths[0] ** 2, self.widths[-1] ** 2
        fraction = min(1.0, max(0.0, (width**2 - low) / (high - low)))
        return self.start_s[0] + fraction * (self.start_s[-1] - self.start_s[0])

    def move(self, kind: str, n_bytes: float, ranks: int) -> float:
        """Return the seconds needed to communicate `n_bytes` among `ranks` ranks.

        Args:
            kind: "reduce", "send", "shard" or "split" (see `cluster.probe.compute`).
        """
        if ranks == 1 or "reduce" not in self.messages:
            return 0.0
        factor = 1.0 if kind in self.messages else ALL_REDUCE_EQUIVALENTS[kind]
        call_s, byte_s = (factor * figure for figure in self.messages.get(kind, self.messages["reduce"]))
        ring_factor = 1.0 if kind == "send" else (1 - 1 / ranks) / (1 - 1 / self.ranks)
        return call_s + byte_s * n_bytes * ring_factor


def typical_workers(precision: str) -> Workers:
    """Return the typical speeds of one server CPU core, as a starting point for calibration."""
    return Workers(
        precision=precision,
        widths=(128, 512),
        start_s=(0.004, 0.02),
        flops=(4e10, 6.5e10),
        update_s=0.01,
        ranks=2,
        messages=LOCAL_MESSAGES,
        alone=1.0,
    )


def probed_workers(
    training: Sequence[Mapping[str, Any]], collectives: Sequence[Mapping[str, Any]], alone: float
) -> Workers:
    """Aggregate the probe's per-rank measurements.

    Args:
        collectives: The all-reduce timings, ordered by message size.
        alone: The speedup of a worker while the other workers on its host are idle.
    """
    blocks = range(len(training[0]["widths"]))
    messages = {kind: tuple(each) for kind, each in training[0]["messages"].items()}
    if not messages and len(collectives) > 1:
        small, large = collectives[0], collectives[-1]
        each = max(0.0, large["seconds"] - small["seconds"]) / (large["n_bytes"] - small["n_bytes"])
        messages = {"reduce": (max(0.0, small["seconds"] - each * small["n_bytes"]), each)}
    return Workers(
        precision=training[0]["precision"],
        widths=tuple(training[0]["widths"]),
        start_s=tuple(alone * median(rank["start_s"][block] for rank in training) for block in blocks),
        flops=tuple(median(rank["flops"][block] for rank in training) / alone for block in blocks),
        update_s=alone * median(rank["update_s"] for rank in training),
        ranks=len(training),
        messages=messages,
        alone=alone,
    )


class HostSpec(Section):
    """One machine of a cluster whose machines may differ."""

    name: str = Field(description="name in messages")
    gpu: Gpu = Field(description="its device")
    devices: int = Field(gt=0, description="number of devices")
    gbit: float = Field(gt=0, description="network rate of the host, Gbit/s")
    speed: float = Field(default=1.0, gt=0, description="compute speed relative to the cost model's for this device")

    @property
    def device_rate(self) -> float:
        """The achievable bf16 FLOP/s of one device, scaled by this host's speed factor."""
        return self.speed * self.gpu.rate("bf16")


class Calibration(Section):
    """Cost-model constants that are fitted to a measured run, in addition to device speeds and link rates."""

    update: float = Field(default=1.0, description="factor on the time of the optimizer update")
    codec: float = Field(default=1.0, description="factor on the time of encoding and decoding")
    stretch: float = Field(default=1.0, description="factor on the network time of a compressed exchange")
    host_s: float = Field(default=4e-3, description="seconds per step for the loss scaler, schedule and logging")
    sync_s: float = Field(default=0.0, description="seconds per step that several ranks lose to jitter")
    notes: tuple[str, ...] = Field(default=(), description="what was fitted; empty for the default constants")


class Cluster(Section):
    """A cluster, described by its slowest device, smallest memory and slowest link. `hosts` lists any differences.

    `far_gbit` is the network rate per device, and `far_latency_us` is the latency of one hop between hosts.
    """

    gpu: Gpu = Field(description="the device")
    nodes: int = Field(gt=0, le=1_000_000, description="hosts")
    per_node: int = Field(gt=0, le=10_000, description="devices per host")
    island: int = Field(gt=0, description="number of devices connected by fast links such as NVLink")
    far_gbit: float = Field(gt=0, description="network rate of one device, Gbit/s")
    far_latency_us: float = Field(default=20.0, gt=0, description="latency of one hop between hosts")
    price_per_gpu_hour: float | None = Field(default=None, ge=0, description="price per device and hour")

    workers: Workers | None = Field(default=None, description="measurements of CPU workers; unset for GPUs")
    far_share: float = Field(default=FAR_SHARE, gt=0, le=1, description="share of `far_gbit` that collectives reach")
    speed: float = Field(default=1.0, gt=0, description="compute speed relative to the cost model's for `gpu`")
    hosts: tuple[HostSpec, ...] = Field(default=(), description="the hosts in rank order; set by `with_hosts`")
    calibration: Calibration = Field(default=Calibration(), description="constants fitted to a run")

    def __hash__(self) -> int:
        return hash((self.gpu, self.nodes, self.per_node, self.island, self.far_gbit, self.workers))

    @property
    def host_count(self) -> int:
        """The number of machines. It can be less than `nodes`, because unequal hosts are split into equal nodes."""
        return len(self.hosts) or self.nodes

    @property
    def devices(self) -> int:
        """The total number of devices."""
        return self.nodes * self.per_node

    @property
    def far_bytes_s(self) -> float:
        """The network bandwidth per device, in bytes per second."""
        return self.far_gbit * 1e9 / 8


def list_hosts(cluster: Cluster) -> tuple[HostSpec, ...]:
    """Return the hosts in rank order, deriving them from the cluster's totals if `cluster.hosts` is empty."""
    gbit = cluster.far_gbit * cluster.per_node
    return cluster.hosts or tuple(
        HostSpec(name=f"host {index}", gpu=cluster.gpu, devices=cluster.per_node, gbit=gbit, speed=cluster.speed)
        for index in range(cluster.nodes)
    )


def with_hosts(cluster: Cluster, hosts: Sequence[HostSpec]) -> Cluster:
    """Replace a cluster's hosts, and set its common figures to the slowest device and link and the smallest memory.

    Hosts with different device counts are divided into equal nodes, none of which spans two hosts.
    """
    slowest = min(hosts, key=lambda host: host.device_rate)
    per_node = math.gcd(*(host.devices for host in hosts))
    return cluster.model_copy(
        update={
            "gpu": slowest.gpu.model_copy(update={"memory_gib": min(host.gpu.memory_gib for host in hosts)}),
            "speed": slowest.speed,
            "nodes": sum(host.devices for host in hosts) // per_node,
            "per_node": per_node,
            "island": per_node if cluster.island == cluster.per_node else cluster.island,
            "far_gbit": min(host.gbit for host in hosts) / per_node,
            "hosts": tuple(hosts),
        }
    )


def with_islands(cluster: Cluster, links: Sequence[Mapping[str, Any]], host_of_rank: Sequence[str]) -> Cluster:
    """Group consecutive hosts into equal islands if the links between the groups are much slower than those inside.

    The cost model has two levels of links, so hosts with several devices remain their own islands. The hosts of an
    island are assumed to share its uplink.

    Args:
        links: The probe's measurements. Those between consecutive hosts are used, and must all be present.
    """
    place = {name: index for index, name in enumerate(dict.fromkeys(host_of_rank))}
    chain: dict[int, list[tuple[float, float]]] = {}
    for link in links:
        first, second = sorted(place[host_of_rank[int(link[end])]] for end in ("source", "target"))
        if second == first + 1:
            chain.setdefault(second, []).append((link["latency_s"], link["bandwidth_bps"]))
    count = cluster.devices
    if len(chain) != count - 1 or len(cluster.hosts) != count:
        return cluster
    costs = {host: max(transfer_seconds(*each) for each in directions) for host, directions in chain.items()}
    for size in (size for size in range(count // 2, 1, -1) if count % size == 0):
        inside, between = [host for host in chain if host % size], [host for host in chain if not host % size]
        if min(costs[host] for host in between) >= MIN_COST_RATIO * max(costs[host] for host in inside):
            near, far = ([each for host in hosts for each in chain[host]] for hosts in (inside, between))
            return _grouped(cluster, size, _worst_link(near), _worst_link(far))
    return cluster


def _worst_link(links: Sequence[tuple[float, float]]) -> tuple[float, float]:
    return max(latency_s for latency_s, _ in links), min(rate_bps for _, rate_bps in links)


def _grouped(cluster: Cluster, size: int, near: tuple[float, float], far: tuple[float, float]) -> Cluster:
    """Return the cluster with fast-linked groups of `size` hosts. `near` and `far` are (latency in s, bit/s)."""
    inside = {"near_latency_us": max(1.0, 1e6 * near[0]), "near_gbps": near[1] / 8e9}
    hosts = [
        host.model_copy(update={"gpu": host.gpu.model_copy(update=inside), "gbit": far[1] / 1e9 / size})
        for host in cluster.hosts
    ]
    update: dict[str, Any] = {"island": size, "far_latency_us": max(1.0, 1e6 * far[0])}
    if cluster.workers is not None:  # Their costs are those of one host, which has no wire.
        messages = {
            kind: (call_s, byte_s + 8 * WIRE_FACTORS.get(kind, 0.0) / near[1])
            for kind, (call_s, byte_s) in cluster.workers.messages.items()
        }
        update["workers"] = cluster.workers.model_copy(update={"messages": messages})
    return with_hosts(cluster.model_copy(update=update), hosts)


def with_link(cluster: Cluster, gbit: float) -> Cluster:
    """Set the network rate of every host, in Gbit/s."""
    hosts = tuple(host.model_copy(update={"gbit": gbit}) for host in cluster.hosts)
    return cluster.model_copy(update={"far_gbit": gbit / cluster.per_node, "hosts": hosts})


def fastest_hosts(cluster: Cluster, count: int) -> Cluster:
    """Keep the `count` hosts with the highest total throughput. The link rate and then the memory break ties."""
    if not cluster.hosts:
        return cluster.model_copy(update={"nodes": count})
    ranked = sorted(cluster.hosts, key=lambda h: (h.devices * h.device_rate, h.gbit, h.gpu.memory_gib), reverse=True)
    fastest = {id(host) for host in ranked[:count]}
    return with_hosts(cluster, [host for host in cluster.hosts if id(host) in fastest])


def describe_hosts(cluster: Cluster) -> str:
    """Describe the devices, for example "2 x 8 h100" or "2 x a100-80g + 1 x t4"."""
    names = [f"{host.devices} x {host.gpu.name}" for host in cluster.hosts]
    return " + ".join(names) if len(set(names)) > 1 else f"{cluster.nodes} x {cluster.per_node} {cluster.gpu.name}"
