"""Apply FSDP2 to a model block by block, and choose the dtypes in which parameters are gathered and reduced.

All shard ranks must take part in every forward pass. `repeat_last_batch` keeps them in step when they have different
numbers of batches.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, cast

import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor

from trainingkit.cluster.messages import all_gather_json, broadcast_bytes, broadcast_json
from trainingkit.compat.parallel import adopt_replaced_shards, dtensor_like
from trainingkit.compat.tensors import local_tensor, tree_flatten, tree_map_only, tree_unflatten
from trainingkit.compat.transformers import has_strict_fp32_modules
from trainingkit.models.deferred import DeferredTensor, load_copy, materialize, replace_data
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.splitting import Chunk
from trainingkit.precision.embedding_rows import sum_embedding_gradients_in_fp32
from trainingkit.precision.frozen_base import has_half_precision_base
from trainingkit.recovery import attach_tensors, detach_tensors

_END = object()


@dataclass(frozen=True)
class ShardPrecision:
    """The dtypes of a sharded model. All ranks of a replica must use the same ones.

    Args:
        blocks: The dtype in which blocks are gathered. None is the dtype of their shards.
        rest: The same for the parameters outside the blocks.
        replicates_vectors: Whether norms and biases stay unsharded. FSDP needs one dtype per block, so this is how
            they remain in fp32 next to bf16 matrices.
    """

    blocks: torch.dtype | None = None
    rest: torch.dtype | None = None
    replicates_vectors: bool = False


def choose_shard_precision(
    model: nn.Module, weights: str | None, computes: Collection[str], *, may_round: bool, on_gpu: bool
) -> ShardPrecision:
    """Return the dtypes in which FSDP handles a model.

    Args:
        weights: The value of `precision.weights`.
        computes: The default compute format of every rank.
        may_round: Whether fp32 blocks may be gathered in bf16, which halves the traffic but also rounds their vectors.
        on_gpu: Whether the ranks train on GPUs, whose autocast lets every norm take bf16 weights.
    """
    if weights == "bf16":
        dtype = torch.float32 if "fp32" in computes else torch.bfloat16
        return ShardPrecision(dtype, dtype, replicates_vectors=True)
    if has_half_precision_base(model) and "fp32" in computes:
        return ShardPrecision(torch.float32, torch.float32)
    # On a CPU, autocast leaves these norms alone, and they reject bf16 weights for an fp32 residual stream.
    if not on_gpu and any(isinstance(module, nn.LayerNorm | nn.GroupNorm) for module in model.modules()):
        return ShardPrecision()
    if may_round and weights != "fp32" and set(computes) == {"bf16"} and _accepts_bf16_parameters(model):
        return ShardPrecision(blocks=torch.bfloat16)
    return ShardPrecision()


def apply_fsdp(chunk: Chunk, experts: Iterable[str], mesh: Mesh, precision: ShardPrecision) -> set[nn.Parameter]:
    """Shard this rank's part of the model in place, and return the parameters that stay replicated."""
    replicated = {each for each in chunk.root.parameters() if precision.replicates_vectors and each.dim() < 2}
    _shard_experts(chunk.model, experts, mesh, _mp_policy(precision.blocks))
    for block in chunk.blocks:
        block.register_forward_hook(_copy_output)
        _shard_and_load(block, mesh.axis("shard"), mp_policy=_mp_policy(precision.blocks), ignored_params=replicated)
    ends = separate_ends(chunk.root, precision)
    if ends is not None:
        embedding, head = ends
        embedding.register_forward_hook(_copy_output)
        if precision.blocks is not None and mesh.axis("shard").device_type == "cpu":
            sum_embedding_gradients_in_fp32(embedding)
        policy = _mp_policy(precision.blocks)  # The embedding's dtype becomes that of the residual stream.
        sharded_embedding = _shard_and_load(embedding, mesh.axis("shard"), mp_policy=policy)
        sharded_embedding.set_unshard_in_backward(False)  # Its backward needs no weight.
        _shard_and_load(head, mesh.axis("shard"), mp_policy=policy, reshard_after_forward=False)
        chunk.root.register_forward_hook(_copy_layer_outputs)
    root = _shard_and_load(
        chunk.root, mesh.axis("shard"), mp_policy=_mp_policy(precision.rest), ignored_params=replicated
    )
    if ends is not None:  # FSDP would leave this to a hook on the head's output, which lazy logits cannot have.
        root.set_modules_to_backward_prefetch(cast(list[FSDPModule], chunk.blocks[-1:]))
    return replicated


def separate_ends(model: Any, precision: ShardPrecision) -> tuple[nn.Module, nn.Module] | None:
    """Return the input embedding and the head if they get FSDP groups of their own, as in torchtitan.

    They are then not gathered during the blocks' backward pass, and the head's gradient is reduced before it. That
    needs a model which uses their weights only by calling them, as transformers' FSDP plan promises.
    """
    is_planned = type(model).__module__.startswith("transformers.models.") and "lm_head" in getattr(
        model, "fsdp_plan", ()
    )
    if not is_planned or precision.rest is not None:
        return None
    embedding, head = getattr(model.base_model, "embed_tokens", None), model.get_output_embeddings()
    if type(embedding) is not nn.Embedding or type(head) is not nn.Linear or embedding.weight is head.weight:
        return None
    is_trained = all(each.requires_grad and each.dtype == torch.float32 for each in (embedding.weight, head.weight))
    return (embedding, head) if is_trained else None


