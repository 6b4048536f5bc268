"""Estimate the inputs of a forecast from a parameter count, a step time and a link."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from trainingkit.advise.codec_bytes import CodecTraffic
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import parse_rate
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
TCP_SHARE = 1448 / 1514
"""The fraction of a full Ethernet frame that is TCP payload."""
MIN_RATE_BPS = 10_000


@dataclass(frozen=True)
class ForecastInputs:
    """The inputs of a step-time forecast. `notes` records what they assume, such as the parameter count."""

    situation: JobProfile
    notes: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class StatedWorkload:
    """A training workload that the user describes with numbers, so that no model has to run.

    Args:
        params: The number of trainable parameters.
        step_s: The step time without communication.
        backward_share: The fraction of the step during which gradients become ready.
        bucket_mb: The fp32 bucket size, or None for the trainer's default.
        is_lora: Whether the matrices are adapters, which are too thin for low-rank codecs.
        alone_s: See `JobProfile`.
    """

    params: int
    step_s: float
    ranks: int
    link: Link
    backward_share: float = BACKWARD_SHARE
    bucket_mb: float | None = None
    is_lora: bool = False
    alone_s: tuple[float, ...] = ()


def stated_link(rate: str, delay_s: float) -> Link:
    """Return the link with a line rate such as "25mbit" and a one-way delay. Raise `ConfigError` for a bad rate."""
    rate_bps = parse_rate(rate, field="--link")
    if rate_bps < MIN_RATE_BPS:
        raise ConfigError(
            "This link is too slow for TCP.",
            field="--link",
            found=repr(rate),
            expected="10kbit or more",
            next_step="Raise it.",
        )
    return Link(rate_bps / 8 * TCP_SHARE, delay_s)


def estimate_inputs(workload: StatedWorkload, levels: Sequence[Level] | None = None) -> ForecastInputs:
    """Return the forecast inputs for `levels`, by default for all. All parameters are treated as equal matrices."""
    levels = all_levels() if levels is None else levels
    elements = min(workload.params, round(bucket_size_mb(workload.params, workload.bucket_mb) * (1 << 20) / 4))
    width = min(round((workload.params * WIDTH_PER_LAYER / 12) ** (1 / 3)), math.isqrt(elements))
    if workload.is_lora:
        width = min(width, LORA_RANK)
    elements -= elements % width
    buckets = max(1, round(workload.params / elements))
    shape = BucketShape((MATRIX,), {MATRIX: elements})
    shapes = {MATRIX: (elements // width, width)}
    traffic = CodecTraffic.from_levels(levels, {MATRIX}, workload.ranks, shapes=shapes)
    scale = workload.params / elements
    loads = [_spread_over_buckets(load, buckets, scale) for load in traffic.exchange_loads([shape])]
    return combine_inputs(workload, levels, loads, buckets)


def combine_inputs(
    workload: StatedWorkload, levels: Sequence[Level], loads: Sequence[ExchangeLoad], buckets: int
) -> ForecastInputs:
    """Add the workload's compute times to the traffic of each level. The codecs are assumed to run on a GPU."""
    loads = [
        replace(load, apply_s=estimate_apply_s(level, workload.params, on_gpu=True))
        for level, load in zip(levels, loads, strict=True)
    ]
    window = ComputeWindow(workload.step_s, workload.step_s * workload.backward_share, shared=0.0)
    profile = JobProfile(
        workload.ranks, workload.link, window, 0.0, tuple(loads), tuple(levels), alone_s=workload.alone_s
    )
    return ForecastInputs(profile, {"parameters": workload.params, "buckets": buckets})


def _spread_over_buckets(load: ExchangeLoad, buckets: int, scale: float) -> ExchangeLoad:
    """Multiply one bucket's bytes by `scale` and divide them over `buckets` equal buckets."""
    return replace(load, bucket_bytes=(load.bucket_bytes[0] * scale / buckets,) * buckets)
