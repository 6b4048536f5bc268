"""Build, train and time contenders on one rank of a benchmark, each with its own model and optimizer.

The lab's hosts share one clock. A trial starts at an agreed time and ends when the last rank finishes, so it includes
no barrier latency.
"""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.allocator import keep_freed_memory
from trainingkit.cluster.machine import has_fast_bf16, threads_per_worker
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.cluster.network import connect_group
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.rendezvous import JoinedRanks, join, leave
from trainingkit.core.errors import ClusterError
from trainingkit.core.section import choose
from trainingkit.data import SOURCES
from trainingkit.data.batch import Batch, eval_batches, gather
from trainingkit.data.contract import Corpus
from trainingkit.data.order import SampleOrder
from trainingkit.models import MODELS
from trainingkit.optim.registry import OPTIMIZERS
from trainingkit.precision.compute import ComputePrecision, choose_compute, forward_context
from trainingkit.precision.section import PrecisionSection
from trainingkit.trainer.evaluate import evaluate
from trainingkit.trainer.state.rng import seed_all
from trainingkit_lab.bench import DEFAULT_CODEC, contenders
from trainingkit_lab.bench.contenders import BuildContext, Builder, Compute, Contender
from trainingkit_lab.bench.loop import StockLoop, model_loss
from trainingkit_lab.bench.paired import ContenderFailed
from trainingkit_lab.bench.scales import SCALES, Scale
from trainingkit_lab.jobfolder import JobFolder

PEAK_LR = 1e-3
WARMUP_STEPS = 10
CLIP_NORM = 1.0
MIN_LEAD_S = 0.02
CPU = torch.device("cpu")


@dataclass(frozen=True)
class RankSettings:
    """Settings shared by all contenders on a rank. See `BuildContext` for `codec`, `timeout_s` and `max_every`."""

    hosts: int = 4
    scale: str = "full"
    seed: int = 0
    eval_every: int = 5
    codec: str = DEFAULT_CODEC
    timeout_s: float = 120.0
    max_every: int | None = None


class Replica(StockLoop):
    """A contender's model on this rank, trained in a plain PyTorch loop with autocast and gradient clipping.

    Attributes:
        compute: "bf16" or "fp32".
        batch_size: Samples per step and host.
        is_alone: Whether it trains as if there were no other ranks, on all samples.
        reported_bytes: The bytes per step that the contender reported in its last trial.
        losses: [steps taken, validation loss] for each evaluation.
    """

    def __init__(
        self,
        name: str,
        contender: Contender,
        model: nn.Module,
        optimizer: Optimizer,
        compute: str,
        batch_size: int,
        lr_factor: Callable[[int], float],
        is_alone: bool = False,
        loss: Callable[[nn.Module, Any], torch.Tensor] = model_loss,
    ) -> None:
        contexts = {"forward_context": partial(forward_context, compute, CPU), "backward_context": contender.backward}
        super().__init__(contender.module, optimizer, loss=loss, clip_norm=CLIP_NORM, lr_factor=lr_factor, **contexts)
        self.name, self.contender, self.model = name, contender, model
        self.compute, self.batch_size, self.is_alone = compute, batch_size, is_alone
        self.reported_bytes = 0.0
        self.losses: list[list[float]] = []

    def digest(self) -> str:
        """Return the SHA-256 of the model's parameters."""
        total = hashlib.sha256()
        for parameter in self.model.parameters():
            total.update(parameter.detach().contiguous().view(torch.uint8).numpy().tobytes())
        return total.hexdigest()


@dataclass(frozen=True)
class TrialTiming:
    """One timing trial's step time on the slowest rank, and this rank's measured and self-reported traffic."""

    seconds: float
    wire_bytes: float | None
    reported_bytes: float


