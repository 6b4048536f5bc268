"""Estimate the forward, backward, recomputation and communication time of a model's layers on one rank.

Matmuls and convolutions are estimated from their shapes, and elementwise operations from their memory traffic.
Attention may be fused or not. The backward pass of a matmul is two matmuls, one for the input gradient and one for the
weight gradient.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.cost.chip import FP8_COSTS, Chip, gemm_seconds, job_chip, stream_seconds
from trainingkit.planner.cost.network import all_to_all_seconds, axis_group, reduce_seconds, send_seconds
from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.models import Transformer
from trainingkit.planner.models.shapes import Conv, ConvNet

BACKWARD_TRAFFIC = 1.8
"""The memory traffic of elementwise operations in backward, relative to forward."""
FLASH_FORWARD_SHARE, FLASH_BACKWARD_SHARE = 0.66, 0.52
"""Share of the achievable matrix rate that fused attention reaches (FlashAttention-2 and -3, head size 128)."""
UNFUSED_TRAFFIC = 1.7
"""The memory traffic of unfused elementwise operations, relative to fused ones."""
EXPERT_KERNELS = 90
"""The number of kernels and host operations that route, sort, dispatch and combine tokens."""
EXPERT_PASSES = 14
"""The number of memory passes that sort, pad, weight and sum routed tokens."""
EXPERT_SHARE = 0.8
"""The efficiency of expert matmuls, whose groups are small, unequal and sized at run time."""
FORWARD_KERNELS = {True: 16, False: 28}
BACKWARD_KERNELS = {True: 30, False: 46}
BACKWARD_HOST_SHARE = 0.7
"""The host time per kernel in backward, which bypasses Python, relative to forward."""

Matmul = tuple[int, int, int, int, float]

CONV_SHARE = 0.62
"""The throughput of a convolution larger than 1x1, relative to a matmul."""
FORWARD_PASSES = 4.0
"""Memory passes per output value in forward: write, statistics, normalization and activation."""
BACKWARD_PASSES = 7.0
LAYOUT_PASSES = 3.0
"""Memory passes that convert to channels-last and back, which tensor cores need in TF32 code."""
WINOGRAD_SPEEDUP = 2.0
"""The speedup of 3x3 convolutions without tensor cores from Winograd's algorithm (Lavin and Gray 2015)."""
KERNELS_PER_CONV = 5


@dataclass(frozen=True)
class LayerTime:
    """The seconds that one layer takes per micro-batch. `wgrad_s` is the weight-gradient part of `backward_s`.

    `exchange_s` is the time of the tensor-, expert- and context-parallel collectives that do not overlap with compute.
    It adds to both `forward_s` and `backward_s`. Recomputation adds `recompute_s` and `exchange_recompute_s`.
    """

    forward_s: float
    backward_s: float
    wgrad_s: float
    recompute_s: float
    exchange_s: float
    exchange_recompute_s: float


class LayerSettings(NamedTuple):
    """The layout settings that affect a layer's time. They are the cache key of the estimate."""

    tp: int
    cp: int
    ep: int
    micro_batch: int
    recompute: str
    sequence_parallel: bool


def layer_time(job: TrainingJob, cluster: Cluster, layout: Layout, *, dense: bool = False) -> LayerTime:
    """Estimate the time of one layer. `dense` selects a layer without experts."""
    values = layout.tp, layout.cp, layout.ep, layout.micro_batch, layout.recompute, layout.sequence_parallel
    return _layer_time(job, cluster, LayerSettings(*values), dense)


@lru_cache(maxsize=50_000)
def _layer_time(job: TrainingJob, cluster: Cluster, layout: LayerSettings, dense: bool) -> LayerTime:
    model = job.model
    assert isinstance(model, Transformer)
    linear_chip, attention_chip = job_chip(job, cluster.gpu), job_chip(job, cluster.gpu, attention=True)
    tokens = layout.micro_batch * job.seq // layout.cp
    matmuls = _matmuls(job, model, layout, tokens, dense)
    width = 1 if job.precision == "fp8" else 2
    linear_f = sum(count * gemm_seconds(linear_chip, m, n, k, b, width) for m, n, k, b, count in matmuls)
    dgrad = sum(count * gemm_seconds(linear_chip, m, k, n, b, width) for m, n, k, b, count in matmuls)
    wgrad = sum(count * gemm_seconds(linear_chip, k, n, m, b, width) for m, n, k, b, count in matmuls)
    attention_f, attention_b = _attention_seconds(job, model, layout, attention_chip)
    stream_f = _elementwise_seconds(job, model, layout, tokens, attention_chip, dense)
    stream_b = BACKWARD_TRAFFIC * stream_f
    forward, backward = linear_f + attention_f + stream_f, dgrad + wgrad + attention_b + stream_b
    exchange_s = _exposed_collectives(job, model, layout, tokens, cluster, dense)
    recompute, exchange_recompute = _recompute_seconds(job, layout, (linear_f, attention_f, stream_f), exchange_s)
    fused, host_s = job.software.fused, job.software.host_us * 1e-6
    extra_kernels = 4 if layout.tp > 1 else 0
    extra_kernels += EXPERT_KERNELS if model.experts and not dense else 0
    host_f = (FORWARD_KERNELS[fused] + extra_kernels) * host_s
    host_b = (BACKWARD_KERNELS[fused] + extra_kernels) * host_s * BACKWARD_HOST_SHARE
    return LayerTime(
        forward_s=max(forward, host_f - exchange_s),
        backward_s=max(backward, host_b - exchange_s) + job.software.layer_wait_s,
        wgrad_s=wgrad,
        recompute_s=max(recompute, host_f - exchange_recompute) if recompute else 0.0,
        exchange_s=exchange_s,
        exchange_recompute_s=exchange_recompute,
    )


