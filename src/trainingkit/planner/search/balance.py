"""Model `balance = "auto"`, which gives faster replicas more samples, as far as their memory allows."""

from __future__ import annotations

import heapq
from dataclasses import replace

from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.cost.stages import pipe_costs, scale_pass_times
from trainingkit.planner.layout import Job, Layout
from trainingkit.planner.memory.rank import peak_memory
from trainingkit.planner.schedule import PipeCosts

MIN_GAIN = 0.05
"""The trainer keeps equal shares unless others save this fraction of the compute time."""


def batch_shares(job: Job, cluster: Cluster, layout: Layout) -> tuple[list[int], float]:
    """Return each rank's samples per micro-batch, and the compute time relative to that of equal shares.

    Time and memory are taken as linear in the samples. Each sample goes to the rank that would finish it first.
    """
    equal = [layout.micro_batch] * layout.dp, 1.0
    rates = {host.device_rate for host in cluster.hosts}
    if len(rates) < 2 or not layout.is_plain or (job.trainer and not job.trainer.balanced):
        return equal
    size, double = layout.micro_batch, replace(layout, micro_batch=2 * layout.micro_batch)
    growth = pipe_costs(job, cluster, double).busiest_s / pipe_costs(job, cluster, layout).busiest_s - 1
    used, doubled = (peak_memory(job, cluster, each).high for each in (layout, double))
    ranks = [host for host in cluster.hosts for _ in range(host.devices)]
    limits = [size * (1 + max(0.0, host.gpu.memory_bytes - used) / (doubled - used)) for host in ranks]
    slowest = min(rates)

    def time(rank: int, samples: int) -> float:
        return (1 + min(1.0, max(0.0, growth)) * (samples / size - 1)) * slowest / ranks[rank].device_rate

    shares = [1] * len(ranks)
    queue = sorted((time(rank, 2), rank) for rank in range(len(ranks)))
    for _ in range((size - 1) * len(ranks)):
        _, rank = heapq.heappop(queue)
        shares[rank] += 1
        if shares[rank] + 1 <= limits[rank]:
            heapq.heappush(queue, (time(rank, shares[rank] + 1), rank))
    factor = max(time(rank, samples) for rank, samples in enumerate(shares))
    return (shares, factor) if factor < 1 - MIN_GAIN else equal


def with_balance(job: Job, cluster: Cluster, layout: Layout, costs: PipeCosts) -> PipeCosts:
    """Scale the slowest device's costs to those of balanced replicas."""
    return scale_pass_times(costs, batch_shares(job, cluster, layout)[1]) if cluster.hosts else costs
