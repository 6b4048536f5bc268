"""Estimate a rank's memory: weights, gradients, optimizer states, activations, logits, buffers and overhead.

Allocator and library overheads differ between versions, so the estimate is a range. A plan fits if the upper end does.

The activations that a layer saves for backward extend Korthikanti et al. 2022. For 16-bit multi-head GELU layers with
dropout, they equal the paper's s b h (10 + 24/t + 5 a s / (h t)), or s b h / t (34 + 5 a s / h) with sequence
parallelism. Gated MLPs, grouped queries, fused attention and experts change individual terms, so each term is counted
separately.
"""

from __future__ import annotations

from dataclasses import dataclass

from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.cost.stages import dense_layer_counts, last_stage, layer_counts
from trainingkit.planner.cost.update import expert_params_per_rank, expert_shards, layer_params_per_rank
from trainingkit.planner.error_bars import ErrorBar, Verdict, error_bar, memory_verdict, run_kind
from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.models import ConvNet, Transformer
from trainingkit.planner.schedule import SCHEDULES
from trainingkit.planner.schedule.registry import PipeShape

SELECTIVE_SHARE = 0.5
"""The fraction of activations saved if every second matmul is recomputed, as in torchtitan."""

WIDE_NORM_BYTES = 16
"""The bytes per value that two unfused norms save: their inputs and normalized values in fp32."""

GATHERED_TENSORS = 4.0
"""The number of full-size tensors that sequence parallelism holds at once around a layer's matmuls."""

CHUNKED_TOKENS = 1024
"""The tokens whose logits a chunked loss holds at once."""
WHOLE_CONTEXT_TENSORS = 3.0
"""A context rank gathers a whole sample's states for the head. It holds their parts, their join and its gradient."""

GIB = 2.0**30
CONTEXT_BYTES = 1.0 * GIB
"""The memory of the CUDA context, kernel code and library workspaces."""
GROUP_BYTES = 0.65 * GIB
"""The buffer memory of one process group."""
PROCESS_BYTES = 0.45 * GIB
"""The memory of a CPU worker without its model: Python, PyTorch and transformers. Up to 440 MB were measured."""
FRAGMENTATION = {"modern": (0.04, 0.02), "plain": (0.12, 0.06), "classic": (0.14, 0.12)}
"""Allocator overhead as a fraction of temporary tensors and of persistent tensors."""
BUCKET_BYTES = 2.0 * GIB
"""The size of a sharded optimizer's communication buffers."""
CODEC_BYTES, LOCAL_STEPS_BYTES = 12, 16
"""Approximate extra bytes per parameter: a codec's residuals and messages, plus shared weights for local steps."""


@dataclass(frozen=True)
class Memory:
    """A breakdown of one rank's memory in bytes, with the error bar of its total.

    `measured` is the part of `outside` that is not an estimate, so the error bar does not apply to it.
    """

    weights: float
    gradients: float
    states: float
    activations: float
    logits: float
    buffers: float
    outside: float
    bar: ErrorBar
    measured: float = 0.0

    @property
    def total(self) -> float:
        """The sum of all parts."""
        parts = self.weights + self.gradients + self.states + self.activations + self.logits + self.buffers
        return parts + self.outside

    @property
    def low(self) -> float:
        """The lower end of the estimate."""
        return self.measured + self.bar.low * (self.total - self.measured)

    @property
    def high(self) -> float:
        """The upper end of the estimate."""
        return self.measured + self.bar.high * (self.total - self.measured)

    def verdict(self, capacity_bytes: float) -> Verdict:
        """Return "fits", "does not fit", or "tight" if the estimate fits but its upper end does not."""
        return memory_verdict(self.total, self.high, capacity_bytes)


def peak_memory(job: TrainingJob, cluster: Cluster, layout: Layout) -> Memory:
    """Estimate the memory of the stage that needs the most."""
    candidates = (stage_memory(job, cluster, layout, stage) for stage in _peak_memory_stages(job, layout))
    return max(candidates, key=lambda memory: memory.total)


def _peak_memory_stages(job: TrainingJob, layout: Layout) -> tuple[int, ...]:
    """Return the stages that may need the most memory, because of activations, logits or layer count."""
    if not isinstance(job.model, Transformer):
        return (0,)
    counts = [sum(line) for line in layer_counts(job, layout)]
    return tuple(sorted({0, min(1, layout.pp - 1), counts.index(max(counts)), layout.pp - 1}))


