"""Add activations to the launch check's estimate, and compare a worker's peak with its limit (`trainingkit memory`)."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from trainingkit.config.compatibility import checkpointing_mode
from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import BUDGET
from trainingkit.core.datainfo import DataInfo
from trainingkit.trainer.memory.accounting import ACTIVATIONS, FrozenBytes, Remedy, find_remedies
from trainingkit.trainer.memory.budget import STEP
from trainingkit.trainer.memory.footprint import Footprint, Phases
from trainingkit.trainer.memory.launch_estimate import LaunchEstimate, LaunchEstimator
from trainingkit.trainer.memory_model import GPU_SHARE
from trainingkit.trainer.worker_memory import PROCESS_BYTES, HostMemory


@dataclass(frozen=True)
class WorkerPeak:
    """The estimated memory of the worker that needs the most, and its limits, in bytes.

    Args:
        phases: The memory on the training device in each phase, by category.
        host_phases: The same for the host of a GPU run. It is empty on a CPU.
        process: The process overhead on the training device, which is 0 on a GPU.
        tokens: The size of the micro-batch whose activations are counted, or 0 if the samples are not text.
        limit, limited_by: The bytes that a worker may take, including `process`, and where that limit comes from.
        host_limit: A worker's share of the host's free memory.
        least: The total with full activation checkpointing and streaming, or None if the run would not use them.
        streamable: The frozen weights that `least` streams.
        remedies: Settings that reduce the memory, if the worker does not fit.
    """

    phases: Phases
    host_phases: Phases
    process: int
    tokens: int
    limit: int
    limited_by: str
    host_limit: int
    least: int | None = None
    streamable: int = 0
    remedies: Sequence[Remedy] = ()

    @property
    def parts(self) -> Mapping[str, int]:
        """The bytes by category in the largest phase."""
        return _largest_phase(self.phases)

    @property
    def total(self) -> int:
        """The peak including the process overhead, which is what `memory.budget` limits."""
        return self.process + sum(self.parts.values())

    @property
    def host(self) -> int:
        """The peak host memory of a GPU worker, or 0 on a CPU."""
        return PROCESS_BYTES + _largest_phase(self.host_phases).total() if self.host_phases else 0

    @property
    def excess(self) -> int:
        """The bytes by which a worker exceeds its limit after the run has saved what it can. It is negative if none."""
        return (self.total if self.least is None else self.least) - self.limit

    @property
    def fits(self) -> bool:
        """Whether a worker fits on its device and on its host."""
        return self.excess <= 0 and self.host <= self.host_limit


def estimate_peak(recipe: Recipe, info: DataInfo, host: HostMemory) -> WorkerPeak:
    """Estimate a worker's peak from the shapes of the model's parameters."""
    estimator = LaunchEstimator(info, host)
    estimate = estimator.estimate(recipe)
    is_checkpointed = checkpointing_mode(recipe) == "full"
    # Without `batch.size`, a replica's micro-batches shrink to single samples when memory is short.
    tokens = estimate.tokens
    if estimate.is_replica and recipe.batch.has_size and tokens:
        tokens = (info.seq_len or 0) * recipe.batch.size
    limit, limited_by = _find_limit(recipe, host)
    host_phases = max((each.host for each in estimate.footprints), key=lambda each: _largest_phase(each).total())
    peak = WorkerPeak(
        phases=_count_phases(estimate, tokens, is_checkpointed=is_checkpointed),
        host_phases=host_phases if host.gpus else {},
        process=0 if host.gpus else PROCESS_BYTES,
        tokens=tokens,
        limit=limit,
        limited_by=limited_by,
        host_limit=host.ram // host.workers,
    )
    if peak.excess <= 0:
        return peak

    parts = peak.parts
    blocks = estimate.memory.activations.blocks
    frozen = FrozenBytes.of(estimator.meta_model(recipe), recipe)
    checkpoints_itself = estimate.is_replica or recipe.parallel.pipeline > 1 or recipe.memory.budget is not None
    if checkpoints_itself and blocks:
        parts = _largest_phase(_count_phases(estimate, tokens, is_checkpointed=True))
        peak = replace(peak, least=peak.process + parts.total() - frozen.streamable, streamable=frozen.streamable)
        blocks = 0  # No setting checkpoints more of them.
    if peak.excess <= 0:
        return peak
    remedies = find_remedies(
        parts,
        recipe,
        ranks=host.workers * host.hosts,
        blocks=blocks,
        missing=peak.excess,
        limit=limit,
        frozen=frozen,
        tokens=(info.seq_len or 0) if tokens else 0,
    )
    return replace(peak, remedies=remedies)


def _count_phases(estimate: LaunchEstimate, tokens: int, *, is_checkpointed: bool) -> Phases:
    """Return the phases of the pipeline position that needs the most, with the activations of `tokens` tokens."""
    parallel = estimate.recipe.parallel
    if parallel.pipeline > 1:
        tokens = math.ceil(tokens / parallel.micro_batches)
    # Context ranks hold the whole output of the last block, and the message in which it is gathered.
    gathered = 2 * tokens * estimate.memory.activations.boundary if parallel.context > 1 else 0
    tokens = math.ceil(tokens / parallel.context)

    def with_activations(footprint: Footprint) -> Phases:
        activations = replace(estimate.memory.activations, blocks=len(footprint.share.blocks))
        checkpointed = activations.blocks if is_checkpointed else 0
        in_passes = round(footprint.share.in_flight * activations.peak(tokens, checkpointed) + gathered)
        # The exchange and the update allocate their temporaries after backward has freed the activations.
        temporaries = max(in_passes, footprint.after_backward, estimate.memory.update)
        return {**footprint.device, STEP: footprint.device[STEP] + Counter({ACTIVATIONS: temporaries})}

    return max(map(with_activations, estimate.footprints), key=lambda phases: _largest_phase(phases).total())


def _largest_phase(phases: Phases) -> Counter[str]:
    return +max(phases.values(), key=Counter.total)


def _find_limit(recipe: Recipe, host: HostMemory) -> tuple[int, str]:
    """Return the bytes that one worker may take, and a description of that limit."""
    if host.gpus:
        usable = int(GPU_SHARE * min(host.gpus))
        description = f"{GPU_SHARE:.0%} of the GPU's memory"
    else:
        usable = host.ram // host.workers
        description = f"free memory of this machine, shared by {host.workers}" if host.workers > 1 else "free memory"
    budget = recipe.memory.budget_bytes
    if budget is not None and budget <= usable:
        return budget, BUDGET
    return usable, description
