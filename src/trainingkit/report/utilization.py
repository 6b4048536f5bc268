"""Compute how well a run uses its devices: tokens per second and device, TFLOP/s, MFU and peak GPU memory."""

from __future__ import annotations

import statistics
from dataclasses import dataclass

from trainingkit.core.records import StartRecord, StepRecord
from trainingkit.report.rundata import RunData
from trainingkit.report.summary import finite_or_none

RECENT_STEPS = 50


@dataclass(frozen=True)
class Utilization:
    """Means over the ranks and the recent steps of the latest attempt. A figure that is unknown is None.

    Args:
        steps: The number of steps that the means cover.
        mfu: The model FLOPs utilization: `flops_per_s` as a fraction of the GPUs' peak.
        peak_bytes, peak_rank: The most memory that tensors have taken on any GPU, and that GPU's rank.
        capacity_bytes: The memory of that GPU.
    """

    is_gpu: bool
    steps: int
    tokens_per_s: float
    flops_per_s: float | None
    mfu: float | None
    peak_bytes: int
    peak_rank: int
    capacity_bytes: float | None


def measure_utilization(run: RunData) -> Utilization | None:
    """Return the utilization, or None for a run without steps, and for one on CPUs whose FLOPs are unknown."""
    last = run.last_start
    if last is None or run.job is not None:
        return None
    starts = {start.rank: start for start in run.starts if start.attempt == last.attempt}
    if any(start.machine.get("gpus", 1) != 1 for start in starts.values()):
        return None
    count = RECENT_STEPS if run.sample is None else run.sample.recent_steps
    recent = {rank.rank: steps for rank in run.ranks if (steps := _steady_steps(rank.steps[-count:], last))}
    if not recent:
        return None
    is_gpu = "gpu" in last.machine
    flops_per_s = _mean([_flops_per_s(steps) for steps in recent.values()])
    if flops_per_s is None and not is_gpu:
        return None
    peak_tflops = _mean([finite_or_none(start.machine.get("peak_tflops")) for start in starts.values()])
    fullest = max(recent, key=lambda rank: recent[rank][-1].peak_gpu_bytes)
    return Utilization(
        is_gpu=is_gpu,
        steps=max(map(len, recent.values())),
        tokens_per_s=statistics.fmean(sum(step.tokens for step in each) / _seconds(each) for each in recent.values()),
        flops_per_s=flops_per_s,
        mfu=flops_per_s / (1e12 * peak_tflops) if flops_per_s is not None and peak_tflops else None,
        peak_bytes=recent[fullest][-1].peak_gpu_bytes,
        peak_rank=fullest,
        capacity_bytes=finite_or_none(starts[fullest].machine.get("gpu_bytes")) if fullest in starts else None,
    )


def _steady_steps(steps: tuple[StepRecord, ...], start: StartRecord) -> list[StepRecord]:
    """Select the steps of an attempt. Its first step compiles and allocates, so it counts only if it is alone."""
    own = [step for step in steps if step.attempt == start.attempt and step.step_s > 0]
    return [step for step in own if step.step - 1 != start.start_step] or own


def _seconds(steps: list[StepRecord]) -> float:
    return sum(step.step_s for step in steps)


def _flops_per_s(steps: list[StepRecord]) -> float | None:
    mean = _mean([step.flops for step in steps])
    return None if mean is None else mean * len(steps) / _seconds(steps)


def _mean(values: list[float | None]) -> float | None:
    """Return the mean, or None if any value is unknown."""
    known = [value for value in values if value is not None]
    return statistics.fmean(known) if len(known) == len(values) else None
