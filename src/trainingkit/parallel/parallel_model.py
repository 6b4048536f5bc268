"""Apply FSDP to a split model, and describe the part of it that this rank holds."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from trainingkit.cluster.messages import all_gather_json
from trainingkit.codec import Codec
from trainingkit.compat.parallel import reconnect_fsdp
from trainingkit.compat.tensors import stacked_norms
from trainingkit.core.ring import ring_bytes
from trainingkit.device import to_device
from trainingkit.models.deferred import materialize
from trainingkit.models.parameters import mark_replicated, mark_tied, replicated_axes
from trainingkit.models.streaming import weight_stream
from trainingkit.parallel.boundary import all_reduce_compressed
from trainingkit.parallel.context import MeshRanks, split_context
from trainingkit.parallel.fsdp import ShardPrecision, apply_fsdp
from trainingkit.parallel.local_shards import LocalShards
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.parallel.splitting import SplitModel
from trainingkit.parallel.stage_partition import StagePartition
from trainingkit.parallel.tensor_styles import marked_parameters


@dataclass(frozen=True)
class ParallelModel:
    """A model that is distributed over a mesh.

    Args:
        module: The module to call with a batch. A pipeline returns the loss instead of the model's output.
        shards: This rank's parameter shards, for the optimizer.
        mesh: The device mesh.
        holder_counts: For each parameter, how many ranks of one replica hold the same shard.
        tied_stages: For each parameter that several stages share, their positions in the pipeline.
        summary: A description of the full model, for the report.
        stages: The assignment of blocks to stages, or None without a pipeline.
        replicated: The members of `shards` that FSDP ignores, although the mesh has a shard axis.
        partial: The members of `shards` of whose gradients each tensor-parallel rank computes only a term.
    """

    module: nn.Module
    shards: LocalShards
    mesh: Mesh
    holder_counts: Mapping[str, int]
    tied_stages: Mapping[str, tuple[int, ...]]
    summary: dict[str, Any]
    stages: StagePartition | None = None
    replicated: tuple[nn.Parameter, ...] = ()
    partial: tuple[nn.Parameter, ...] = ()

    @property
    def device(self) -> torch.device:
        """The device that holds this rank's shards."""
        return next(self.shards.parameters()).device

    @property
    def tied_groups(self) -> dict[str, dist.ProcessGroup]:
        """For each parameter that several stages share, the current process group of those stages."""
        return {name: self.mesh.stage_group(positions) for name, positions in self.tied_stages.items()}

    def reconnect(self) -> None:
        """Continue in a new default process group, whose other replicas may differ. Every rank must call this."""
        self.mesh.reconnect()
        if isinstance(self.module, Pipeline):
            self.module.forget_schedules()
        reconnect_fsdp(self.module)
        self.shards.refresh_views()

    def all_agree(self, condition: bool) -> bool:
        """Return whether `condition` is true on all ranks of this replica. All of them must call this."""
        return not self.mesh.sum_number(0.0 if condition else 1.0, "pipeline", "shard", "tensor")

    def reshard(self) -> None:
        """Drop FSDP's gathered parameters, which are stale after the shards were modified."""
        for module in self.module.modules():
            if isinstance(module, FSDPModule):
                module.reshard()

    def average_replicated_gradients(self) -> None:
        """Average the gradients that FSDP has not reduced over the shard axis."""
        if self.replicated:
            _reduce_gradients(self.replicated, self.mesh.group("shard"), average=True)

    def sum_partial_gradients(self) -> None:
        """Add up the tensor-parallel ranks' terms of the gradients. Call this once, after a step's last backward."""
        if self.partial:
            _reduce_gradients(self.partial, self.mesh.group("tensor"), average=False)

    def all_reduce_tied_gradients(self, codec: Codec | None = None) -> None:
        """Sum the gradients of trainable parameters that several stages share, such as a tied embedding.

        Args:
            codec: The format in which they are sent, or None to send them uncompressed.
        """
        for name, group in self.tied_groups.items():
            shard = self.shards.by_name[name]
            if not shard.requires_grad:
                continue
            if shard.grad is None:
                shard.grad = torch.zeros_like(shard)
            if codec is None:
                dist.all_reduce(shard.grad, group=group)
                sent = round(ring_bytes(shard.grad.nbytes, group.size()))
            else:
                all_reduce_compressed(codec, shard.grad, group)
                sent = (group.size() - 1) * codec.message_bytes(shard.grad.numel())
            if isinstance(self.module, Pipeline):
                self.module.link.count(sent)

    def norm(self) -> torch.Tensor:
        """Return the gradient norm of the full model, which is equal on all ranks of a replica."""
        return self.mesh.sum_over(self._own_squares().sum(), "pipeline", "shard", "tensor").sqrt()

    def norms(self) -> tuple[dict[str, float], float]:
        """Return the gradient norm of each full parameter in this rank's stages, and the model's total norm."""
        named = self.shards.by_name
        stages = dict.fromkeys(named, 1) | {name: dist.get_world_size(each) for name, each in self.tied_groups.items()}
        shared = to_device(torch.tensor([stages[name] for name in named], dtype=torch.float64), self.device)
        squares = self.mesh.sum_over(self._own_squares() * shared, "shard", "tensor")
        total = self.mesh.sum_over((squares / shared).sum(), "pipeline")
        *norms, total_norm = torch.cat([squares.sqrt(), total.sqrt()[None]]).tolist()
        return dict(zip(named, norms, strict=True)), total_norm

    def _own_squares(self) -> torch.Tensor:
        """Return each shard's squared gradient norm in fp64, divided by the number of ranks that hold the shard."""
        named = self.shards.by_name
        zero = torch.zeros(1, dtype=torch.float32, device=self.device)
        gradients = [each.grad if each.grad is not None and each.numel() else zero for each in named.values()]
        holders = to_device(torch.tensor([self.holder_counts[name] for name in named], device="cpu"), self.device)
        dtype = torch.float64 if any(each.dtype == torch.float64 for each in gradients) else torch.float32
        return stacked_norms(gradients, dtype).double().square() / holders


