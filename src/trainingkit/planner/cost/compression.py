"""Estimate the bytes and the device time of an exchange with a codec or local steps."""

from __future__ import annotations

from functools import lru_cache

from trainingkit.codec.size import is_low_rank, matrix_bytes, message_bytes
from trainingkit.codec.spec import parse
from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.layout import Job, Layout
from trainingkit.planner.trainable import trainable_of

EXEMPT_BYTES = 2
"""Embeddings, the head and small tensors are sent in bf16."""
CPU_CODEC_S = 1.2e-8
"""Seconds per parameter that a CPU worker spends on encoding and decoding."""
GPU_CODEC_BYTES = 40
"""Memory traffic per parameter of encoding and decoding on a GPU. This is an estimate, not a measurement."""
TYPICAL_HIDDEN = 1024
ROUND_FACTOR = 2.0
"""A sync round of local steps also computes and applies the weight difference."""


def bytes_per_parameter(job: Job, layout: Layout) -> float:
    """Return the mean message size per trained parameter."""
    if layout.codec == "none":
        stored = job.trainer.weight_bytes if job.trainer and layout.every == 1 and not job.lora_rank else None
        return stored or job.grad_bytes
    counts = trainable_of(job)
    exempt = (counts.small + (0 if job.compress_embeddings else counts.embeddings)) / counts.parameters
    if not is_low_rank(layout.codec):
        return exempt * EXEMPT_BYTES + (1 - exempt) * _codec_bytes(layout.codec)
    # A typical matrix of a transformer or adapter. All-gather sends replicas / 2 times as much as a ring.
    hidden = getattr(job.model, "hidden", TYPICAL_HIDDEN)
    rows, columns = job.lora_rank or hidden, max(1, 2 * hidden // layout.tp)
    matrices = matrix_bytes(parse(layout.codec), rows, columns) / (rows * columns)
    return (exempt * EXEMPT_BYTES + (1 - exempt) * matrices) * max(1.0, layout.replicas / 2)


def input_embedding_share(job: Job, layout: Layout) -> float:
    """Return the fraction of the message that holds the input embedding, whose gradient is ready last."""
    counts = trainable_of(job)
    share = min(counts.embeddings, getattr(job.model, "embedding_params", 0)) / counts.parameters
    exempt = layout.codec != "none" and not job.compress_embeddings
    return share * EXEMPT_BYTES / bytes_per_parameter(job, layout) if exempt else share


def codec_seconds(cluster: Cluster, layout: Layout, parameters: float) -> float:
    """Estimate the mean time per step that a rank spends on encoding and decoding its parameters."""
    if layout.codec == "none" and layout.every == 1:
        return 0.0
    each = CPU_CODEC_S if cluster.workers is not None else GPU_CODEC_BYTES / (cluster.gpu.memory_gbps * 1e9)
    rounds = ROUND_FACTOR / layout.every if layout.every > 1 else 1.0
    return parameters * each * rounds * cluster.calibration.codec


@lru_cache(maxsize=100)
def _codec_bytes(codec: str) -> float:
    sample = 1 << 20
    return message_bytes(codec, sample) / sample
