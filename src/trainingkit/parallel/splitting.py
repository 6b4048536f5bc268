"""Split a model into pipeline stages and tensor-parallel shards. `parallel_model.shard_model` then applies FSDP."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from trainingkit.cluster.messages import broadcast_json
from trainingkit.core.errors import ConfigError
from trainingkit.models.deferred import DeferredTensor, has_regions
from trainingkit.models.parameters import describe_model
from trainingkit.models.proxy_weights import stand_in_weights
from trainingkit.optim.roles import hidden_matrices
from trainingkit.parallel.blocks import (
    ModelOutline,
    check_pipeline_cuts,
    check_side_paths,
    count_parameters,
    model_blocks,
    outline_model,
    record_output_forms,
    trace_loss,
)
from trainingkit.parallel.context import ContextPlan, check_context_split
from trainingkit.parallel.local_shards import embedding_and_head_names
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.micro_batches import BatchDivider
from trainingkit.parallel.omitted_parameters import mark_omitted_parameters
from trainingkit.parallel.pipeline import CountLabels, Denominator, Pipeline, Weighting
from trainingkit.parallel.stage import Stage, has_router_loss
from trainingkit.parallel.stage_partition import StagePartition
from trainingkit.parallel.stage_planning import plan_stages, schedule_spec
from trainingkit.parallel.tensor import apply_parallel_plans, find_parallel_plans
from trainingkit.parallel.tied_rows import TiedRows, can_lend_rows
from trainingkit.planner.models.training_flops import count_training_flops
from trainingkit.precision.policies import hidden_linear_layers

CHECK_TOKENS = 64
"""The length of the excerpt on which the cuts of a language model with deferred weights are checked."""
HUGE_PARAMETERS = 10_000_000_000
HUGE_CHECK_TOKENS = 16
"""A model of that size gets a shorter excerpt, because each of its tokens takes a CPU up to 0.1 seconds per pass."""


class Chunk(NamedTuple):
    """A part of the model that this rank computes: one pipeline stage, or all layers without a pipeline.

    Args:
        root: The module that is called: the `Stage`, or the model itself.
        model: The model without the layers of other stages.
        blocks: Its repeated blocks that have parameters.
    """

    root: nn.Module
    model: nn.Module
    blocks: list[nn.Module]


@dataclass(frozen=True)
class SplitModel:
    """This rank's part of a model, before activation checkpointing and FSDP.

    Args:
        module: The module to call with a batch.
        experts: Names of the expert-parallel modules.
        names: Maps every parameter name to its canonical name. A tied parameter has several names.
        embedding_and_head: Names of the embedding and head parameters.
        summary: A description of the full model, for the report.
        stages: The assignment of blocks to stages, or None without a pipeline.
        drops_side_loss: Whether a stage uses a value that the pipeline does not pass on, so far without effect.
        context: How `shard_model` divides the tokens, or None without context parallelism.
    """

    module: nn.Module
    mesh: Mesh
    chunks: list[Chunk]
    experts: list[str]
    names: dict[str, str]
    embedding_and_head: set[str]
    summary: dict[str, Any]
    stages: StagePartition | None = None
    drops_side_loss: bool = False
    context: ContextPlan | None = None


@dataclass(frozen=True)
class PipelineOptions:
    """How `split_model` cuts and runs a pipeline.

    Args:
        boundary: The format of activations between stages; see `parallel.boundary`.
        speeds: Relative speeds of a pipeline's ranks. Faster ranks get more blocks.
        chunks, max_blocks, head_share: See `plan_stages`.
        tied_rows: Keep a trainable tied embedding on the last stage only, if possible; see `parallel.tied_rows`.
        divider: See `Pipeline`.
    """

    schedule: str = "1f1b"
    chunks: int | None = None
    micro_batches: int = 1
    boundary: str = "none"
    speeds: Sequence[float] | None = None
    max_blocks: Sequence[int] | None = None
    head_share: float = 1.0
    tied_rows: bool = False
    divider: BatchDivider | None = None


class _Objective(NamedTuple):
    """The arguments of `split_model` that describe the loss."""

    loss: Callable[[Any], torch.Tensor]
    weigh: CountLabels
    denominator: Denominator | None


class _OwnPart(NamedTuple):
    """The fields of `SplitModel` that depend on whether there is a pipeline."""

    module: nn.Module
    chunks: list[Chunk]
    experts: list[str]
    stages: StagePartition | None = None
    drops_side_loss: bool = False


def split_model(
    model: nn.Module,
    mesh: Mesh,
    *,
    loss: Callable[[Any], torch.Tensor],
    weigh: CountLabels,
    denominator: Denominator | None = None,
    sample: Mapping[str, Any] | None = None,
    **options: Any,
) -> SplitModel:
    """Apply pipeline, tensor and expert parallelism in place. Every rank must call this with the full model.

    Args:
        loss: Extracts the loss from the model's output.
        weigh: Counts the labels or samples of a batch.
        denominator: Returns the number of terms that a computed loss averages. Defaults to the count from `weigh`.
        sample: One batch, with which pipeline, tensor and context parallelism check the model.
        options: The fields of `PipelineOptions`.

    Raises:
        ConfigError: If the model cannot be split in this way.
    """
    names = _canonical_names(model)
    embedding_and_head = embedding_and_head_names(model)
    summary = _summarize(model)

    context = None
    if mesh.degrees.context > 1:
        assert sample is not None
        context = check_context_split(model, sample, mesh.degrees)
    if mesh.degrees.tensor > 1:
        _complete_tensor_plan(model, mesh, sample, loss)

    if mesh.degrees.pipeline == 1:
        outline = outline_model(model)
        experts = apply_parallel_plans(model, mesh)
        own = _OwnPart(model, [_as_chunk(model, model, outline)], experts)
    else:
        assert sample is not None
        own = _split_into_stages(model, mesh, sample, _Objective(loss, weigh, denominator), PipelineOptions(**options))
    return SplitModel(
        **own._asdict(), mesh=mesh, names=names, embedding_and_head=embedding_and_head, summary=summary, context=context
    )


def _canonical_names(model: nn.Module) -> dict[str, str]:
    first_names: dict[nn.Parameter, str] = {}
    return {name: first_names.setdefault(p, name) for name, p in model.named_parameters(remove_duplicate=False)}


def _summarize(model: nn.Module) -> dict[str, Any]:
    summary = describe_model(model)
    if flops := count_training_flops(model, summary["parameters"]):
        summary["flops"] = {name: value for name, value in vars(flops).items() if value}
    return summary


def _as_chunk(root: nn.Module, model: nn.Module, outline: ModelOutline | None) -> Chunk:
    return Chunk(root, model, [block for block in model_blocks(model, outline) if count_parameters(block)])


def _complete_tensor_plan(
    model: nn.Module, mesh: Mesh, sample: Mapping[str, Any] | None, loss: Callable[[Any], torch.Tensor]
) -> None:
    plans = find_parallel_plans(model, mesh.degrees)
    if plans.splits_sequence:  # These blocks sum the gradients of all their whole parameters.
        return
    assert sample is not None
    inputs = _excerpt(sample, model)
    mark_omitted_parameters(model, plans.layers | plans.rest, lambda: loss(model(**inputs)))


def _split_into_stages(
    model: nn.Module, mesh: Mesh, sample: Mapping[str, Any], objective: _Objective, options: PipelineOptions
) -> _OwnPart:
    """Cut the model into pipeline stages, and keep those of this rank."""
    outline = outline_model(model)
    stages = plan_stages(
        model,
        outline,
        options.schedule,
        mesh.degrees.pipeline,
        chunks=options.chunks,
        micro_batches=options.micro_batches,
        tokens=sample["input_ids"].shape[-1] if "input_ids" in sample else 0,
        speeds=options.speeds,
        max_blocks=options.max_blocks,
        head_share=options.head_share,
    )
    assert outline is not None
    starts = [part.start for part in stages.ranges[1:]]
    stage_indices = stages.by_rank[mesh.coordinate("pipeline")]
    own_starts = [stages.ranges[number].start for number in stage_indices if number]
    check = partial(check_cuts, model, outline, starts, sample, objective.loss)
    has_side_paths = _check_cuts_together(check, own_starts, mesh)
    with record_output_forms(model, outline) as forms:
        weighting = _measure_weighting(model, outline, sample, objective)
    hidden = _hidden_names(model)

    is_unsharded = mesh.degrees.stage_ranks == 1
    lends_rows = options.tied_rows and is_unsharded and "input_ids" in sample and can_lend_rows(model, outline)
    local_stages: dict[int, Stage] = {}
    experts: list[str] = []
    for number in stage_indices:
        # A stage drops the other blocks of its copy before the next copy is made.
        each = model if number == stage_indices[-1] else copy.deepcopy(model)
        experts = apply_parallel_plans(each, mesh, stages.ranges[number])
        local_stages[number] = Stage(each, outline, stages.ranges[number], objective.loss, forms)
    ends = [stage.model for number, stage in local_stages.items() if number == 0 or stage.is_last]
    pipeline = Pipeline(
        local_stages,
        len(stages.blocks),
        spec=schedule_spec(options.schedule, options.chunks),
        mesh=mesh,
        micro_batches=options.micro_batches,
        weighting=weighting,
        boundary=options.boundary,
        hidden=hidden,
        divider=options.divider,
        tied_rows=TiedRows(ends[0], mesh) if lends_rows and ends else None,
    )
    chunks = [_as_chunk(stage, stage.model, outline) for stage in local_stages.values()]
    return _OwnPart(pipeline, chunks, experts, stages, has_side_paths)


def _measure_weighting(
    model: nn.Module, outline: ModelOutline, sample: Mapping[str, Any], objective: _Objective
) -> Weighting:
    """Compare a sample's labels with the terms that its loss averages, in one forward pass."""
    loss, weigh, denominator = objective
    # A long sample would take a large model minutes. The counts affect rounding, so other models keep the whole sample.
    counted = _excerpt(sample, model) if has_regions(model) else sample
    with stand_in_weights(model):
        traced = trace_loss(model, outline, lambda: loss(model(**_without_router_loss(model, outline, counted))))
    counts = [weigh(counted), denominator(traced, counted) if denominator else 0.0]
    labels, terms = broadcast_json(counts, torch.distributed.group.WORLD)
    return Weighting(weigh, denominator, (labels, terms) if labels and terms else (1.0, 1.0))


