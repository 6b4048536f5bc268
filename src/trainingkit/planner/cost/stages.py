"""Assign layers to pipeline stages and estimate each stage's forward and backward time.

Layers are divided as evenly as possible. The middle stages get the remainder, because the first has the embedding and
the last has the head. For example, 78 layers on 12 stages give six stages of 7 and six of 6.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache

from trainingkit.planner.cluster.spec import Cluster, Workers
from trainingkit.planner.cost import network
from trainingkit.planner.cost import workers as cost_workers
from trainingkit.planner.cost.chip import gemm_seconds, job_chip, stream_seconds
from trainingkit.planner.cost.layer import LayerTime, conv_time, layer_time
from trainingkit.planner.cost.update import trained_params
from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.models import Transformer
from trainingkit.planner.schedule import SCHEDULES, PipeCosts

ADAPTER_SHARE = 0.15
"""The time that LoRA adds to a layer on a GPU, relative to training it in full. This is not measured."""


@lru_cache(maxsize=5000)
def assign_layers(layers: int, stages: int, chunks: int, folded: bool = False) -> tuple[tuple[int, ...], ...]:
    """Return layer counts by pipeline stage and chunk. With `folded`, the second chunk is in reverse stage order."""
    pieces = stages * chunks
    base, remainder = divmod(layers, pieces)
    middle = sorted(range(pieces), key=lambda piece: (abs(2 * piece - pieces + 1), piece))[:remainder]
    counts = [base + (piece in middle) for piece in range(pieces)]
    if folded:
        return tuple((counts[stage], counts[pieces - 1 - stage]) for stage in range(stages))
    return tuple(tuple(counts[chunk * stages + stage] for chunk in range(chunks)) for stage in range(stages))


def layer_counts(job: TrainingJob, layout: Layout) -> tuple[tuple[int, ...], ...]:
    """Return a layout's layer counts by stage and chunk."""
    assert isinstance(job.model, Transformer)
    return assign_layers(job.model.layers, layout.pp, layout.virtual, SCHEDULES.get(layout.schedule).folded)


def dense_layer_counts(job: TrainingJob, layout: Layout) -> tuple[tuple[int, ...], ...]:
    """Return the number of dense layers of a mixture of experts, by stage and chunk."""
    model = job.model
    assert isinstance(model, Transformer)
    folded = SCHEDULES.get(layout.schedule).folded
    return _count_dense_layers(model.layers, model.dense_layers, model.dense_first, layout.pp, layout.virtual, folded)