def stage_memory(job: TrainingJob, cluster: Cluster, layout: Layout, stage: int) -> Memory:
    """Estimate the memory of one rank in a stage."""
    params, largest = _stage_params(job, layout, stage)
    owned = _owned_params(job, layout, stage, params)
    resident = owned if layout.shard >= 3 else params
    trained = job.trained_share
    frozen_bytes = (job.trainer.frozen_bytes if job.trainer else None) or job.frozen_bytes
    weights = resident * (trained * job.width + (1 - trained) * frozen_bytes)
    grads = trained * (owned if layout.shard >= 2 else params) * job.kept_grad_bytes
    fp32_gradient_bytes = 4 if job.grad_bytes < 4 else 0
    states = trained * owned * (job.state_bytes + fp32_gradient_bytes)
    saved, working = _activation_bytes(job, layout, stage)
    logits = _logit_bytes(job, layout, stage)
    era = "classic" if job.software.double_grads else "plain" if job.software.wide_norms else "modern"
    temporary_overhead, persistent_overhead = FRAGMENTATION[era]
    buckets = BUCKET_BYTES if layout.shard in (1, 2) and era == "classic" else 0.0
    gathered = 2 * largest * job.width + trained * largest * job.grad_bytes if layout.shard >= 3 else 0.0
    if job.keeps_gathered(layout):
        gathered += params * (job.width + trained * job.grad_bytes)
    degrees = (layout.tp, layout.pp, layout.dp * layout.cp, layout.cp, layout.ep, layout.devices)
    groups = sum(degree > 1 for degree in degrees)
    persistent = weights + grads + states
    temporary = saved + working + logits
    exchange = trained * resident * _exchange_bytes(cluster, layout)
    buffers = gathered + exchange + _receive_bytes(job, layout, stage) + min(buckets, 2 * resident)
    buffers += temporary_overhead * temporary + persistent_overhead * persistent
    if job.trainer and cluster.workers is not None:  # A CPU worker's peak may be the whole model that it builds first.
        buffers = max(buffers, job.trainer.eager_bytes - persistent - temporary)
    return Memory(
        weights=weights,
        gradients=grads,
        states=states,
        activations=saved + working,
        logits=logits,
        buffers=buffers,
        outside=CONTEXT_BYTES + groups * GROUP_BYTES if cluster.workers is None else PROCESS_BYTES,
        bar=error_bar("memory", run_kind(job, layout)),
        measured=0.0 if cluster.workers is None else PROCESS_BYTES,
    )


def _owned_params(job: TrainingJob, layout: Layout, stage: int, params: float) -> float:
    """Count the parameters in a rank's shard, given the rank's unsharded parameter count `params`."""
    if layout.ep == 1 or not isinstance(job.model, Transformer):
        return params / layout.shard_over
    layers = sum(layer_counts(job, layout)[stage]) - sum(dense_layer_counts(job, layout)[stage])
    experts = layers * expert_params_per_rank(job, job.model, layout)
    return (params - experts) / layout.shard_over + experts / expert_shards(job, layout)


def _receive_bytes(job: TrainingJob, layout: Layout, stage: int) -> float:
    """Return the buffers in which PyTorch's pipelines receive activations and gradients, two per pass of a step."""
    if job.trainer is None or layout.pp == 1 or not isinstance(job.model, Transformer):
        return 0.0
    tokens = job.global_batch / layout.dp * job.seq / layout.cp  # Every tensor-parallel rank gets all of them.
    links = 2 * layout.virtual - (stage == 0) - (stage == last_stage(layout))
    return links * tokens * job.model.hidden * job.residual_bytes


def _exchange_bytes(cluster: Cluster, layout: Layout) -> int:
    """Return a codec's extra bytes per trained parameter. It is 0 on GPUs, where codec state can be offloaded."""
    if cluster.workers is None or (layout.codec == "none" and layout.every == 1):
        return 0
    return LOCAL_STEPS_BYTES if layout.every > 1 else CODEC_BYTES


def _stage_params(job: TrainingJob, layout: Layout, stage: int) -> tuple[float, float]:
    """Count the parameters per rank of a stage and of its largest layer, before sharding."""
    model = job.model
    if not isinstance(model, Transformer):
        return float(model.params()), float(model.params()) / 50
    layers, dense = sum(layer_counts(job, layout)[stage]), sum(dense_layer_counts(job, layout)[stage])
    layer = layer_params_per_rank(job, model, layout)
    dense_layer = model.dense_layer_params / layout.tp
    total = (layers - dense) * layer + dense * dense_layer
    if stage == 0:
        total += (model.embedding_params + model.other_params) / layout.tp
    if stage == last_stage(layout):
        is_tied = model.tied and model.classes is None and last_stage(layout) > 0
        tied_copy = model.vocab * model.hidden if is_tied else 0
        total += (model.head_params + tied_copy) / layout.tp
    return total, max(layer, dense_layer) if dense else layer


def _activation_bytes(job: TrainingJob, layout: Layout, stage: int) -> tuple[float, float]:
    """Return a stage's peak bytes of saved and of temporary activations."""
    model = job.model
    if isinstance(model, ConvNet):
        return float(layout.micro_batch * model.activation_values * job.width), 0.0
    layer = layer_bytes(job, layout)
    layers, dense = sum(layer_counts(job, layout)[stage]), sum(dense_layer_counts(job, layout)[stage])
    micros = layout.micro_batches(job.global_batch)
    in_flight = SCHEDULES.get(layout.schedule).held(PipeShape(layout.pp, micros, layout.virtual), stage)
    saved = in_flight * layers * layer.saved
    if dense:
        saved += in_flight * dense * (layer_bytes(job, layout, dense=True).saved - layer.saved)
    if stage == 0:
        saved += in_flight * layout.micro_batch * job.seq / layout.cp * model.hidden * (1 if job.drops else 0)
    if job.trainer and layout.cp > 1 and stage == last_stage(layout):
        whole = WHOLE_CONTEXT_TENSORS * layout.micro_batch * job.seq * model.hidden * job.residual_bytes
        return saved, layer.working + whole
    return saved, layer.working