def _hidden_names(model: nn.Module) -> set[str]:
    """Return the names of the hidden matrices and layers, which a stage could no longer tell from its end layers."""
    hidden = {id(parameter) for parameter in hidden_matrices(model)}
    names = {name for name, parameter in model.named_parameters() if id(parameter) in hidden}
    return names.union(hidden_linear_layers(model))


def check_cuts(
    model: nn.Module,
    outline: ModelOutline,
    starts: Sequence[int],
    sample: Mapping[str, Any],
    loss: Callable[[Any], torch.Tensor],
    *,
    tried: Sequence[int] | None = None,
) -> bool:
    """Check that pipeline stages can begin at the blocks `starts`, and return the result of `check_side_paths`.

    This reads no deferred weights and needs no other rank.

    Args:
        tried: The cuts that are tried with a forward pass each. By default, all are.

    Raises:
        ConfigError: If the model cannot be cut there.
    """
    is_deferred = any(isinstance(each, DeferredTensor) for each in model.parameters())
    inputs = _without_router_loss(model, outline, _excerpt(sample, model) if is_deferred else sample)
    with stand_in_weights(model):
        check_pipeline_cuts(model, outline, starts if tried is None else tried, lambda: loss(model(**inputs)))
        return check_side_paths(model, outline, starts, lambda: loss(model(**inputs)))