class Rank:
    """Builds, trains and times the contenders on one rank. All ranks must call the same methods in the same order.

    Args:
        compute: "bf16" or "fp32".
        workload: The model size and the corpus. Defaults to `settings.scale` and Python's standard library source.
    """

    def __init__(
        self, settings: RankSettings, joined: JoinedRanks, compute: str, workload: tuple[Scale, Corpus] | None = None
    ) -> None:
        if workload is None:
            scale = SCALES[settings.scale]
            workload = scale, choose(SOURCES, {"kind": "stdlib", "seq_len": scale.seq_len}, field="data").open()
        self.settings = settings
        self.joined = joined
        self.compute = compute
        self.world_size = dist.get_world_size(joined.group)
        self.scale, self.corpus = workload
        self._order = SampleOrder(len(self.corpus.train), settings.seed)
        self._lead_s = MIN_LEAD_S

    def build_replica(
        self,
        name: str,
        build: Builder | None = None,
        *,
        rates: Mapping[str, float] | None = None,
        compute: str | None = None,
        lr_factor: Callable[[int], float] = lambda step: min(1.0, (step + 1) / WARMUP_STEPS),
    ) -> Replica:
        """Build a contender by name, from the shared seed. "X again" is a second copy of "X".

        Args:
            build: Overrides the builder that the name selects.
            rates: Optimizer settings that apply unless the name sets them. Defaults to a rate of `PEAK_LR`.
            compute: The precision that applies unless the name sets one. Defaults to the rank's.
            lr_factor: Maps a 0-based step to its learning-rate multiplier.
        """
        settings, named = self.settings, contenders.parse_name(name.removesuffix(contenders.TWIN_SUFFIX))
        seed_all(settings.seed)
        model = choose(MODELS, self.scale.model, field="model").build(self.corpus.info)
        table = {**({"lr": PEAK_LR} if rates is None else rates), **named.optimizer}
        optimizer = choose(OPTIMIZERS, table, field="optimizer").build(model)
        group = connect_group(range(dist.get_world_size()), backend="gloo", timeout_s=settings.timeout_s)
        context = BuildContext(group, settings.codec, settings.timeout_s, optimizer, settings.max_every)
        contender = (build or contenders.find_builder(named.method))(model, context)
        compute, batch_size = named.compute or compute or self.compute, named.batch or self.scale.batch_size
        return Replica(name, contender, model, optimizer, compute, batch_size, lr_factor)

    def batch(self, replica: Replica, steps_ahead: int = 0) -> Batch:
        """Return this rank's batch for an upcoming step. Contenders with equal batch sizes get the same data."""
        step = replica.steps + steps_ahead
        number = step if replica.is_alone else step * self.world_size + self.joined.rank
        return gather(self.corpus.train, self._order.indices(number * replica.batch_size, replica.batch_size))

    def time_trial(self, replica: Replica, steps: int, *, drain: bool = False) -> TrialTiming:
        """Time `steps` steps, starting simultaneously on all ranks.

        Args:
            drain: Also wait for pending communication.

        Raises:
            ContenderFailed: On all ranks, if the contender fails on any.
        """
        batches = [self.batch(replica, number) for number in range(steps)]
        start_s = self._wait_for_common_start()
        before = interface_bytes()
        reported, problem = 0, ""
        try:
            for batch in batches:
                replica.step(batch)
                reported += replica.contender.finish()
            if drain:
                replica.contender.drain()
        except RuntimeError as error:
            problem = str(error).splitlines()[0][:300]
            self.joined.store.set(f"failed/{replica.name}", f"rank {self.joined.rank}: {problem}")
        own_s = time.monotonic() - start_s
        replica.optimizer.zero_grad()
        seconds, failed = max_over_ranks(self.joined.group, own_s, 1.0 if problem else 0.0)
        if failed:
            raise ContenderFailed(self.joined.store.get(f"failed/{replica.name}").decode())
        replica.reported_bytes = reported / steps
        after = interface_bytes()
        counted = None if before is None or after is None else (after - before) / steps
        return TrialTiming(seconds / steps, counted, reported / steps)

    def evaluate_if_due(self, replica: Replica, *, even_if_not_due: bool = False) -> bool:
        """Record the global model's validation loss if an evaluation is due. Return whether it evaluated."""
        if not replica.contender.communicates or not (even_if_not_due or replica.steps % self.settings.eval_every == 0):
            return False
        share = eval_batches(
            self.corpus.validation, self.scale.batch_size, self.joined.rank, self.world_size, self.scale.eval_samples
        )
        with replica.contender.global_weights():
            compute = ComputePrecision(replica.compute, CPU)
            metrics, _ = evaluate(replica.model, share, info=None, group=self.joined.group, compute=compute, device=CPU)
        replica.losses.append([float(replica.steps), metrics["loss"]])
        return True

    def set_links(self, folder: JobFolder, rate: str) -> None:
        """Set the bandwidth of all emulated network links while no rank is sending."""
        dist.barrier(group=self.joined.group)
        if self.joined.rank == 0:
            folder.request_rate(rate, timeout_s=self.settings.timeout_s)
        dist.barrier(group=self.joined.group)

    def broadcast(self, value: float) -> float:
        """Return rank 0's value on every rank."""
        tensor = torch.tensor([value], dtype=torch.float64)
        dist.broadcast(tensor, src=0, group=self.joined.group)
        return float(tensor)

    def facts(self, replica: Replica) -> dict[str, Any]:
        """Describe the workload for the report."""
        return {
            "parameters": sum(p.numel() for p in replica.model.parameters()),
            "batch": f"{self.scale.batch_size} x {self.scale.seq_len} bytes on each host",
            "data": self.corpus.info.name,
            "compute": self.compute,
            "threads": torch.get_num_threads(),
            "optimizer": f"fused AdamW, peak rate {PEAK_LR} after {WARMUP_STEPS} steps",
            "validation_samples": self.scale.eval_samples,
        }

    def _wait_for_common_start(self) -> float:
        """Agree on a start time in the near future, and wait for it."""
        called_s = time.monotonic()
        start_s = max_over_ranks(self.joined.group, called_s + self._lead_s)[0]
        now_s = time.monotonic()
        self._lead_s = min(1.0, max(MIN_LEAD_S, 2 * (now_s - called_s), self._lead_s / 2))
        time.sleep(max(0.0, start_s - now_s))
        return start_s


