"""Time a step without communication: compute, the moment each bucket is ready, and the optimizer update.

DDP runs with a communication hook that only records the time. All ranks compute concurrently, so they compete for cores
as in training, and the slowest rank determines each step's time.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from trainingkit.cluster.messages import max_over_ranks
from trainingkit.compat.ddp import GradBucket
from trainingkit.precision.compute import forward_context
from trainingkit.sync.gradients.buckets import BucketShape
from trainingkit.sync.hooks import register_bucket_hook
from trainingkit.sync.parameters import parameter_names
from trainingkit.trainer.loss import call_model, find_loss

WARMUP_STEPS = 3
"""Untimed steps. DDP rebuilds its buckets during the first two."""
CPU = torch.device("cpu")


@dataclass(frozen=True)
class Workload:
    """One rank's model, optimizer and data.

    Args:
        wrap: Wraps the model in DDP in the same way as training.
        batches: Micro-batches, which are used cyclically.
        clip_norm: The maximum gradient norm, or None for no clipping.
        compute: "bf16" or "fp32".
    """

    model: nn.Module
    optimizer: torch.optim.Optimizer
    batches: Sequence[Any]
    wrap: Callable[[nn.Module, dist.ProcessGroup], DistributedDataParallel]
    accumulate: int = 1
    clip_norm: float | None = 1.0
    compute: str = "fp32"

    def batch(self, number: int) -> Any:
        """Return micro-batch `number`, wrapping around at the end."""
        return self.batches[number % len(self.batches)]


@dataclass
class RankStepTimings:
    """The timings of one step on this rank.

    Args:
        ready_s: Seconds from the start of forward until each bucket is ready.
        rest_s: Seconds for clipping and the optimizer update.
        cpu_s: The process's CPU time until the last bucket is ready.
    """

    ready_s: list[float] = field(default_factory=list)
    shapes: list[BucketShape] = field(default_factory=list)
    rest_s: float = 0.0
    cpu_s: float = 0.0


@dataclass(frozen=True)
class CombinedStepTimings:
    """Step timings combined over all ranks. See `ComputeWindow`.

    Args:
        ready: The fraction of `hide_s` after which each bucket is ready.
        crowding: Wall time per second of a thread's CPU time. It exceeds 1 if threads share cores.
    """

    compute_s: float
    hide_s: float
    rest_s: float
    ready: tuple[float, ...]
    crowding: float


class StepTimer:
    """Runs and times steps without exchanging gradients. `group` is used only outside the timed sections."""

    def __init__(self, work: Workload, group: dist.ProcessGroup) -> None:
        self.work = work
        self.group = group
        self._ddp = work.wrap(work.model, group)
        self._names = parameter_names(self._ddp.module)
        register_bucket_hook(self._ddp, self._record_bucket)
        self._begin_s = self._begin_cpu_s = 0.0
        self._gradients: list[torch.Tensor] | None = None
        self._timings = RankStepTimings()
        self._micro_batches_run = 0

    def warm(self) -> None:
        """Run the untimed warm-up steps."""
        for _ in range(WARMUP_STEPS):
            self.step()

    def step(self) -> RankStepTimings:
        """Time one step, starting at the same moment as the other ranks."""
        self._timings = RankStepTimings()
        self.work.optimizer.zero_grad(set_to_none=True)
        dist.barrier(group=self.group)
        self._begin_s, self._begin_cpu_s = time.perf_counter(), time.process_time()
        for number in range(self.work.accumulate):
            self._run_micro_batch(last=number == self.work.accumulate - 1)
        dist.barrier(group=self.group)
        before = time.perf_counter()
        self._clip_and_step_optimizer()
        self._timings.rest_s = time.perf_counter() - before
        return self._timings

    def gradients(self) -> tuple[list[BucketShape], list[torch.Tensor]]:
        """Run another step and return the shapes and copies of its gradient buckets."""
        self._gradients = gradients = []
        shapes = self.step().shapes
        self._gradients = None
        return shapes, gradients

    def combine_over_ranks(self, steps: Sequence[RankStepTimings]) -> CombinedStepTimings:
        """Combine timed steps over all ranks. A bucket counts as ready once it is ready on every rank."""
        rests_s = [max_over_ranks(self.group, step.rest_s)[0] for step in steps]
        ready_s = [max_over_ranks(self.group, *step.ready_s) for step in steps]
        compute_s = statistics.median(last_s for *_, last_s in ready_s)
        cpu_s = statistics.median(max_over_ranks(self.group, step.cpu_s)[0] for step in steps)
        shares = [[bucket_s / step[-1] for bucket_s in step] for step in ready_s]
        ends = [statistics.median(bucket) for bucket in zip(*shares, strict=True)]
        hide = max(1e-9, 1.0 - ends[0])
        return CombinedStepTimings(
            compute_s=compute_s,
            hide_s=compute_s * hide,
            rest_s=statistics.median(rests_s),
            ready=tuple((end - ends[0]) / hide for end in ends),
            crowding=max(1.0, compute_s * torch.get_num_threads() / cpu_s),
        )

    def _run_micro_batch(self, *, last: bool) -> None:
        batch = self.work.batch(self._micro_batches_run)
        self._micro_batches_run += 1
        self._ddp.require_backward_grad_sync = last
        with forward_context(self.work.compute, CPU):
            loss = find_loss(call_model(self._ddp, batch))
        loss.backward()

    def _clip_and_step_optimizer(self) -> None:
        if self.work.clip_norm is not None:
            torch.nn.utils.clip_grad_norm_(self.work.model.parameters(), self.work.clip_norm)
        self.work.optimizer.step()

    def _record_bucket(self, bucket: GradBucket) -> Future[torch.Tensor]:
        self._timings.ready_s.append(time.perf_counter() - self._begin_s)
        self._timings.cpu_s = time.process_time() - self._begin_cpu_s
        self._timings.shapes.append(BucketShape.from_ddp_bucket(bucket, self._names))
        if self._gradients is not None:
            self._gradients.append(bucket.buffer().clone())
        done: Future[torch.Tensor] = Future()
        done.set_result(bucket.buffer())
        return done