@lru_cache(maxsize=5000)
def _count_dense_layers(
    layers: int, dense: int, dense_first: bool, stages: int, chunks: int, folded: bool
) -> tuple[tuple[int, ...], ...]:
    counts = assign_layers(layers, stages, chunks, folded)
    dense_counts, depth = [[0] * chunks for _ in range(stages)], 0
    for chunk in range(chunks):
        order = range(stages - 1, -1, -1) if folded and chunk else range(stages)
        for stage in order:
            begin, depth = depth, depth + counts[stage][chunk]
            ends = [min(end, dense) if dense_first else dense * end // layers for end in (begin, depth)]
            dense_counts[stage][chunk] = ends[1] - ends[0]
    return tuple(tuple(line) for line in dense_counts)


def last_stage(layout: Layout) -> int:
    """Return the index of the stage that holds the head."""
    return 0 if SCHEDULES.get(layout.schedule).folded else layout.pp - 1


def head_seconds(job: TrainingJob, cluster: Cluster, layout: Layout) -> tuple[float, float]:
    """Estimate the forward and backward time of the head and the loss."""
    return _head_seconds(job, cluster, layout.tp, layout.cp, layout.micro_batch)


@lru_cache(maxsize=5000)
def _head_seconds(job: TrainingJob, cluster: Cluster, tp: int, cp: int, micro_batch: int) -> tuple[float, float]:
    model, chip = job.model, job_chip(job, cluster.gpu, attention=True)
    assert isinstance(model, Transformer)
    if model.family == "vit":
        return 0.0, 0.0
    tokens, rows = micro_batch * job.seq // cp, max(1, model.padded_vocab // tp)
    share = 0.15 if model.family == "encoder" else 1.0
    tokens = max(1, int(tokens * share))
    matmul = gemm_seconds(chip, tokens, rows, model.hidden)
    software = job.software
    fused = software.fused and software.flash if software.fused_loss is None else software.fused_loss
    passes = 10.0 if fused else 20.0
    loss = stream_seconds(chip, passes * tokens * rows, 4)
    sent = network.reduce_seconds(cluster, network.axis_group(cluster, tp, 1), tokens * model.hidden * job.width)
    return matmul + loss + sent, (1 + job.trained_share) * matmul + loss + sent


def embedding_seconds(job: TrainingJob, cluster: Cluster, layout: Layout) -> float:
    """Estimate the embedding's forward time. Its backward pass takes twice as long."""
    model = job.model
    assert isinstance(model, Transformer)
    n_bytes = 4.0 * job.width * layout.micro_batch * job.seq // layout.cp * model.hidden
    sent = network.reduce_seconds(cluster, network.axis_group(cluster, layout.tp, 1), n_bytes / 4)
    return stream_seconds(job_chip(job, cluster.gpu, attention=True), n_bytes, 3) + sent


def send_time(job: TrainingJob, cluster: Cluster, layout: Layout) -> float:
    """Estimate the time of one message between adjacent stages."""
    if layout.pp == 1:
        return 0.0
    n_bytes, islands = network.boundary_bytes(job, layout, cluster), network.pipeline_islands(job, cluster, layout)
    mostly_far = islands > 1 and not job.trainer and network.stage_stride(job, layout) >= cluster.island // 2
    far_share = 1.0 if mostly_far else (islands - 1) / (layout.pp - 1)  # the schedule takes one mean time for all hops
    sent = far_share * network.send_seconds(cluster, n_bytes, far=True)
    if cluster.workers is not None:
        return sent + cost_workers.send_seconds(job, cluster.workers, layout)
    sent += (1 - far_share) * network.send_seconds(cluster, n_bytes, far=False)
    if layout.tp > 1 and job.software.scatter_sends and not layout.sequence_parallel:
        sent += 0.5 * network.reduce_seconds(cluster, network.axis_group(cluster, layout.tp, 1), n_bytes * layout.tp)
    return sent


def accumulate_seconds(job: TrainingJob, cluster: Cluster, layout: Layout) -> float:
    """Estimate the time to accumulate one micro-batch's gradients."""
    if layout.micro_batches(job.global_batch) == 1:
        return 0.0
    n_bytes = job.software.accumulate_passes * job.grad_bytes * trained_params(job, layout)
    return stream_seconds(job_chip(job, cluster.gpu, attention=True), n_bytes)


def pipe_costs(job: TrainingJob, cluster: Cluster, layout: Layout) -> PipeCosts:
    """Estimate the time of one micro-batch by stage and chunk, on the slowest device."""
    fill = job.trainer.fill if job.trainer and layout.pp == 1 else 1.0  # a pipeline pads to the longest sample
    costs = scale_pass_times(_nominal_costs(job, cluster, layout), fill / cluster.speed)
    return replace(costs, send_s=0.0) if job.trainer and blocked_seconds(job, cluster, layout, 1) else costs


def blocked_seconds(job: TrainingJob, cluster: Cluster, layout: Layout, micros: int) -> float:
    """Estimate the time per step that PyTorch's 1F1B schedule spends waiting for transfers between hosts.

    It pairs each send with a receive and waits for both, so no transfer overlaps with compute.
    """
    if not job.trainer or layout.schedule != "1f1b" or network.pipeline_islands(job, cluster, layout) == 1:
        return 0.0
    return (micros + 2 * layout.pp - 3) * send_time(job, cluster, layout)


def scale_pass_times(costs: PipeCosts, factor: float) -> PipeCosts:
    """Multiply the time of every pass by `factor`."""
    if factor == 1.0:
        return costs
    tables = (costs.forward_s, costs.backward_s, costs.weight_s)
    forward, backward, weight = (tuple(tuple(factor * x for x in line) for line in table) for table in tables)
    return PipeCosts(forward, backward, weight, costs.send_s)


def _adjust_for_frozen_weights(job: TrainingJob, time: LayerTime) -> LayerTime:
    """Remove the weight gradients of frozen parameters, and add the time of any adapters."""
    saved_s, factor = (1 - job.trained_share) * time.wgrad_s, 1 + (ADAPTER_SHARE if job.lora_rank else 0.0)
    return replace(
        time,
        forward_s=factor * time.forward_s,
        backward_s=factor * time.backward_s - saved_s,
        wgrad_s=time.wgrad_s - saved_s,
        recompute_s=factor * time.recompute_s,
    )


def _nominal_costs(job: TrainingJob, cluster: Cluster, layout: Layout) -> PipeCosts:
    if job.is_conv:
        forward, backward = conv_time(job, cluster, layout)
        return PipeCosts(((forward,),), ((backward,),), ((0.0,),))
    if cluster.workers is not None:
        return _worker_costs(job, cluster.workers, layout, send_time(job, cluster, layout))
    times = layer_time(job, cluster, layout)
    assert isinstance(job.model, Transformer)
    dense = layer_time(job, cluster, layout, dense=True) if job.model.dense_layers else times
    if job.trainable is not None:
        times, dense = _adjust_for_frozen_weights(job, times), _adjust_for_frozen_weights(job, dense)
    splits = SCHEDULES.get(layout.schedule).splits
    send = send_time(job, cluster, layout)
    blocking_s = send if job.software.blocking_p2p else 0.0
    accumulate_s = accumulate_seconds(job, cluster, layout)
    edges = embedding_seconds(job, cluster, layout), *head_seconds(job, cluster, layout)
    layers = layer_counts(job, layout)
    extra_s = {"F": (blocking_s,), "B": (blocking_s, accumulate_s / layout.virtual), "W": ()}
    forward, backward, weight = (
        _pass_table(job, layout, layers, (times, dense), edges, kind, splits, extra_s[kind]) for kind in "FBW"
    )
    return PipeCosts(forward, backward, weight, 0.0 if blocking_s else send)


def _worker_costs(job: TrainingJob, workers: Workers, layout: Layout, send_s: float) -> PipeCosts:
    """Estimate pipeline costs on CPU workers, where input and weight gradients take equally long."""
    forward, backward = cost_workers.layer_seconds(job, workers, layout)
    head_f, head_b = cost_workers.head_seconds(job, workers, layout)
    splits = SCHEDULES.get(layout.schedule).splits
    layers, last = layer_counts(job, layout), last_stage(layout)

    def table(layer_s: float, head_s: float, call_s: float = 0.0) -> tuple[tuple[float, ...], ...]:
        rows = [[count * layer_s + call_s for count in line] for line in layers]
        rows[last][-1] += head_s
        return tuple(tuple(line) for line in rows)

    weight = table(backward / 2, head_b / 2) if splits else table(0.0, 0.0)
    rest = table(backward / 2, head_b / 2) if splits else table(backward, head_b)
    return PipeCosts(table(forward, head_f, cost_workers.CALL_S * workers.alone), rest, weight, send_s)


def _pass_table(
    job: TrainingJob,
    layout: Layout,
    layers: tuple[tuple[int, ...], ...],
    times: tuple[LayerTime, LayerTime],
    edges: tuple[float, float, float],
    kind: str,
    splits: bool,
    extra_s: Sequence[float],
) -> tuple[tuple[float, ...], ...]:
    """Return the time of one kind of pass by stage and chunk. Identical stages share a row.

    Args:
        layers: Layer counts by stage and chunk.
        times: The times of a regular layer and of a dense layer.
        edges: The times of the embedding and of the head's forward and backward passes.
        extra_s: Seconds to add to each chunk.
    """
    if kind == "W" and not splits:
        return tuple((0.0,) * len(line) for line in layers)
    model = job.model
    assert isinstance(model, Transformer)
    layer_s, dense_s = (_pass_seconds(time, kind, splits) for time in times)
    embedding_s, head_f, head_b = edges
    distinct, indices = _distinct_stages(
        layers, dense_layer_counts(job, layout) if model.dense_layers else None, last_stage(layout)
    )
    rows = []
    for counts, dense_counts, first, last in distinct:
        row = [count * layer_s for count in counts]
        if dense_counts is not None:
            row = [seconds + count * (dense_s - layer_s) for seconds, count in zip(row, dense_counts, strict=True)]
        if first:
            row[0] += {"F": embedding_s, "B": 2 * embedding_s, "W": 0.0}[kind]
        if last:
            row[-1] += {"F": head_f, "B": head_b, "W": 0.0}[kind]
        for seconds in extra_s:
            row = [x + seconds for x in row]
        rows.append(tuple(row))
    return tuple(map(rows.__getitem__, indices))


_Counts = tuple[int, ...]


@lru_cache(maxsize=5000)
def _distinct_stages(
    layers: tuple[_Counts, ...], dense: tuple[_Counts, ...] | None, last: int
) -> tuple[list[tuple[_Counts, _Counts | None, bool, bool]], list[int]]:
    """Return the distinct stages as (layers, dense layers, is first, is last), and each stage's index among them."""
    stages = [
        (counts, dense[stage] if dense else None, stage == 0, stage == last) for stage, counts in enumerate(layers)
    ]
    kinds = list(dict.fromkeys(stages))
    return kinds, [kinds.index(stage) for stage in stages]


def _pass_seconds(time: LayerTime, kind: str, splits: bool) -> float:
    if kind == "F":
        return time.forward_s + time.exchange_s
    weight = time.wgrad_s if splits else 0.0
    backward = time.backward_s + time.recompute_s + time.exchange_s + time.exchange_recompute_s
    return weight if kind == "W" else backward - weight
