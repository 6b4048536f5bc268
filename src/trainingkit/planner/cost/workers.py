"""Estimate times on CPU workers by scaling the measurements of `trainingkit probe` by a model's FLOPs.

The CPU time of communication adds to compute, because both use the same cores. Workers that share cores are measured
together, so a pipeline stage runs faster while others wait; see `schedule.shared_makespan`.
"""

from __future__ import annotations

from trainingkit.planner.cluster.spec import Workers
from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.models import Transformer

SELECTIVE_SHARE = 0.3
"""The fraction of a forward pass that selective checkpointing recomputes."""
CALL_S = 0.01
"""Seconds per micro-batch and stage outside the blocks, such as masks, position embeddings and the loss."""
ADAPTER_OVERHEAD = 1.5
"""The fixed time of a block's LoRA operators, relative to that of the narrowest measured block."""
ADAPTER_WIDTH = 48
"""The width at which adapters take as long per token as training the block. Their share falls with the width."""


def layer_seconds(job: TrainingJob, workers: Workers, layout: Layout) -> tuple[float, float]:
    """Estimate one layer's forward and backward time per micro-batch."""
    model = job.model
    assert isinstance(model, Transformer)
    tokens = layout.micro_batch * job.seq // layout.cp
    width = model.hidden / layout.tp**0.5
    total = workers.start(width) + 3 * model.layer_flops(tokens, job.seq) / layout.tp / workers.rate(width)
    forward, backward = total / 3, total * (1 + job.trained_share) / 3
    if job.lora_rank:
        adapters = ADAPTER_OVERHEAD * workers.start_s[0] + total * min(1.0, ADAPTER_WIDTH / width)
        forward, backward = forward + adapters / 3, backward + 2 * adapters / 3
    backward += forward * {"none": 0.0, "selective": SELECTIVE_SHARE, "full": 1.0}[layout.recompute]
    tensor_parallel_s = workers.move("split", 4 * tokens * model.hidden, layout.tp)
    if layout.cp > 1:  # The exchanges of heads are taken to cost as much as tensor parallelism's sums of that size.
        tensor_parallel_s += workers.move("split", 4 * tokens * model.hidden // layout.tp, layout.cp)
    recompute_s = tensor_parallel_s / 3 if layout.recompute == "full" else 0.0
    return forward + tensor_parallel_s / 3, backward + 2 * tensor_parallel_s / 3 + recompute_s


def head_seconds(job: TrainingJob, workers: Workers, layout: Layout) -> tuple[float, float]:
    """Estimate the head's forward and backward time."""
    model = job.model
    assert isinstance(model, Transformer)
    tokens = layout.micro_batch * job.seq // layout.cp
    forward = 2.0 * tokens * model.outputs * model.hidden / layout.tp / workers.rate(model.hidden)
    return forward, (1 + job.trained_share) * forward


def send_seconds(job: TrainingJob, workers: Workers, layout: Layout) -> float:
    """Estimate the time to send a micro-batch to the next stage."""
    model = job.model
    assert isinstance(model, Transformer)
    return workers.move("send", layout.micro_batch * job.seq // layout.cp * model.hidden * job.width, layout.pp)


def sharded_seconds(job: TrainingJob, workers: Workers, layout: Layout, parameters: float) -> tuple[float, float]:
    """Estimate FSDP's communication time in forward and in backward."""
    blocks = 1 + (job.model.layers // layout.pp if isinstance(job.model, Transformer) else 1)
    total = blocks * workers.move("shard", 4 * parameters / blocks, layout.shard_over)
    return total / 3, 2 * total / 3


def exchange_seconds(workers: Workers, layout: Layout, n_bytes: float) -> float:
    """Estimate the CPU time of one all-reduce between replicas."""
    return workers.move("reduce", n_bytes, layout.replicas if layout.shard >= 3 else layout.dp * layout.cp)