def _check_cuts_together(check: Callable[..., bool], own_starts: Sequence[int], mesh: Mesh) -> bool:
    """Run `check_cuts` on all stages, each of which tries only its own cuts, so that the cost stays constant."""
    try:
        has_side_paths = check(tried=own_starts)
    except ConfigError:
        has_side_paths = None
    if mesh.sum_number(float(has_side_paths is None), "pipeline"):
        return check()  # Every stage raises the same error.
    return bool(has_side_paths)


def _without_router_loss(model: nn.Module, outline: ModelOutline, sample: Mapping[str, Any]) -> Mapping[str, Any]:
    """Disable the MoE router loss. Stages forward their router logits, so it must not count as a side path."""
    return {**sample, "output_router_logits": False} if has_router_loss(model, outline) else sample


def _excerpt(sample: Mapping[str, Any], model: nn.Module) -> Mapping[str, Any]:
    """Crop a sample to a few tokens that include its last label, if all its tensors are per-token."""
    shapes = {getattr(each, "shape", None) for each in sample.values()}
    if len(shapes) > 1 or not {"input_ids", "labels"} <= sample.keys():
        return sample
    tokens = HUGE_CHECK_TOKENS if count_parameters(model) >= HUGE_PARAMETERS else CHECK_TOKENS
    last = max([tokens - 1, *(sample["labels"] >= 0).nonzero()[:, -1].tolist()])
    return {name: each[..., last + 1 - tokens : last + 1].contiguous() for name, each in sample.items()}
