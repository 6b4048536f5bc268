"""Estimate a convolutional network's time, treating convolutions as matmuls and the rest as memory traffic."""

from __future__ import annotations

from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.cost.chip import chip_of
from trainingkit.planner.cost.gemm import Chip, gemm_seconds, stream_seconds
from trainingkit.planner.layout import Job, Layout
from trainingkit.planner.models.convnet import Conv, ConvNet

CONV_SHARE = 0.62
"""The throughput of a convolution larger than 1x1, relative to a matmul."""
FORWARD_PASSES = 4.0
"""Memory passes per output value in forward: write, statistics, normalization and activation."""
BACKWARD_PASSES = 7.0
LAYOUT_PASSES = 3.0
"""Memory passes that convert to channels-last and back, which tensor cores need in TF32 code."""
WINOGRAD = 2.0
"""The speedup of 3x3 convolutions without tensor cores from Winograd's algorithm (Lavin and Gray 2015)."""
KERNELS_PER_CONV = 5


def conv_time(job: Job, cluster: Cluster, layout: Layout) -> tuple[float, float]:
    """Estimate the forward and backward time of one micro-batch."""
    model, images, chip = job.model, layout.micro_batch, chip_of(job, cluster.gpu)
    assert isinstance(model, ConvNet)
    matmuls = [_conv(chip, conv, images, job) for conv in model.convs]
    values = sum(conv.side**2 * conv.outside for conv in model.convs) * images * float(job.width)
    kernels = len(model.convs) * KERNELS_PER_CONV
    layout_passes = LAYOUT_PASSES if job.precision == "tf32" else 0.0
    forward = sum(matmuls) + stream_seconds(chip, (FORWARD_PASSES + layout_passes) * values, kernels)
    backward = 2 * sum(matmuls) + stream_seconds(chip, (BACKWARD_PASSES + 2 * layout_passes) * values, 2 * kernels)
    host = kernels * job.software.host_us * 1e-6
    return max(forward, host), max(backward, 1.5 * host)


def _conv(chip: Chip, conv: Conv, images: int, job: Job) -> float:
    rows = images * conv.side**2
    share = CONV_SHARE if conv.kernel > 1 else 0.8
    share *= WINOGRAD if job.precision == "fp32" and conv.kernel == 3 else 1.0
    slower = Chip(chip.rate * share, chip.units, chip.memory, chip.scalar)
    inner = max(32, -(-conv.inner // 32) * 32)
    return gemm_seconds(slower, rows, conv.outside, inner, 1, job.width if conv.kernel == 1 else 1)
