"""The inputs of a forecast, which the ranks measure and pass to the command as JSON.

They can also be estimated from the parameter count, the step time and the link, without running the model.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from pydantic import TypeAdapter

from trainingkit.advise.codec_time import CodecBenchmark
from trainingkit.advise.link_rate import STATED
from trainingkit.sync.auto.advice import JobProfile
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link, estimate_apply_s
from trainingkit.sync.auto.levels import Level, all_levels
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit.sync.gradients.buckets import BucketShape

BACKWARD_SHARE = 2 / 3
"""Backward's share of the compute time, assuming that it costs twice as much as forward."""
WIDTH_PER_LAYER = 128
"""Low-rank levels assume a transformer of 12 x layers x width^2 parameters with this aspect ratio."""
LORA_RANK = 8
MATRIX = "matrix"


@dataclass(frozen=True)
class ForecastInputs:
    """The inputs of a step-time forecast. `notes` records how they were obtained, such as the thread count."""

    situation: JobProfile
    notes: dict[str, Any] = field(default_factory=dict)

    def to_json(self) -> str:
        """Serialize to JSON."""
        return json.dumps(dataclasses.asdict(self))

    @staticmethod
    def from_json(text: str) -> ForecastInputs:
        """Parse the result of `to_json`."""
        return TypeAdapter(ForecastInputs).validate_json(text)


@dataclass(frozen=True)
class StatedWorkload:
    """A training workload that the user describes with numbers, so that no model has to run.

    Args:
        params: The parameter count. All parameters are treated as matrices.
        step_s: The step time without communication.
        backward_share: The fraction of the step during which gradients become ready.
        bucket_mb: The fp32 bucket size, or None for the trainer's default.
        code_here: Whether to time the codecs on this CPU and add the result to the step time.
        is_lora: Whether the matrices are adapters, which are too thin for low-rank codecs.
        alone_s: See `JobProfile`.
    """

    params: int
    step_s: float
    ranks: int
    link: Link
    backward_share: float = BACKWARD_SHARE
    bucket_mb: float | None = None
    code_here: bool = False
    is_lora: bool = False
    alone_s: tuple[float, ...] = ()


def estimate_inputs(workload: StatedWorkload, levels: Sequence[Level] | None = None) -> ForecastInputs:
    """Return the forecast inputs for `levels`, by default for all compression levels."""
    levels = all_levels() if levels is None else levels
    elements = min(workload.params, round(bucket_size_mb(workload.params, workload.bucket_mb) * (1 << 20) / 4))
    width = min(round((workload.params * WIDTH_PER_LAYER / 12) ** (1 / 3)), math.isqrt(elements))
    if workload.is_lora:
        width = min(width, LORA_RANK)
    elements -= elements % width
    buckets = max(1, round(workload.params / elements))
    shape = BucketShape((MATRIX,), {MATRIX: elements})
    shapes = {MATRIX: (elements // width, width)}
    bench = CodecBenchmark.from_levels(levels, {MATRIX}, workload.ranks, shapes=shapes, compiles=workload.code_here)
    gradient = torch.randn(elements, generator=torch.Generator().manual_seed(0))
    scale = workload.params / elements
    loads = []
    for level, load in zip(levels, bench.exchange_loads([shape]), strict=True):
        code_s = scale * bench.code_s(level, [shape], [gradient]) if workload.code_here else 0.0
        apply_s = estimate_apply_s(level, workload.params, on_gpu=not workload.code_here)
        loads.append(replace(_spread_over_buckets(load, buckets, scale), code_s=code_s, apply_s=apply_s))
    shared = 1.0 if workload.code_here else 0.0
    window = ComputeWindow(workload.step_s, workload.step_s * workload.backward_share, shared)
    profile = JobProfile(
        workload.ranks, workload.link, window, 0.0, tuple(loads), tuple(levels), alone_s=workload.alone_s
    )
    codecs = "timed on this CPU" if workload.code_here else "assumed to run on a GPU"
    return ForecastInputs(
        profile, {"parameters": workload.params, "buckets": buckets, "codecs": codecs, "link": STATED}
    )


def _spread_over_buckets(load: ExchangeLoad, buckets: int, scale: float) -> ExchangeLoad:
    """Multiply one bucket's bytes by `scale` and divide them over `buckets` equal buckets."""
    return replace(load, bucket_bytes=(load.bucket_bytes[0] * scale / buckets,) * buckets)
