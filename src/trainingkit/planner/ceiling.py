"""Upper bounds on a cluster's training throughput, at 100% of its data-sheet FLOP/s.

They assume six FLOPs per token and trained parameter, and four per frozen one.
Attention is ignored, so real training is always slower.
"""

from __future__ import annotations

from dataclasses import dataclass

from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.layout import Job
from trainingkit.planner.models import Transformer


@dataclass(frozen=True)
class PeakThroughput:
    """A cluster's theoretical peak throughput for one model."""

    flops_per_s: float
    flops_per_token: float

    @property
    def tokens_per_s(self) -> float:
        """Tokens per second at peak FLOP/s."""
        return self.flops_per_s / self.flops_per_token

    def tokens_in(self, hours: float) -> float:
        """Return the number of tokens processed in `hours` at peak FLOP/s."""
        return 3600 * hours * self.tokens_per_s

    def days_for(self, tokens: float) -> float:
        """Return the days needed for `tokens` at peak FLOP/s."""
        return tokens / self.tokens_per_s / 86400


def ceiling(job: Job, cluster: Cluster) -> PeakThroughput:
    """Return the theoretical peak throughput of a job on a cluster."""
    params = job.model.params(active=True) if isinstance(job.model, Transformer) else job.model.params()
    per_token = (
        (4 + 2 * job.trained_share) * params if isinstance(job.model, Transformer) else 3.0 * job.model.forward_flops(1)
    )
    return PeakThroughput(cluster.devices * cluster.gpu.peak_rate(job.precision), per_token)