def shard_model(
    split: SplitModel, device: torch.device | None = None, precision: ShardPrecision | None = None
) -> ParallelModel:
    """Apply context parallelism and FSDP if the mesh has them, and collect the local shards. Every rank must call this.

    Args:
        device: The device for this rank's part. None leaves it where it is.
    """
    mesh = split.mesh
    ignored: set[nn.Parameter] = set()
    if split.context is not None and device is not None:
        split.context.varlen.verify(device)
    for chunk in split.chunks:
        if split.context is not None:  # Only now, because each rank has run the trials of kernels on its own.
            split_context(chunk.model, MeshRanks(mesh.axis("context")), split.context)
        if mesh.size("shard") > 1:
            ignored |= apply_fsdp(chunk, split.experts, mesh, precision or ShardPrecision())
        if weight_stream(chunk.model) is None:  # Otherwise it is loaded, except for the weights that int8 replaces.
            materialize(chunk.root, device)
        chunk.root.to(device)
    models = [chunk.model for chunk in split.chunks]
    parameters = {split.names[name]: parameter for model in models for name, parameter in model.named_parameters()}
    persistent = {name for model in models for name in model.state_dict()}
    owners = {
        path: module
        for model in models
        for path, module in model.named_modules()
        if any(name in persistent for name, _ in module.named_buffers(prefix=path, recurse=False))
    }
    tied_stages, stage_counts = _find_tied_parameters(parameters, mesh)
    shards = LocalShards(parameters, {}, split.embedding_and_head, buffer_owners=owners, replicated=ignored)
    holders = {}
    for name, parameter in parameters.items():
        axes = _find_replicated_axes(parameter, mesh)
        mark_replicated(shards.get_parameter(name), axes)
        holders[name] = stage_counts[name] * math.prod(mesh.axis(axis).size() for axis in axes)
    for name in tied_stages:
        mark_tied(shards.get_parameter(name))
    replicated = tuple(shard for shard, parameter in shards.pairs() if parameter in ignored)
    marked = {parameter for model in models for parameter in marked_parameters(model)}
    partial = tuple(
        shard for shard, parameter in shards.pairs() if parameter in marked and "tensor" in replicated_axes(shard)
    )
    return ParallelModel(
        split.module, shards, mesh, holders, tied_stages, split.summary, split.stages, replicated, partial
    )


def _reduce_gradients(parameters: Iterable[nn.Parameter], group: dist.ProcessGroup, *, average: bool) -> None:
    """Sum or average gradients in place, with one all-reduce. All ranks must have used the same parameters."""
    gradients = [each.grad for each in parameters if each.grad is not None]
    if not gradients:
        return
    flat = torch.cat([each.reshape(-1) for each in gradients])
    dist.all_reduce(flat, group=group)
    if average:
        flat.div_(dist.get_world_size(group))
    for gradient, total in zip(gradients, flat.split([each.numel() for each in gradients]), strict=True):
        gradient.copy_(total.view_as(gradient))


def _find_tied_parameters(parameters: Iterable[str], mesh: Mesh) -> tuple[dict[str, tuple[int, ...]], dict[str, int]]:
    """Connect the stages that share a parameter. Return their positions, and the number of stages per parameter."""
    names = list(parameters)
    if mesh.degrees.pipeline == 1:
        return {}, dict.fromkeys(names, 1)
    names_by_stage = [set(stage_names) for stage_names in all_gather_json(names, mesh.group("pipeline"))]
    positions = {name: tuple(i for i, on_stage in enumerate(names_by_stage) if name in on_stage) for name in names}
    tied_stages = {name: shared for name, shared in positions.items() if len(shared) > 1}
    for shared in sorted(set(tied_stages.values())):
        mesh.new_stage_group(shared)
    return tied_stages, {name: len(shared) for name, shared in positions.items()}


def _find_replicated_axes(parameter: torch.Tensor, mesh: Mesh) -> tuple[str, ...]:
    """Return the axes along which the ranks within one stage of one replica hold the same shard."""
    sharded: set[str] = set()
    if isinstance(parameter, DTensor):
        placements = zip(parameter.device_mesh.mesh_dim_names or (), parameter.placements, strict=True)
        sharded = {axis for axis, placement in placements if not placement.is_replicate()}
    axes = ("expert_shard", "expert") if sharded & {"expert_shard", "expert"} else ("shard", "tensor")
    return tuple(axis for axis in axes if axis not in sharded and mesh.axis(axis).size() > 1)
