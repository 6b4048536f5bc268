"""A layout together with its predicted time, memory, throughput and cost."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from trainingkit.planner.cluster.spec import Cluster, Gpu
from trainingkit.planner.cost.step import StepTime
from trainingkit.planner.error_bars import Verdict, error_bar, run_kind
from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.memory import Memory
from trainingkit.planner.models import Transformer

COMPLEXITY_PENALTY = 0.005
"""The relative speedup that each additional technique must bring to justify its complexity."""


@dataclass(frozen=True)
class Plan:
    """A layout and the cost model's predictions for it."""

    job: TrainingJob
    cluster: Cluster
    layout: Layout
    time: StepTime
    memory: Memory

    @property
    def step_s(self) -> float:
        """The step time in seconds."""
        return self.time.step_s

    @property
    def merit_s(self) -> float:
        """The ranking key: the step time plus 0.5% for each technique that the layout uses."""
        return self.step_s * complexity(self.layout)

    @property
    def bar_s(self) -> tuple[float, float]:
        """The error bar of `step_s`."""
        bar = error_bar("time", self.kind)
        return self.step_s * bar.low, self.step_s * bar.high

    @property
    def kind(self) -> str:
        """The kind of run, which selects the error bars."""
        return run_kind(self.job, self.layout)

    @property
    def verdict(self) -> Verdict:
        """Whether the plan "fits" in device memory, is "tight" or "does not fit"."""
        return self.memory.verdict(self.cluster.gpu.memory_bytes)

    @property
    def tokens_per_s(self) -> float:
        """The cluster's throughput in tokens or images per second."""
        return self.job.tokens / self.step_s

    @property
    def model_flops(self) -> float:
        """The FLOPs per step, excluding recomputation. Causal attention counts in full, as is customary."""
        job = self.job
        if not isinstance(job.model, Transformer):
            return 3.0 * job.model.forward_flops(job.global_batch)
        fill = job.trainer.fill if job.trainer else 1
        return (2 + job.trained_share) * job.model.forward_flops(job.tokens, job.seq) * fill

    @property
    def mfu(self) -> float:
        """The model FLOPs utilization, relative to the data sheet's peak."""
        return self.model_flops / self.step_s / self._sum_over_devices(lambda gpu: gpu.peak_rate(self.job.precision))

    @property
    def of_achievable(self) -> float:
        """The utilization relative to the achievable matmul throughput. It cannot exceed 1."""
        return self.model_flops / self.step_s / self._sum_over_devices(lambda gpu: gpu.rate(self.job.precision))

    def _sum_over_devices(self, rate: Callable[[Gpu], float]) -> float:
        listed = sum(host.devices * rate(host.gpu) for host in self.cluster.hosts)
        return listed or self.layout.devices * rate(self.cluster.gpu)

    def days_to(self, tokens: float) -> float:
        """Return the days needed to train on this many tokens without failures."""
        return tokens / self.tokens_per_s / 86400

    def price_to(self, tokens: float) -> float | None:
        """Return the cost of training on this many tokens, or None if the cluster has no price."""
        price = self.cluster.price_per_gpu_hour
        return None if price is None else self.days_to(tokens) * 24 * price * self.layout.devices


def complexity(layout: Layout) -> float:
    """Return a penalty factor that favors simpler layouts when predictions are nearly equal."""
    used = (
        layout.tp > 1,
        layout.pp > 1,
        layout.cp > 1,
        layout.ep > 1,
        layout.schedule != "1f1b",
        layout.recompute != "none",
        layout.shard > 0,
        layout.shard > 1,
        layout.codec != "none",
        layout.every > 1,
    )
    return 1.0 + COMPLEXITY_PENALTY * sum(used)
