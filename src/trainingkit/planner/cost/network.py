"""Estimate the time of collectives and of model-parallel traffic from the latency and bandwidth of their links.

With ring algorithms, an all-reduce sends 2(n-1)/n of the bytes, and a reduce-scatter or all-gather half as much. As in
NCCL, a group that spans hosts uses one NIC for each of its ranks on a host. Latency counts the hops of a tree across
hosts plus those of a ring within a host, because NCCL switches to trees for small messages.

A schedule treats a message as a delay, and layers hide a fixed fraction of their collectives. Both are too optimistic
on a slow link, which carries one message at a time. The traffic between hosts therefore bounds the step time from
below.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.layout import BOUNDARY_BYTES, SLOW_BPS, Layout, TrainingJob
from trainingkit.planner.models import Transformer
from trainingkit.planner.schedule import SCHEDULES

BUCKET_BYTES = 2e8
"""The typical size of a gradient or parameter message."""
HOP_S = 1.5e-6
"""The latency of one ring hop within an island."""


@dataclass(frozen=True)
class Group:
    """A process group, described by its size and its ranks per island (devices that share a fast interconnect)."""

    size: int
    near: int

    @property
    def islands(self) -> int:
        """The number of islands (sets of devices with a fast interconnect) that the group spans."""
        return math.ceil(self.size / self.near)


def axis_group(cluster: Cluster, size: int, stride: int) -> Group:
    """Describe the group of ranks `0, stride, 2 * stride, ...` along one mesh axis."""
    near = max(1, min(size, cluster.island // stride))
    if near == size and cluster.island % (size * stride) and cluster.devices > cluster.island:
        near = (size + 1) // 2  # the groups do not tile an island, so one of them spans two
    return Group(size, near)


def _bandwidth(cluster: Cluster, group: Group) -> float:
    near = cluster.gpu.near_gbps * 1e9
    if group.islands == 1:
        return near
    return min(near, group.near * cluster.far_bytes_s * cluster.far_share)


def _latency(cluster: Cluster, group: Group) -> float:
    near = cluster.gpu.near_latency_us * 1e-6 * (1 + 0.25 * (group.near - 1))
    return near + 2e-6 * cluster.far_latency_us * math.log2(group.islands) if group.islands > 1 else near


def gather_seconds(cluster: Cluster, group: Group, n_bytes: float, messages: float = 1.0) -> float:
    """Estimate an all-gather or reduce-scatter whose full tensor has `n_bytes`.

    Only ring algorithms exist for these collectives, so every message pays the latency of every hop. At least one
    message is sent per `BUCKET_BYTES`.
    """
    if group.size <= 1:
        return 0.0
    far = group.islands if group.islands > 1 else 0
    hops = HOP_S * (group.size - far) + 0.5e-6 * cluster.far_latency_us * far
    count = max(messages, n_bytes / BUCKET_BYTES)
    return n_bytes * (group.size - 1) / group.size / _bandwidth(cluster, group) + count * hops


def reduce_seconds(cluster: Cluster, group: Group, n_bytes: float) -> float:
    """Estimate an all-reduce of `n_bytes`."""
    if group.size <= 1:
        return 0.0
    return 2.0 * n_bytes * (group.size - 1) / group.size / _bandwidth(cluster, group) + _latency(cluster, group)


def all_to_all_seconds(cluster: Cluster, group: Group, far_bytes: float, near_bytes: float) -> float:
    """Estimate an all-to-all in which a rank sends `far_bytes` across islands and `near_bytes` within one."""
    if group.size <= 1:
        return 0.0
    near = near_bytes * (group.near - 1) / group.near / (cluster.gpu.near_gbps * 1e9)
    far = far_bytes * (1 - 1 / group.islands) / (cluster.far_bytes_s * cluster.far_share)
    return max(near, far) + _latency(cluster, group)


def send_seconds(cluster: Cluster, n_bytes: float, *, far: bool) -> float:
    """Estimate a point-to-point transfer over one link."""
    if far:
        return n_bytes / (cluster.far_bytes_s * cluster.far_share) + cluster.far_latency_us * 1e-6
    return n_bytes / (cluster.gpu.near_gbps * 1e9) + cluster.gpu.near_latency_us * 1e-6


def stage_stride(job: TrainingJob, layout: Layout) -> int:
    """Return the distance between the ranks of adjacent stages.

    Megatron gives neighboring ranks to replicas, whereas `trainingkit train` gives them to pipeline stages.
    """
    return layout.tp * (layout.shard_over if job.trainer else layout.dp * layout.cp)


def pipeline_islands(job: TrainingJob, cluster: Cluster, layout: Layout) -> int:
    """Return the number of islands (sets of devices with a fast interconnect) that one pipeline spans."""
    ranks = stage_stride(job, layout) * layout.pp
    straddles = ranks < cluster.island < layout.devices and cluster.island % ranks
    return min(layout.pp, 2 if straddles else -(-ranks // cluster.island))


def boundary_bytes(job: TrainingJob, layout: Layout, cluster: Cluster | None = None) -> float:
    """Return the size of a rank's message to the next stage. Without `cluster`, the link is assumed to be fast."""
    assert isinstance(job.model, Transformer)
    elements = layout.micro_batch * job.seq // layout.cp * job.model.hidden
    if job.trainer:
        is_int8 = job.trainer.auto_boundary and cluster is not None and _spans_slow_link(job, cluster, layout)
        return elements * (BOUNDARY_BYTES["int8"] if is_int8 else job.trainer.boundary_bytes)
    return elements * job.width / (layout.tp if job.software.scatter_sends else 1)


