"""A GPU's sustained rates for a job, and a matmul's time from its tiles, waves, start-up costs and memory traffic.

An (m x k) by (k x n) matmul is divided into tiles, which run in `ceil(tiles / multiprocessors)` waves, so a partial
wave costs as much as a full one. A long inner dimension may be split to keep the device busy when there are few tiles.
Each tile takes a fixed time to fill its pipeline and write its result. The fastest tiling is assumed, as vendor
libraries choose one by heuristics. The estimate respects the device's achievable FLOP/s and memory bandwidth.

The relative costs of fp8 scaling recipes are estimates from how each recipe works, not fitted values.

Source: NVIDIA, "Matrix Multiplication Background" (tile and wave quantization).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from trainingkit.planner.cluster.spec import Gpu
from trainingkit.planner.layout import Fp8Scaling, TrainingJob

TILES = ((256, 128, 1.0), (128, 128, 0.96), (128, 64, 0.8), (64, 64, 0.6))
"""Rows, columns, and the share of a multiprocessor's rate that a tile of that size reaches."""
SPLITS = (1, 2, 4, 8, 16)
TILE_START_S = 1.2e-6
KERNEL_START_S = 3e-6
MEMORY_SHARE = 0.82
"""Share of the data-sheet memory bandwidth that streaming kernels reach."""

ALIGNED_SHARES = {32: 1.0, 16: 0.95, 8: 0.85}
"""Relative throughput by the largest of these numbers that divides both n and k."""

UNALIGNED_SHARE = 0.4
"""Relative throughput if k is a multiple of 8 but n is not."""

SCALAR_SHARE = 0.45
"""The fraction of fp32 throughput reached by matmuls whose rows are not aligned to 16 bytes."""


class Fp8Cost(NamedTuple):
    """What an fp8 recipe costs, relative to delayed scaling: the bytes that its casts move, and its matmul speed."""

    cast_traffic: float
    matmul_share: float


FP8_COSTS: dict[Fp8Scaling, Fp8Cost] = {
    "delayed": Fp8Cost(1.0, 1.0),  # one 16-bit read and two 8-bit writes, one of them transposed
    "tensorwise": Fp8Cost(1.5, 1.0),  # one more read finds the maximum
    "rowwise": Fp8Cost(2.0, 0.85),  # maxima along both axes, and the matmul applies a scale per row and column
    "blockwise": Fp8Cost(1.5, 0.85),  # one cast per orientation, and the matmul rescales each block
}


@dataclass(frozen=True)
class Chip:
    """A device's matmul throughput (FLOP/s), multiprocessor count and memory bandwidth (bytes/s).

    `scalar` is the throughput without tensor cores, which need dimensions that are multiples of 8.
    """

    rate: float
    units: int
    memory: float
    scalar: float


def job_chip(job: TrainingJob, gpu: Gpu, *, attention: bool = False) -> Chip:
    """Return the device's rates at the job's precision. Under fp8, attention and the head stay in 16 bits."""
    precision = job.precision
    if attention and precision == "fp8":
        precision = "bf16"
    scalar = SCALAR_SHARE * gpu.rate("fp32")
    share = job.software.gemm_share * (FP8_COSTS[job.software.fp8_scaling].matmul_share if precision == "fp8" else 1.0)
    return _chip(gpu.rate(precision) * share, gpu.units, gpu.memory_gbps * 1e9 * MEMORY_SHARE, scalar)


@lru_cache(maxsize=1000)
def _chip(rate: float, units: int, memory: float, scalar: float) -> Chip:
    """Return one shared `Chip` per set of arguments, so that the `gemm_seconds` cache can compare by identity."""
    return Chip(rate, units, memory, scalar)


@lru_cache(maxsize=200_000)
def gemm_seconds(chip: Chip, m: int, n: int, k: int, batch: int = 1, width: int = 2) -> float:
    """Estimate `batch` matmuls of (m x k) by (k x n), with `width`-byte operands and a 2-byte result."""
    unit_rate = aligned_rate(chip, n, k) / chip.units
    best = math.inf
    for rows, columns, share in TILES:
        tiles = math.ceil(m / rows) * math.ceil(n / columns) * batch
        for split in SPLITS:
            inner = math.ceil(k / split)
            if split > 1 and inner < 512:
                break
            wave_s = 2.0 * rows * columns * inner / (unit_rate * share) + TILE_START_S
            merge_s = (split - 1) * m * n * batch * 8.0 / chip.memory if split > 1 else 0.0
            best = min(best, math.ceil(tiles * split / chip.units) * wave_s + merge_s)
    n_bytes = batch * (width * (m * k + k * n) + 2.0 * m * n)
    return max(best, n_bytes / chip.memory) + KERNEL_START_S


def aligned_rate(chip: Chip, n: int, k: int) -> float:
    """Return the matmul throughput that the alignment of `n` and `k` allows."""
    if k % 8:
        return min(chip.scalar, chip.rate)
    shares = (share for step, share in ALIGNED_SHARES.items() if n % step == 0 and k % step == 0)
    return chip.rate * next(shares, UNALIGNED_SHARE)


def stream_seconds(chip: Chip, n_bytes: float, kernels: float = 1.0) -> float:
    """Estimate the time that `kernels` kernels need to move `n_bytes` through device memory."""
    return n_bytes / chip.memory + kernels * KERNEL_START_S
