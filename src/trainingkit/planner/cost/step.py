"""Estimate the time of one optimizer step: pipeline, gradient exchange, update and stragglers."""

from __future__ import annotations

import math
from dataclasses import dataclass

from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.cost import workers as cost_workers
from trainingkit.planner.cost.network import link_busy_seconds
from trainingkit.planner.cost.stages import blocked_seconds, pipe_costs
from trainingkit.planner.cost.update import SHARED_SLOWDOWN, exchange_time, replica_group, sharded_seconds, stage_params
from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.models import Transformer
from trainingkit.planner.schedule import PipeCosts, makespan, shared_makespan

DEVICE_SPREAD = 0.012
"""The relative variation in speed between GPUs of one type. Every step waits for the slowest."""

FLAT_EXPOSED_SHARE = 0.25
"""With per-tensor all-gathers, the fraction of the shorter of compute and communication that cannot overlap."""


@dataclass(frozen=True)
class StepTime:
    """A breakdown of step time in seconds. The parts add up to `step_s`.

    Args:
        busy_s: Compute time of the busiest stage, including collectives inside layers.
        bubble_s: Time spent waiting for other stages.
        exchange_s: Communication between replicas, or over a saturated link, that does not overlap with compute.
        update_s: The optimizer update.
        straggle_s: Time spent waiting for the slowest device.
    """

    busy_s: float
    bubble_s: float
    exchange_s: float
    update_s: float
    straggle_s: float

    @property
    def step_s(self) -> float:
        """The total step time in seconds."""
        return self.busy_s + self.bubble_s + self.exchange_s + self.update_s + self.straggle_s


def predict(job: TrainingJob, cluster: Cluster, layout: Layout) -> StepTime:
    """Estimate the step time of a layout."""
    micros = layout.micro_batches(job.global_batch)
    costs = with_sharding(job, cluster, layout, pipe_costs(job, cluster, layout))
    return assemble_step(job, cluster, layout, costs, pipe_seconds(cluster, layout, costs, micros))


def pipe_seconds(cluster: Cluster, layout: Layout, costs: PipeCosts, micros: int) -> float:
    """Estimate the time of all micro-batches in a pipeline, whose stages may share CPU cores."""
    if cluster.workers is None:
        return makespan(layout.schedule, costs, micros)
    return shared_makespan(layout.schedule, costs, micros, cluster.workers.alone)


def assemble_step(job: TrainingJob, cluster: Cluster, layout: Layout, costs: PipeCosts, pipe_s: float) -> StepTime:
    """Add exchange, update and straggler time to a pipeline that takes `pipe_s`."""
    micros = layout.micro_batches(job.global_batch)
    busy = min(pipe_s, micros * costs.busiest_s)
    link_s, devices = link_busy_seconds(job, cluster, layout, micros), layout.devices
    blocked_s = blocked_seconds(job, cluster, layout, micros)
    pipe_s = max(pipe_s + blocked_s, link_s)
    replicas = exchange_time(job, cluster, layout, costs.last_backward_s, busy)
    exposed_s = max(replicas.exposed_s, link_s + replicas.total_s - pipe_s)
    straggle = 0.0
    if devices > 1:  # the expected maximum of n normal deviates is about sqrt(2 ln n)
        slowest_share = DEVICE_SPREAD * math.sqrt(2 * math.log(devices))
        straggle = slowest_share * pipe_s + cluster.calibration.sync_s / layout.every
    sending_s = max(blocked_s, link_s - busy)
    return StepTime(busy, pipe_s - busy - sending_s, exposed_s + sending_s, replicas.update_s, straggle)


def with_sharding(job: TrainingJob, cluster: Cluster, layout: Layout, costs: PipeCosts) -> PipeCosts:
    """Add FSDP's collectives to each pass. On GPUs they mostly overlap with compute."""
    if layout.shard < 3:
        return costs
    if cluster.workers is None:
        comm_f, comm_b = sharded_seconds(job, cluster, layout)
        if job.keeps_gathered(layout):  # Only a forward pass frees the weights, and `exchange_time` has the reduction.
            comm_b = 0.0
    else:
        comm_f, comm_b = cost_workers.sharded_seconds(job, cluster.workers, layout, stage_params(job, layout))
        if replica_group(cluster, layout, layout.shard_over).islands > 1:
            wire_f, wire_b = sharded_seconds(job, cluster, layout)
            comm_f, comm_b = comm_f + wire_f, comm_b + wire_b
    first_layer_share = 1.0 / max(1, job.model.layers) if isinstance(job.model, Transformer) else 0.1
    exposed_share = FLAT_EXPOSED_SHARE if job.software.flat_gathers else first_layer_share

    def combined(work_s: float, exchange_s: float) -> float:
        if cluster.workers is not None:  # nothing overlaps on a CPU
            return work_s + exchange_s
        shorter_s = min(work_s, exchange_s)
        return max(work_s + SHARED_SLOWDOWN * shorter_s, exchange_s) + exposed_share * shorter_s

    forward = tuple(tuple(combined(x, comm_f / layout.virtual) for x in line) for line in costs.forward_s)
    backward = tuple(tuple(combined(x, comm_b / layout.virtual) for x in line) for line in costs.backward_s)
    return PipeCosts(forward, backward, costs.weight_s, costs.send_s)