def _shard_experts(model: nn.Module, names: Iterable[str], mesh: Mesh, policy: MixedPrecisionPolicy) -> None:
    """Apply FSDP to experts, over the ranks that hold the same ones. Call this before sharding their parents.

    Args:
        model: The full model, or a stage that holds only some of the named modules.
    """
    degrees = mesh.degrees
    if degrees.weight_shards == 1:
        return
    modules = dict(model.named_modules())
    for name in names:
        if name in modules:
            sharded = _shard_and_load(modules[name], mesh.axis("expert_shard"), mp_policy=policy)
            sharded.set_gradient_divide_factor(float(degrees.weight_shards))  # experts see the tokens of all shards
            if degrees.stage_ranks > degrees.expert:
                sharded.set_force_sum_reduction_for_comms(True)  # Gloo cannot scale by a custom factor


def _shard_and_load(module: nn.Module, mesh: DeviceMesh, **options: Any) -> FSDPModule:
    """Apply `fully_shard`. Deferred matrices are sharded on the meta device, and then only this rank's rows load."""
    sources: dict[str, torch.Tensor] = {}
    for name, parameter in module.named_parameters():
        local = local_tensor(parameter)
        if isinstance(local, DeferredTensor) and local.dim() > 1:
            sources[name] = local.detach()
            _replace_local_tensor(parameter, torch.empty(local.shape, dtype=local.dtype, device="meta"))
    materialize(module)
    sharded: Any = fully_shard(module, mesh=mesh, **options)

    for name, source in sources.items():
        parameter = module.get_parameter(name)
        start = mesh.get_local_rank() * math.ceil(len(source) / mesh.size())  # FSDP divides rows as `chunk` does.
        rows: Any = source[start : start + len(local_tensor(parameter))]
        _replace_local_tensor(parameter, load_copy(rows, torch.device(mesh.device_type)).contiguous())
    if sources:
        adopt_replaced_shards(module)
    return sharded


def _replace_local_tensor(parameter: torch.Tensor, values: torch.Tensor) -> None:
    replace_data(parameter, dtensor_like(values, parameter) if isinstance(parameter, DTensor) else values)


def _mp_policy(dtype: torch.dtype | None) -> MixedPrecisionPolicy:
    if dtype is None:
        return MixedPrecisionPolicy()
    return MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32, cast_forward_inputs=False)


def _accepts_bf16_parameters(model: nn.Module) -> bool:
    """Return whether this is a transformers model without BatchNorm or other layers that need fp32 parameters."""
    modules = list(model.modules())
    return any(type(each).__module__.startswith("transformers.models.") for each in modules) and not any(
        has_strict_fp32_modules(each) or hasattr(each, "running_mean") for each in modules
    )


def _copy_output(_block: nn.Module, _args: Any, output: Any) -> Any:
    """Clone a block's output, so that backward reaches it before any other node of the block.

    FSDP gathers a block's parameters when the gradient of its output arrives. An auxiliary loss that the block computed
    after its output would otherwise run backward before that.
    """
    leaves, structure = tree_flatten(output)
    for index, leaf in enumerate(leaves):
        if isinstance(leaf, torch.Tensor) and leaf.requires_grad:
            leaves[index] = leaf.clone()
            return tree_unflatten(leaves, structure)
    return output


def _copy_layer_outputs(_model: nn.Module, _args: Any, output: Any) -> None:
    """Clone the per-layer tensors in a transformers model's output, such as its routers' logits.

    FSDP prefetches the last block whenever a gradient reaches any output. After a tensor of an earlier block, it would
    gather the last again. A rank with a packed batch returns copies anyway, so the ranks' collectives would differ.
    """
    if not (torch.is_grad_enabled() and isinstance(output, dict)):
        return
    for name, layers in list(output.items()):
        if isinstance(layers, tuple | list):
            output[name] = tree_map_only(torch.Tensor, torch.clone, layers)


def repeat_last_batch(batches: Iterable[Any], group: dist.ProcessGroup) -> Iterator[tuple[Any, bool]]:
    """Yield `(batch, is_new)`. A rank that runs out of batches repeats one until all ranks have finished.

    All ranks of the group must exhaust the iterator.
    """
    iterator, last = iter(batches), _END
    while True:
        batch = next(iterator, _END)
        rank_counts = torch.tensor([batch is not _END, batch is not _END or last is not _END], dtype=torch.int64)
        dist.all_reduce(rank_counts, group=group)
        if not rank_counts[0]:
            return
        if rank_counts[1] < dist.get_world_size(group):
            borrowed = _broadcast_first_batch(batch, group)
            last = last if last is not _END else borrowed
        last = last if batch is _END else batch
        yield last, batch is not _END


def _broadcast_first_batch(batch: Any, group: dist.ProcessGroup) -> Any:
    """Return the batch of the first rank that has one, for ranks that have had none."""
    source = all_gather_json(batch is not _END, group).index(True)
    tensors, structure = detach_tensors(batch if dist.get_rank(group) == source else {}, "batch")
    payload = safetensors.torch.save({name: tensor.contiguous().clone() for name, tensor in tensors.items()})
    structure, size = broadcast_json([structure, len(payload)], group, src=source)
    payload = broadcast_bytes(payload, group, src=source, max_bytes=size)
    return attach_tensors(structure, safetensors.torch.load(payload))