def _matmuls(job: TrainingJob, model: Transformer, layout: LayerSettings, tokens: int, dense: bool) -> list[Matmul]:
    """List the layer's matmuls on one rank as (m, n, k, batch, count)."""
    h, tp = model.hidden, layout.tp
    q, kv = model.heads * model.head_size // tp, max(model.head_size, model.kv_heads * model.head_size // tp)
    matmuls: list[Matmul] = []
    if model.kv_rank:
        matmuls += [(tokens, model.q_rank + model.kv_rank + model.rope_dim, h, 1, 1)]
        matmuls += [(tokens, q + model.heads * model.rope_dim // tp, model.q_rank or h, 1, 1)]
        matmuls += [(tokens, 2 * q, model.kv_rank, 1, 1)]
    else:
        matmuls.append((tokens, q + 2 * kv, h, 1, 1))
    matmuls.append((tokens, h, q, 1, 1))
    matrices = 2 if model.gated else 1
    if not model.experts or dense:
        ffn = (model.dense_ffn if dense and model.dense_ffn else model.ffn) // tp
        return [*matmuls, (tokens, matrices * ffn, h, 1, 1), (tokens, h, ffn, 1, 1)]
    local_experts = max(1, model.experts // layout.ep)
    rows = max(1, tokens * model.experts_per_token // local_experts)
    inner = max(1, model.ffn // job.expert_tp(tp, layout.ep))
    slowdown = 1 / EXPERT_SHARE
    matmuls.append((tokens, model.experts, h, 1, 1))
    matmuls += [(rows, matrices * inner, h, local_experts, slowdown), (rows, h, inner, local_experts, slowdown)]
    if model.shared_ffn:
        shared_width = model.shared_ffn // tp
        matmuls += [(tokens, matrices * shared_width, h, 1, 1), (tokens, h, shared_width, 1, 1)]
    return matmuls


def _attention_seconds(job: TrainingJob, model: Transformer, layout: LayerSettings, chip: Chip) -> tuple[float, float]:
    """Estimate the forward and backward time of the attention scores, softmax and weighted sum."""
    heads, size, seq = max(1, model.heads // layout.tp), model.head_size, job.seq
    rows, b = seq // layout.cp, layout.micro_batch
    if job.software.flash:
        flops = 4.0 * b * heads * rows * seq * size * (0.5 if model.causal else 1.0)
        ragged = 1 + 256 / seq
        head_size_share = 1.0 if size >= 128 else 0.85 if size >= 64 else 0.6
        rate = chip.rate * head_size_share * job.software.attention_share
        return flops * ragged / (rate * FLASH_FORWARD_SHARE), 2.5 * flops * ragged / (rate * FLASH_BACKWARD_SHARE)
    scores = gemm_seconds(chip, rows, seq, size, b * heads)
    weighted_sum = gemm_seconds(chip, rows, size, seq, b * heads)
    score_bytes = b * heads * rows * float(seq)
    softmax = stream_seconds(chip, score_bytes * (9.0 if job.drops else 4.0) * _unfused_factor(job), 2)
    backward_matmuls = 2 * (scores + weighted_sum)
    return scores + weighted_sum + softmax, backward_matmuls + softmax * 1.3


def _unfused_factor(job: TrainingJob) -> float:
    return 1.0 if job.software.fused else UNFUSED_TRAFFIC


def _elementwise_seconds(
    job: TrainingJob, model: Transformer, layout: LayerSettings, tokens: int, chip: Chip, dense: bool
) -> float:
    """Estimate the forward time of norms, residuals, activations, rotary embeddings, casts and token routing."""
    hidden_values = model.hidden * tokens / (layout.tp if layout.sequence_parallel else 1)
    split_tokens = tokens / layout.tp
    width = job.width
    n_bytes = hidden_values * (10 * width + (2 if job.drops else 0))
    matrices = 3 if model.gated else 2
    expert_tp = job.expert_tp(layout.tp, layout.ep)
    expert_replicas = layout.tp // expert_tp
    active_experts = model.experts_per_token * expert_replicas if model.experts and not dense else 1
    ffn = model.dense_ffn if dense and model.dense_ffn else model.ffn * active_experts + model.shared_ffn
    n_bytes += split_tokens * ffn * matrices * width
    n_bytes += split_tokens * (model.heads + 2 * model.kv_heads) * model.head_size * (2 * width if model.rms else width)
    if job.precision == "fp8":
        casts = hidden_values * 8 + split_tokens * (ffn + model.heads * model.head_size) * 4
        n_bytes += casts * FP8_COSTS[job.software.fp8_scaling].cast_traffic
    if model.experts and not dense:
        n_bytes += tokens * model.hidden * model.experts_per_token * EXPERT_PASSES * width / expert_tp
    return stream_seconds(chip, n_bytes * _unfused_factor(job), 8 if job.software.fused else 16)


def _exposed_collectives(
    job: TrainingJob, model: Transformer, layout: LayerSettings, tokens: int, cluster: Cluster, dense: bool
) -> float:
    """Estimate the communication time per pass (forward or backward) that does not overlap with compute."""
    total = 0.0
    if layout.tp > 1:
        group = axis_group(cluster, layout.tp, 1)
        reduce_s = reduce_seconds(cluster, group, tokens * model.hidden * job.width)
        total += 2 * reduce_s * (1 - job.software.tp_overlap * (1 if layout.sequence_parallel else 0))
    if model.experts and not dense and layout.ep > 1:
        group = axis_group(cluster, layout.ep, layout.tp)
        copies = group.islands * (1 - (1 - 1 / group.islands) ** model.experts_per_token)
        copies = min(copies, model.expert_islands or copies)
        width = 1.5 if job.precision == "fp8" else float(job.width)
        sent = tokens * model.hidden * width / layout.tp
        all_to_all_s = all_to_all_seconds(cluster, group, sent * copies, sent * model.experts_per_token)
        total += 2 * all_to_all_s * (1 - job.software.expert_overlap)
    if layout.cp > 1 and job.trainer:  # Queries, keys, values and the output each take an all-to-all, without overlap.
        group = axis_group(cluster, layout.cp, layout.tp)
        sent = tokens * job.exchanged_heads(layout.tp, layout.cp) * model.head_size * job.width / 4
        total += 4 * all_to_all_seconds(cluster, group, sent, sent)
    elif layout.cp > 1:  # Keys and values pass around a ring, mostly behind the computation.
        keys = 2 * layout.micro_batch * job.seq // layout.cp * model.kv_heads * model.head_size // layout.tp * job.width
        far = layout.cp * layout.tp > cluster.island
        total += 0.3 * (layout.cp - 1) * send_seconds(cluster, keys, far=far)
    return total


def _recompute_seconds(
    job: TrainingJob, layout: LayerSettings, parts: tuple[float, float, float], exchange_s: float
) -> tuple[float, float]:
    """Estimate the compute and communication time that activation checkpointing adds."""
    linear, attention, stream = parts
    if layout.recompute == "full":
        return linear + attention + stream, exchange_s
    if layout.recompute == "selective" and job.trainer:  # It saves attention, and all matmuls but those in fp8.
        return stream + (linear if job.precision == "fp8" else 0.0), exchange_s
    if layout.recompute == "selective":
        return (0.5 * linear + stream, 0.5 * exchange_s) if job.software.flash else (attention, 0.0)
    return 0.0, 0.0


def conv_time(job: TrainingJob, cluster: Cluster, layout: Layout) -> tuple[float, float]:
    """Estimate the forward and backward time of one micro-batch."""
    model, images, chip = job.model, layout.micro_batch, job_chip(job, cluster.gpu)
    assert isinstance(model, ConvNet)
    matmuls = [_conv_seconds(chip, conv, images, job) for conv in model.convs]
    values = sum(conv.side**2 * conv.outside for conv in model.convs) * images * float(job.width)
    kernels = len(model.convs) * KERNELS_PER_CONV
    layout_passes = LAYOUT_PASSES if job.precision == "tf32" else 0.0
    forward = sum(matmuls) + stream_seconds(chip, (FORWARD_PASSES + layout_passes) * values, kernels)
    backward = 2 * sum(matmuls) + stream_seconds(chip, (BACKWARD_PASSES + 2 * layout_passes) * values, 2 * kernels)
    host = kernels * job.software.host_us * 1e-6
    return max(forward, host), max(backward, 1.5 * host)


def _conv_seconds(chip: Chip, conv: Conv, images: int, job: TrainingJob) -> float:
    rows = images * conv.side**2
    share = CONV_SHARE if conv.kernel > 1 else 0.8
    share *= WINOGRAD_SPEEDUP if job.precision == "fp32" and conv.kernel == 3 else 1.0
    slower = Chip(chip.rate * share, chip.units, chip.memory, chip.scalar)
    inner = max(32, -(-conv.inner // 32) * 32)
    return gemm_seconds(slower, rows, conv.outside, inner, 1, job.width if conv.kernel == 1 else 1)