@contextlib.contextmanager
def open_rank(settings: RankSettings) -> Iterator[Rank]:
    """Set this process's threads and allocator, and join the other ranks. On exit, wait for them and leave.

    Raises:
        ClusterError: If no launcher started this process.
    """
    torch.set_num_threads(threads_per_worker(settings.hosts))
    keep_freed_memory()
    joined = join(find_place(), join_s=settings.timeout_s, timeout_s=3 * settings.timeout_s)
    if joined is None:
        raise ClusterError("The benchmark worker needs a launcher.", field="RANK", next_step="Run trainingkit bench.")
    yield Rank(settings, joined, default_compute())
    dist.barrier(group=joined.group)
    leave()


def default_compute() -> Compute:
    """Return this machine's default compute dtype."""
    compute, _ = choose_compute(PrecisionSection(), CPU, cpu_has_bf16=has_fast_bf16())
    return "bf16" if compute == "bf16" else "fp32"


def interface_bytes(counters: str | None = None) -> int | None:
    """Return the kernel's count of the bytes sent, with headers, on all interfaces but loopback. None if there is none.

    Args:
        counters: The contents of /proc/net/dev. Defaults to those of this process's network namespace.
    """
    lines = (Path("/proc/self/net/dev").read_text(encoding="utf-8") if counters is None else counters).splitlines()
    interfaces = [line.partition(":") for line in lines if ":" in line]
    sent = [int(columns.split()[8]) for name, _, columns in interfaces if name.strip() != "lo"]
    return sum(sent) if sent else None
