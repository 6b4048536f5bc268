"""Build and time one rank's contenders, each with its own model and optimizer.

The lab's hosts share one clock. A trial starts at an agreed time and ends when the last rank finishes, so it includes
no barrier latency.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from trainingkit.bench.contender import Builder, Contender, Setting
from trainingkit.bench.contender_lookup import builder_of
from trainingkit.bench.naming import read_name
from trainingkit.bench.network.interfaces import sent_bytes
from trainingkit.bench.network.spec import AGAIN, NetworkSpec, Scale
from trainingkit.bench.paired import ContenderFailed
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.cluster.rendezvous import JoinedRanks
from trainingkit.core.section import choose
from trainingkit.data import SOURCES
from trainingkit.data.batch import Batch, eval_batches, gather
from trainingkit.data.contract import Corpus
from trainingkit.data.order import SampleOrder
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.models import MODELS
from trainingkit.optim import OPTIMIZERS
from trainingkit.precision.compute import ComputePrecision, forward_context
from trainingkit.trainer.loop.evaluate import evaluate
from trainingkit.trainer.loop.rng import seed_all

PEAK_LR = 1e-3
WARMUP_STEPS = 10
CLIP_NORM = 1.0
LEAST_LEAD_S = 0.02
CPU = torch.device("cpu")


@dataclass
class ContenderState:
    """A contender's model, optimizer and training state on this rank.

    Args:
        compute: "bf16" or "fp32".
        batch_size: Samples per step and host.
        peak_rates: The peak learning rate of each parameter group.
        factor: Maps a 0-based step to its learning-rate multiplier.
        said_bytes: The bytes that the contender reported for its last step.
    """

    name: str
    contender: Contender
    model: nn.Module
    optimizer: torch.optim.Optimizer
    compute: str
    batch_size: int
    peak_rates: list[float]
    factor: Callable[[int], float]
    steps: int = 0
    said_bytes: float = 0.0
    losses: list[list[float]] = field(default_factory=list)


@dataclass(frozen=True)
class Turn:
    """One trial's step time on the slowest rank, and this rank's measured and reported bytes per step."""

    seconds: float
    wire_bytes: float | None
    said_bytes: float


class Rank:
    """Builds, trains and times the contenders on one rank.

    Args:
        compute: "bf16" or "fp32".
        workload: Replaces the scale that `spec` names and the standard library's bytes.
    """

    def __init__(
        self, spec: NetworkSpec, joined: JoinedRanks, compute: str, workload: tuple[Scale, Corpus] | None = None
    ) -> None:
        self.spec = spec
        self.joined = joined
        self.compute = compute
        self.world_size = dist.get_world_size(joined.group)
        self.scale, self.corpus = workload or _stdlib_workload(spec.job())
        self._order = SampleOrder(len(self.corpus.train), spec.seed)
        self._lead_s = LEAST_LEAD_S

    def enter(
        self,
        name: str,
        build: Builder | None = None,
        *,
        rates: Mapping[str, float] | None = None,
        factor: Callable[[int], float] | None = None,
    ) -> ContenderState:
        """Build a contender from the shared seed. "X again" is a second copy of "X". All ranks must call this.

        Args:
            build: Overrides the builder that is registered for `name`.
            rates: Optimizer settings that apply unless the name sets them. Defaults to a rate of `PEAK_LR`.
            factor: Maps a 0-based step to its learning-rate multiplier. Defaults to a linear warm-up.
        """
        seed_all(self.spec.seed)
        named = read_name(name.removesuffix(AGAIN))
        model = choose(MODELS, self.scale.model, field="model").build(self.corpus.info)
        settings = {**({"lr": PEAK_LR} if rates is None else rates), **named.optimizer}
        optimizer = choose(OPTIMIZERS, settings, field="optimizer").build(model)
        timeout = datetime.timedelta(seconds=self.spec.timeout_s)
        group = dist.new_group(backend="gloo", timeout=timeout)
        assert isinstance(group, dist.ProcessGroup)
        setting = Setting(group, self.spec.codec, self.spec.timeout_s, optimizer, self.spec.max_every)
        build = build or builder_of(named.way)
        peaks = [parameters["lr"] for parameters in optimizer.param_groups]
        compute, batch = named.compute or self.compute, named.batch or self.scale.batch_size
        return ContenderState(
            name, build(model, setting), model, optimizer, compute, batch, peaks, factor or warmup_factor
        )

    def turn(self, entrant: ContenderState, steps: int, *, rests: bool = False) -> Turn:
        """Time `steps` steps, starting simultaneously on all ranks.

        Args:
            rests: Also wait for pending communication.

        Raises:
            ContenderFailed: On all ranks, if the contender fails on any.
        """
        batches = [self.batch(entrant, number) for number in range(steps)]
        start_s = self._common_start()
        before = sent_bytes()
        reported, problem = 0, ""
        try:
            for batch in batches:
                reported += self.step(entrant, batch)
            if rests:
                entrant.contender.rest()
        except RuntimeError as error:
            problem = str(error).splitlines()[0][:300]
            self.joined.store.set(f"failed/{entrant.name}", f"rank {self.joined.rank}: {problem}")
        own_s = time.monotonic() - start_s
        entrant.optimizer.zero_grad(set_to_none=True)
        seconds, failed = max_over_ranks(self.joined.group, own_s, 1.0 if problem else 0.0)
        if failed:
            raise ContenderFailed(self.joined.store.get(f"failed/{entrant.name}").decode())
        entrant.said_bytes = reported / steps
        after = sent_bytes()
        counted = None if before is None or after is None else (after - before) / steps
        return Turn(seconds / steps, counted, reported / steps)

    def evaluate_if_due(self, entrant: ContenderState, *, even_if_not_due: bool = False) -> None:
        """Record the validation loss if an evaluation is due. All ranks must call this."""
        due = even_if_not_due or entrant.steps % self.spec.eval_every == 0
        if not entrant.contender.agrees or not due:
            return
        share = eval_batches(
            self.corpus.validation, self.scale.batch_size, self.joined.rank, self.world_size, self.scale.eval_samples
        )
        group = self.joined.group
        with entrant.contender.agreed():
            compute = ComputePrecision(entrant.compute, CPU)
            metrics, _ = evaluate(entrant.model, share, info=None, group=group, compute=compute, device=CPU)
        entrant.losses.append([float(entrant.steps), metrics["loss"]])

    def set_links(self, folder: JobFolder, rate: str) -> None:
        """Change the rate of all links while they are idle. All ranks must call this."""
        dist.barrier(group=self.joined.group)
        if self.joined.rank == 0:
            folder.request_rate(rate, timeout_s=self.spec.timeout_s)
        dist.barrier(group=self.joined.group)

    def broadcast(self, value: float) -> float:
        """Return rank 0's value on every rank."""
        tensor = torch.tensor([value], dtype=torch.float64)
        dist.broadcast(tensor, src=0, group=self.joined.group)
        return float(tensor)

    def facts(self, entrant: ContenderState) -> dict[str, Any]:
        """Describe the workload for the report."""
        return {
            "parameters": sum(p.numel() for p in entrant.model.parameters()),
            "batch": f"{self.scale.batch_size} x {self.scale.seq_len} bytes on each host",
            "data": self.corpus.info.name,
            "compute": self.compute,
            "threads": torch.get_num_threads(),
            "optimizer": f"fused AdamW, peak rate {PEAK_LR} after {WARMUP_STEPS} steps",
            "validation_samples": self.scale.eval_samples,
        }

    def step(self, entrant: ContenderState, batch: Batch) -> int:
        """Run one step without a common start, and return the bytes that the contender reports sending."""
        contender, optimizer = entrant.contender, entrant.optimizer
        for group, peak in zip(optimizer.param_groups, entrant.peak_rates, strict=True):
            group["lr"] = peak * entrant.factor(entrant.steps)
        optimizer.zero_grad(set_to_none=True)
        with contender.backward():
            with forward_context(entrant.compute, CPU):
                loss = contender.module(**batch).loss
            loss.backward()
        torch.nn.utils.clip_grad_norm_(entrant.model.parameters(), CLIP_NORM)
        optimizer.step()
        entrant.steps += 1
        return contender.finish()

    def batch(self, entrant: ContenderState, ahead: int = 0) -> Batch:
        """Return this rank's batch for an upcoming step. Contenders with equal batch sizes get the same data."""
        size = entrant.batch_size
        first = ((entrant.steps + ahead) * self.world_size + self.joined.rank) * size
        return gather(self.corpus.train, self._order.indices(first, size))

    def _common_start(self) -> float:
        """Agree on a start time in the near future, and wait for it."""
        asked_s = time.monotonic()
        start_s = max_over_ranks(self.joined.group, asked_s + self._lead_s)[0]
        now_s = time.monotonic()
        self._lead_s = min(1.0, max(LEAST_LEAD_S, 2 * (now_s - asked_s), self._lead_s / 2))
        time.sleep(max(0.0, start_s - now_s))
        return start_s


def _stdlib_workload(scale: Scale) -> tuple[Scale, Corpus]:
    return scale, choose(SOURCES, {"kind": "stdlib", "seq_len": scale.seq_len}, field="data").open()


def warmup_factor(step: int) -> float:
    """Return the learning-rate multiplier of a linear warm-up over `WARMUP_STEPS`."""
    return min(1.0, (step + 1) / WARMUP_STEPS)
