"""Estimate the time of replica synchronization (including compression and local steps) and of the optimizer update."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache

from trainingkit.codec.size import is_low_rank, matrix_bytes, message_bytes
from trainingkit.codec.spec import parse
from trainingkit.core.exchange_plan import plan_flat_exchange
from trainingkit.core.ring import ring_bytes
from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.cost.chip import Chip, gemm_seconds, job_chip, stream_seconds
from trainingkit.planner.cost.network import (
    Group,
    all_to_all_seconds,
    axis_group,
    gather_seconds,
    reduce_seconds,
    tied_seconds,
)
from trainingkit.planner.cost.workers import exchange_seconds
from trainingkit.planner.layout import Layout, TrainingJob, trainable_counts
from trainingkit.planner.models import Transformer
from trainingkit.planner.schedule import SCHEDULES

BF16_BYTES = 2
"""Embeddings, the head and small tensors are sent in bf16."""
CPU_CODEC_S = 1.2e-8
"""Seconds per parameter that a CPU worker spends on encoding and decoding."""
GPU_CODEC_BYTES = 40
"""Memory traffic per parameter of encoding and decoding on a GPU. This is an estimate, not a measurement."""
TYPICAL_HIDDEN = 1024
ROUND_FACTOR = 2.0
"""A sync round of local steps also computes and applies the weight difference."""

UPDATE_PASSES = 1.6
"""The factor by which unscaling, the norm and clipping increase an update's memory traffic."""
NEWTON_SCHULZ_STEPS = 5
OVERLAP_SHARE = 0.85
"""The fraction of backward that can overlap with the exchange, which excludes the first and last bucket."""
SHARED_SLOWDOWN = 0.06
"""The fraction of an overlapped collective's time that is lost because it occupies multiprocessors."""
MIN_BUCKET_BYTES, BUCKETS = 2 << 20, 24
"""The trainer's smallest gradient bucket and its usual bucket count; see `sync.footprint`."""


@dataclass(frozen=True)
class ExchangeTime:
    """The times of replica synchronization (in total, and not overlapped with compute) and of the optimizer update."""

    total_s: float
    exposed_s: float
    update_s: float