def _spans_slow_link(job: TrainingJob, cluster: Cluster, layout: Layout) -> bool:
    host_bps = 8 * cluster.far_bytes_s * cluster.per_node * cluster.far_share
    return host_bps < SLOW_BPS and pipeline_islands(job, cluster, layout) > 1


def tied_seconds(job: TrainingJob, cluster: Cluster, layout: Layout) -> float:
    """Estimate the time to all-reduce tied embeddings between the first and last pipeline stage over the network."""
    model = job.model
    if layout.pp == 1 or not isinstance(model, Transformer) or not model.tied or model.classes is not None:
        return 0.0
    frozen = job.trainable is not None and not job.trainable.embeddings
    if frozen or SCHEDULES.get(layout.schedule).folded or pipeline_islands(job, cluster, layout) == 1:
        return 0.0
    return send_seconds(cluster, model.vocab * model.hidden * job.grad_bytes / layout.tp, far=True)


def link_busy_seconds(job: TrainingJob, cluster: Cluster, layout: Layout, micros: int) -> float:
    """Return the time that a step's activations occupy the busiest link between islands."""
    model = job.model
    if not isinstance(model, Transformer):
        return 0.0
    n_bytes = 0.0
    if layout.pp > 1 and (islands := pipeline_islands(job, cluster, layout)) > 1:
        senders = min(1.0, stage_stride(job, layout) / cluster.island)
        n_bytes += (2 if islands > 2 else 1) * layout.virtual * senders * boundary_bytes(job, layout, cluster)
    tokens = layout.micro_batch * job.seq / layout.cp / layout.tp
    if layout.ep > 1:  # dispatch and combine, in forward and in backward
        remote = 1 - 1 / axis_group(cluster, layout.ep, layout.tp).islands
        n_bytes += 4 * (model.layers - model.dense_layers) / layout.pp * tokens * model.hidden * job.width * remote
    if layout.cp > 1 and job.trainer:  # in forward and in backward
        remote = 1 - 1 / axis_group(cluster, layout.cp, layout.tp).islands
        heads = layout.tp * tokens * job.exchanged_heads(layout.tp, layout.cp)
        n_bytes += 2 * model.layers / layout.pp * heads * model.head_size * job.width * remote
    elif layout.cp * layout.tp > cluster.island:
        keys = 2 * tokens * model.kv_heads * model.head_size * job.width
        n_bytes += 2 * model.layers / layout.pp * (layout.cp - 1) * keys * layout.tp / cluster.island
    return micros * n_bytes / (cluster.far_gbit * 1.25e8 * cluster.far_share)
