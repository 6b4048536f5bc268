"""Measure the pipeline bubble of two single-threaded stages on separate cores.

The bubble is the idle time between the first forward and the last backward pass. With p equal stages and m
micro-batches, its expected fraction is (p - 1) / (m + p - 1).
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch.distributed as dist

from trainingkit.bench.parallel.spec import DECODER, Task, recipe_for
from trainingkit.bench.parallel.steps import Loop
from trainingkit.cluster.messages import all_gather_json, max_over_ranks
from trainingkit.parallel.pipeline import Pipeline

STAGES = 2
MICRO_BATCHES = (4, 8)
"""The micro-batch counts to measure. The check uses the first, which is the recipe default."""
MODEL = {**DECODER, "layers": 8}
"""Has enough blocks that the output head adds little to the last stage."""
MICRO_SAMPLES, SEQ = 1, 256
TURNS = 9


def measure(task: Task, folder: Path, group: dist.ProcessGroup) -> dict[str, Any]:
    """Measure the idle fraction for each micro-batch count in alternating trials."""
    cores = sorted(os.sched_getaffinity(0))
    own_core = len(cores) >= STAGES
    if own_core:
        os.sched_setaffinity(0, {cores[dist.get_rank(group)]})
    loops = {}
    for count in MICRO_BATCHES:
        settings = {"parallel.pipeline": STAGES, "parallel.micro_batches": count, "batch.size": count * MICRO_SAMPLES}
        loops[count] = Loop(recipe_for(folder, f"bubble-{count}", settings, model=MODEL, seq=SEQ))
        loops[count].step()
    idle: dict[int, list[float]] = {count: [] for count in loops}
    work: dict[int, list[float]] = {}
    begun_s = time.monotonic()
    for _ in range(TURNS):
        for count, loop in loops.items():
            share, work[count] = _idle(loop, group)
            idle[count].append(share)
        if max_over_ranks(group, time.monotonic() - begun_s)[0] > task.most_s:
            break
    return {"idle": idle, "work_s": work, "own_core": own_core}


def _idle(loop: Loop, group: dist.ProcessGroup) -> tuple[float, list[float]]:
    """Run a step, and return the stages' mean idle fraction and each stage's compute time."""
    dist.barrier(group=group)
    pipeline, timer = loop.kit.model, Timer()
    assert isinstance(pipeline, Pipeline)
    pipeline.timer = timer
    loop.step()
    stages = all_gather_json(timer.pieces, group)
    work = [float(sum(end - begin for begin, end in stage)) for stage in stages]
    intervals = [piece for stage in stages for piece in stage]
    span = max(end for _, end in intervals) - min(begin for begin, _ in intervals)
    return 1.0 - sum(work) / span / len(stages), work


class Timer:
    """Records when each forward and backward pass starts and ends, on the host's monotonic clock."""

    def __init__(self) -> None:
        self.pieces: list[tuple[float, float]] = []

    @contextlib.contextmanager
    def __call__(self, _phase: str, _name: str) -> Iterator[None]:
        """Time a block."""
        begin = time.monotonic()
        yield
        self.pieces.append((begin, time.monotonic()))
