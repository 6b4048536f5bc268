"""Estimate the activations that a layer saves for backward, extending Korthikanti et al. 2022.

For 16-bit multi-head GELU layers with dropout, this equals the paper's s b h (10 + 24/t + 5 a s / (h t)), or s b h / t
(34 + 5 a s / h) with sequence parallelism. Gated MLPs, grouped queries, fused attention and experts change individual
terms, so each term is counted separately.
"""

from __future__ import annotations

from dataclasses import dataclass

from trainingkit.planner.layout import Job, Layout
from trainingkit.planner.models import ConvNet, Transformer

SELECTIVE_SHARE = 0.5
"""The fraction of activations saved if every second matmul is recomputed, as in torchtitan."""

WIDE_NORM_BYTES = 16
"""The bytes per value that two unfused norms save: their inputs and normalized values in fp32."""

GATHERED = 4.0
"""The number of full-size tensors that sequence parallelism holds at once around a layer's matmuls."""


@dataclass(frozen=True)
class LayerBytes:
    """A layer's bytes per micro-batch that are saved for backward (`kept`) or temporary (`working`)."""

    kept: float
    working: float


def layer_bytes(job: Job, layout: Layout, *, dense: bool = False) -> LayerBytes:
    """Estimate one layer's activations on one rank. `dense` selects a layer without experts."""
    model = job.model
    assert isinstance(model, Transformer)
    tokens = layout.micro_batch * job.seq / layout.cp
    whole = tokens * _replicated_bytes(job, model) / (layout.tp if layout.sequence_parallel else 1)
    split = tokens * _split_bytes(job, model, dense) / layout.tp
    scores = 0.0 if job.software.flash else tokens * 5.0 * model.heads * job.seq / layout.cp / layout.tp
    wide = tokens * _fp32_norm_bytes(job, model) / (layout.tp if layout.sequence_parallel else 1)
    full = whole + wide + split + scores
    gathered = GATHERED * tokens * model.hidden * job.width if layout.sequence_parallel and layout.tp > 1 else 0.0
    if layout.recompute == "full":
        return LayerBytes(
            tokens * job.width * model.hidden / (layout.tp if layout.sequence_parallel else 1), full + gathered
        )
    if layout.recompute == "selective":
        kept = SELECTIVE_SHARE * (full - wide) if job.software.flash else whole + split
        return LayerBytes(kept, full - kept + gathered)
    return LayerBytes(full, 0.1 * full + gathered)


def _replicated_bytes(job: Job, model: Transformer) -> float:
    """Return the bytes per token of the inputs of both norms, attention and the MLP, and two dropout masks."""
    return model.hidden * (4 * job.width + (2 if job.drops else 0))


def _fp32_norm_bytes(job: Job, model: Transformer) -> float:
    """Return the bytes per token that unfused norms save in fp32. Selective checkpointing recomputes them."""
    return model.hidden * WIDE_NORM_BYTES if model.rms and job.software.wide_norms else 0.0


def _split_bytes(job: Job, model: Transformer, dense: bool) -> float:
    """Return the bytes per token of queries, keys, values, attention output and MLP activations."""
    wide, narrow = model.heads * model.head_size, model.kv_heads * model.head_size
    eager = 0 if not job.software.wide_norms or not model.rms else wide + narrow + model.ffn // 2
    used = model.experts_per_token if model.experts and not dense else 1
    inside = (3 if model.gated else 2) * (model.dense_ffn if dense else model.ffn * used + model.shared_ffn)
    sent = 2 * model.hidden * used if model.experts and not dense else 0
    return job.width * (2 * wide + 2 * narrow + inside + sent + eager)


def conv_bytes(job: Job, layout: Layout) -> float:
    """Estimate the activation bytes of a convolutional network."""
    model = job.model
    assert isinstance(model, ConvNet)
    return float(layout.micro_batch * model.activation_values * job.width)