def stage_params(job: TrainingJob, layout: Layout) -> float:
    """Count the parameters per rank in the largest stage, before data-parallel sharding."""
    model = job.model
    if not isinstance(model, Transformer):
        return float(model.params())
    layers = -(-model.layers // layout.pp)
    dense = 0 if model.dense_first and layout.pp > 1 else model.dense_layers * layers // model.layers
    ends = max(model.embedding_params, model.head_params)
    both = layout.pp == 1 or SCHEDULES.get(layout.schedule).folded
    ends = model.embedding_params + model.head_params if both else ends
    inner = (layers - dense) * layer_params_per_rank(job, model, layout)
    return inner + dense * model.dense_layer_params / layout.tp + ends / layout.tp


def layer_params_per_rank(job: TrainingJob, model: Transformer, layout: Layout) -> float:
    """Count one layer's parameters per rank, including experts, before data-parallel sharding."""
    expert = model.experts * model.mlp_params(model.ffn) if model.experts else 0
    return (model.layer_params() - expert) / layout.tp + expert_params_per_rank(job, model, layout)


def expert_params_per_rank(job: TrainingJob, model: Transformer, layout: Layout) -> float:
    """Count one layer's expert parameters per rank. Experts cannot be spread over more ranks than a stage has."""
    ranks = min(_expert_ranks(job, layout), layout.dp * layout.cp * layout.tp)
    return model.experts * model.mlp_params(model.ffn) / ranks


def expert_shards(job: TrainingJob, layout: Layout) -> int:
    """Return the number of ranks that shard one expert. Expert parallelism uses up part of the sharding group."""
    return max(1, layout.shard_over * job.expert_tp(layout.tp, layout.ep) // _expert_ranks(job, layout))


def _expert_ranks(job: TrainingJob, layout: Layout) -> int:
    """Return how many ranks split a layer's experts. In our trainer, `ep` includes the tensor-parallel ranks."""
    return layout.ep if job.trainer else layout.ep * layout.tp


def replica_group(cluster: Cluster, layout: Layout, size: int | None = None) -> Group:
    """Describe the data-parallel process group."""
    return axis_group(cluster, size or layout.dp * layout.cp, layout.tp)


def trained_params(job: TrainingJob, layout: Layout) -> float:
    """Count the trainable parameters per rank in the largest pipeline stage."""
    return stage_params(job, layout) * job.trained_share


def optimizer_seconds(job: TrainingJob, cluster: Cluster, layout: Layout, params: float | None = None) -> float:
    """Estimate the optimizer update. `params` is the result of `trained_params`, if the caller has it."""
    owned = (params or trained_params(job, layout)) / layout.shard_over
    if cluster.workers is not None:
        return cluster.workers.update_s * owned / 1e6 * cluster.calibration.update
    n_bytes = UPDATE_PASSES * owned * (2 * job.state_bytes + job.grad_bytes + job.width)
    streaming_s = stream_seconds(job_chip(job, cluster.gpu, attention=True), n_bytes, 8)
    return (streaming_s + _muon_seconds(job, cluster, layout, owned)) * cluster.calibration.update


def _muon_seconds(job: TrainingJob, cluster: Cluster, layout: Layout, owned: float) -> float:
    """Estimate Muon's Newton-Schulz iterations.

    A dense matrix is gathered on one rank of its replica, and sent back. Stacked experts are computed where they are.
    """
    if job.trainer is None or not job.trainer.orthogonalized:
        return 0.0
    chip = job_chip(job, cluster.gpu, attention=True)
    shapes = dict(job.trainer.orthogonalized)
    seconds = {shape: _orthogonalize_seconds(chip, *shape) for shape in shapes}
    elements = {shape: math.prod(shape) * count for shape, count in shapes.items()}
    dense = [shape for shape in shapes if shape[0] == 1]
    ranks = layout.shard_over * layout.tp
    shared_s = sum(seconds[shape] * count for shape, count in shapes.items()) / (ranks * layout.pp)
    sent = owned * BF16_BYTES * sum(elements[shape] for shape in dense) / sum(elements.values())
    exchange_s = 2 * all_to_all_seconds(cluster, axis_group(cluster, ranks, 1), sent, sent)
    return max([shared_s, *(seconds[shape] for shape in dense)]) + exchange_s


def _orthogonalize_seconds(chip: Chip, matrices: int, rows: int, columns: int) -> float:
    short, long = sorted((rows, columns))
    shapes = ((short, short, long), (short, short, short), (short, long, short))
    return NEWTON_SCHULZ_STEPS * sum(gemm_seconds(chip, *shape, batch=matrices) for shape in shapes)


def exchange_time(
    job: TrainingJob, cluster: Cluster, layout: Layout, last_backward_s: float, pipe_s: float
) -> ExchangeTime:
    """Estimate the time per step of replica synchronization and of the optimizer update.

    Args:
        last_backward_s: The compute that a gradient exchange may overlap with.
        pipe_s: The time of all micro-batches. A sync round overlaps with `layout.tau` such steps.
    """
    params = trained_params(job, layout)
    sent = params * bytes_per_parameter(job, layout)
    rounds = layout.micro_batches(job.global_batch) if layout.shard == 2 else 1
    update = optimizer_seconds(job, cluster, layout, params) + cluster.calibration.host_s
    total = _collective_seconds(job, cluster, layout, params, sent, rounds)
    total *= cluster.calibration.stretch if layout.codec != "none" else 1.0
    parts = layout.shard_over if layout.shard >= 3 else 1
    device_s = codec_seconds(cluster, layout, params / parts)
    if cluster.workers is not None:
        device_s += exchange_seconds(cluster.workers, layout, sent / parts) / layout.every
        total = total if cluster.nodes > 1 else 0.0
    if layout.every > 1:
        hidden = min(total, layout.tau * (pipe_s + update))
    elif job.trainer:
        hidden = _trainer_overlap_seconds(job, layout, params, total, last_backward_s)
    else:
        hidden = min(total * 0.95, OVERLAP_SHARE * last_backward_s * rounds) if job.software.overlap else 0.0
    exposed = (total - hidden + SHARED_SLOWDOWN * hidden) / layout.every + device_s
    tied = tied_seconds(job, cluster, layout)
    if job.keeps_gathered(layout) and cluster.workers is None:  # One reduce-scatter follows the last micro-batch.
        exposed += gather_seconds(cluster, replica_group(cluster, layout, layout.shard_over), params * job.grad_bytes)
    return ExchangeTime(total / layout.every + tied, exposed + (tied if job.trainer else 0.0), update)


def _trainer_overlap_seconds(
    job: TrainingJob, layout: Layout, params: float, total_s: float, backward_s: float
) -> float:
    """Estimate the overlap of bucketed gradients with backward. The last bucket and the embedding cannot overlap."""
    if layout.pp > 1 or layout.tp > 1:
        return 0.0
    bucket = min(1.0, max(1 / BUCKETS, MIN_BUCKET_BYTES / (4 * params)))
    first = bucket / 2 if layout.codec == "none" else bucket  # an uncompressed exchange was measured to start earlier
    return min(total_s * (1 - max(bucket, input_embedding_share(job, layout))), backward_s * (1 - first))


def _collective_seconds(
    job: TrainingJob, cluster: Cluster, layout: Layout, params: float, sent_bytes: float, repeats: int
) -> float:
    """Estimate one exchange of `sent_bytes` bytes. Sharded gradients are reduce-scattered `repeats` times."""
    if layout.shard in (0, 3):  # hybrid sharding still all-reduces each shard across the replicas
        shards = layout.shard_over
        group = axis_group(cluster, layout.replicas, layout.tp * shards * (layout.pp if job.trainer else 1))
        if job.trainer and group.islands > 1 and (layout.codec != "none" or layout.every > 1):
            # Compressed messages do not use a ring. Each island sends one, or each rank if islands are disabled.
            sharing = group.near if job.trainer.islands else 1
            between_s = reduce_seconds(cluster, Group(group.islands, 1), sent_bytes / shards / sharing)
            inside = sharing if cluster.island > cluster.per_node else 1  # Within a host, this time is negligible.
            return between_s + reduce_seconds(cluster, Group(inside, inside), params * job.grad_bytes / shards)
        return reduce_seconds(cluster, group, sent_bytes / shards)
    group = replica_group(cluster, layout)
    if layout.shard_over >= group.size:
        return repeats * gather_seconds(cluster, group, sent_bytes) + gather_seconds(cluster, group, params * job.width)
    inner = replica_group(cluster, layout, layout.shard_over)
    return repeats * reduce_seconds(cluster, group, sent_bytes) + gather_seconds(cluster, inner, params * job.width)


def sharded_seconds(job: TrainingJob, cluster: Cluster, layout: Layout) -> tuple[float, float]:
    """Estimate FSDP's communication time per micro-batch in forward and in backward."""
    group = replica_group(cluster, layout, layout.shard_over)
    params = stage_params(job, layout)
    gathers_fp8 = job.precision == "fp8" and job.software.fp8_scaling in ("delayed", "tensorwise") and not job.trainer
    width = 1 if gathers_fp8 else job.width
    layers = job.model.layers / layout.pp if isinstance(job.model, Transformer) else 10.0
    if job.software.flat_gathers:
        flat = Group(group.size, 1)
        gather, scatter = (0.5 * reduce_seconds(cluster, flat, params * each) for each in (width, job.grad_bytes))
        return gather, gather + scatter
    parts = [(group, params)]
    if layout.ep > 1 and isinstance(job.model, Transformer):
        experts = (layers - job.model.dense_layers / layout.pp) * expert_params_per_rank(job, job.model, layout)
        expert_group = axis_group(cluster, expert_shards(job, layout), _expert_ranks(job, layout))
        parts = [(group, params - experts), (expert_group, experts)]
    gather = sum(gather_seconds(cluster, ranks, count * width, layers) for ranks, count in parts)
    scatter = sum(
        gather_seconds(cluster, ranks, count * job.trained_share * job.grad_bytes, layers) for ranks, count in parts
    )
    if cluster.workers is not None:  # Gloo's reduce-scatter takes as long as an all-reduce
        scatter *= 2
    return gather, gather + scatter


def bytes_per_parameter(job: TrainingJob, layout: Layout) -> float:
    """Return the mean message size per trained parameter."""
    if layout.codec == "none":
        stored = job.trainer.weight_bytes if job.trainer and layout.every == 1 and not job.lora_rank else None
        return stored or job.grad_bytes
    counts = trainable_counts(job)
    exempt = (counts.small + (0 if job.compress_embeddings else counts.embeddings)) / counts.parameters
    if not is_low_rank(layout.codec):
        return exempt * BF16_BYTES + (1 - exempt) * _codec_bytes_per_value(layout.codec)
    # A typical matrix of a transformer or adapter. The callers assume a ring, and factors need more traffic than that.
    hidden = getattr(job.model, "hidden", TYPICAL_HIDDEN)
    rows, columns = job.lora_rank or hidden, max(1, 2 * hidden // layout.tp)
    matrices = matrix_bytes(parse(layout.codec), rows, columns) / (rows * columns)
    replicas = max(2, layout.replicas)
    traffic = plan_flat_exchange(replicas, low_rank=True).messages_per_rank / ring_bytes(1.0, replicas)
    return (exempt * BF16_BYTES + (1 - exempt) * matrices) * traffic


def input_embedding_share(job: TrainingJob, layout: Layout) -> float:
    """Return the input embedding's fraction of the gradient bytes sent. Its gradient is the last to be ready."""
    counts = trainable_counts(job)
    share = min(counts.embeddings, getattr(job.model, "embedding_params", 0)) / counts.parameters
    exempt = layout.codec != "none" and not job.compress_embeddings
    return share * BF16_BYTES / bytes_per_parameter(job, layout) if exempt else share


def codec_seconds(cluster: Cluster, layout: Layout, parameters: float) -> float:
    """Estimate the mean time per step that a rank spends on encoding and decoding its parameters."""
    if layout.codec == "none" and layout.every == 1:
        return 0.0
    parameter_s = CPU_CODEC_S if cluster.workers is not None else GPU_CODEC_BYTES / (cluster.gpu.memory_gbps * 1e9)
    rounds = ROUND_FACTOR / layout.every if layout.every > 1 else 1.0
    return parameters * parameter_s * rounds * cluster.calibration.codec


@lru_cache(maxsize=100)
def _codec_bytes_per_value(codec: str) -> float:
    sample = 1 << 20
    return message_bytes(codec, sample) / sample
