"""The description of a cluster: device type and count, links and price."""

from __future__ import annotations

from pydantic import Field

from trainingkit.core.section import Section
from trainingkit.planner.cluster.gpu import Gpu
from trainingkit.planner.cluster.workers import Workers

FAR_SHARE = 0.8
"""The fraction of the network's rate that a large collective reaches (340 of 400 Gbit/s were seen on EFA)."""
TCP_SHARE = 0.95
"""The equivalent of `FAR_SHARE` for a link whose rate was measured over TCP."""


class Host(Section):
    """One machine of a cluster whose machines may differ."""

    name: str = Field(description="name in messages")
    gpu: Gpu = Field(description="its device")
    devices: int = Field(gt=0, description="number of devices")
    gbit: float = Field(gt=0, description="network rate of the host, Gbit/s")
    speed: float = Field(default=1.0, gt=0, description="compute speed relative to the cost model's for this device")

    @property
    def device_rate(self) -> float:
        """The FLOP/s by which devices are compared."""
        return self.speed * self.gpu.rate("bf16")


class Calibration(Section):
    """The constants that a run can correct, besides device speeds and link rates."""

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
    hosts: tuple[Host, ...] = Field(default=(), description="the hosts in rank order; set by `hosts.with_hosts`")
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