def _logit_bytes(job: TrainingJob, layout: Layout, stage: int) -> float:
    model = job.model
    if not isinstance(model, Transformer) or model.family == "vit" or stage != last_stage(layout):
        return 0.0
    rows = model.outputs / layout.tp * (0.15 if model.family == "encoder" else 1.0)
    tokens = layout.micro_batch * job.seq / layout.cp
    if job.trainer and job.trainer.chunked_loss and job.software.fused_loss is not False:
        tokens = min(tokens, CHUNKED_TOKENS)
    return job.software.logit_bytes * tokens * rows


@dataclass(frozen=True)
class LayerBytes:
    """A layer's activation bytes per micro-batch: those saved for backward, and temporary ones (`working`)."""

    saved: float
    working: float


def layer_bytes(job: TrainingJob, layout: Layout, *, dense: bool = False) -> LayerBytes:
    """Estimate one layer's activations on one rank. `dense` selects a layer without experts."""
    model = job.model
    assert isinstance(model, Transformer)
    tokens = layout.micro_batch * job.seq / layout.cp
    sequence_shards = layout.tp if layout.sequence_parallel else 1
    replicated = tokens * _replicated_bytes(job, model) / sequence_shards
    split = tokens * _tensor_parallel_bytes(job, model, dense) / layout.tp
    if model.experts and not dense:
        split += tokens * _routed_expert_bytes(job, model) / job.expert_tp(layout.tp, layout.ep)
    scores = 0.0 if job.software.flash else tokens * 5.0 * model.heads * job.seq / layout.cp / layout.tp
    fp32_norms = tokens * _fp32_norm_bytes(job, model) / sequence_shards
    full = replicated + fp32_norms + split + scores
    gathered = GATHERED_TENSORS * tokens * model.hidden * job.width if sequence_shards > 1 else 0.0
    block_input = tokens * job.residual_bytes * model.hidden / sequence_shards
    if layout.recompute == "full":
        return LayerBytes(block_input, full + gathered)
    if layout.recompute == "selective" and job.trainer:
        saved = block_input + tokens * _matmul_output_bytes(job, model, layout, dense)
        return LayerBytes(saved, max(0.0, full - saved) + gathered)
    if layout.recompute == "selective":
        saved = SELECTIVE_SHARE * (full - fp32_norms) if job.software.flash else replicated + split
        return LayerBytes(saved, full - saved + gathered)
    return LayerBytes(full, 0.1 * full + gathered)


def _matmul_output_bytes(job: TrainingJob, model: Transformer, layout: Layout, dense: bool) -> float:
    """Return the bytes per token that the trainer's selective checkpointing saves: matmul and attention outputs."""
    q_width, kv_width = model.heads * model.head_size, model.kv_heads * model.head_size
    if job.precision == "fp8":  # It recomputes fp8 matmuls.
        return job.width * q_width / layout.tp
    active_ffn = model.ffn * max(1, model.experts_per_token) + model.shared_ffn
    mlp = (2 if model.gated else 1) * (model.dense_ffn if dense else active_ffn)
    # Row-wise outputs are partial sums of the full width. A compiler drops the last one, which backward does not read.
    row_wise = (1 if job.software.fused else 2) * model.hidden
    return job.width * ((2 * q_width + 2 * kv_width + mlp) / layout.tp + row_wise)


def _replicated_bytes(job: TrainingJob, model: Transformer) -> float:
    """Return the activation bytes per token that tensor parallelism replicates: sublayer inputs and dropout masks."""
    return model.hidden * (2 * job.residual_bytes + 2 * job.width + (2 if job.drops else 0))


def _fp32_norm_bytes(job: TrainingJob, model: Transformer) -> float:
    """Return the bytes per token that unfused norms save in fp32. Selective checkpointing recomputes them."""
    return model.hidden * WIDE_NORM_BYTES if model.rms and job.software.wide_norms else 0.0


def _tensor_parallel_bytes(job: TrainingJob, model: Transformer, dense: bool) -> float:
    """Return the bytes per token of queries, keys, values, attention output and the MLP without routed experts."""
    q_width, kv_width = model.heads * model.head_size, model.kv_heads * model.head_size
    eager = 0 if not job.software.wide_norms or not model.rms else q_width + kv_width + model.ffn // 2
    unrouted_ffn = model.shared_ffn if model.experts else model.ffn + model.shared_ffn
    mlp = (3 if model.gated else 2) * (model.dense_ffn if dense else unrouted_ffn)
    return job.width * (2 * q_width + 2 * kv_width + mlp + eager)


def _routed_expert_bytes(job: TrainingJob, model: Transformer) -> float:
    """Return the bytes per token of the routed experts' inputs, outputs and activations."""
    mlp = (3 if model.gated else 2) * model.ffn
    return job.width * model.experts_per_token * (2 * model.hidden + mlp)
