"""Tensor parallelism for GPT-2, BERT and ViT, for which transformers has no plan.

Each block is split as in Megatron-LM (Shoeybi et al., 2019): the query, key, value and first feed-forward projections
by their outputs, and the two projections that follow them by their inputs. A rank then computes whole attention heads.
PyTorch's `ColwiseParallel` and `RowwiseParallel` split an `nn.Linear`. They support neither GPT-2's transposed `Conv1D`
nor its fused query-key-value projection, so those get the same DTensor placements here.

The other trainable matrices, such as embeddings and the head, are stored in shards and gathered for each use. Copies of
them could drift apart, because each rank compresses its own exchange with the other replicas.

Every parameter keeps its name and its full shape, so snapshots do not depend on the layout.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Partial, Placement, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.functional import linear

from trainingkit.compat.modules import parameter_table
from trainingkit.compat.parallel import packed_shard

COLWISE = "colwise"
ROWWISE = "rowwise"
FUSED_QKV = "colwise_qkv"
QKV_PROJECTIONS = 3

BLOCK_PLANS: Mapping[str, Mapping[str, str]] = {
    "GPT2Block": {"attn.c_attn": FUSED_QKV, "attn.c_proj": ROWWISE, "mlp.c_fc": COLWISE, "mlp.c_proj": ROWWISE},
    "BertLayer": {
        "attention.self.query": COLWISE,
        "attention.self.key": COLWISE,
        "attention.self.value": COLWISE,
        "attention.output.dense": ROWWISE,
        "intermediate.dense": COLWISE,
        "output.dense": ROWWISE,
    },
    "ViTLayer": {
        "attention.q_proj": COLWISE,
        "attention.k_proj": COLWISE,
        "attention.v_proj": COLWISE,
        "attention.o_proj": ROWWISE,
        "mlp.fc1": COLWISE,
        "mlp.fc2": ROWWISE,
    },
}
"""The style of each projection, by the class of transformers' block."""
GATHERING_MODULES = ("Embedding", "Linear", "Conv1D", "Conv2d", "ViTEmbeddings")
"""The classes whose parameters are read only in their own forward pass."""


def find_block_plan(model: nn.Module) -> dict[str, str]:
    """Return the style of each projection by its module name, or nothing if the model has none of the known blocks."""
    modules = dict(model.named_modules())
    plan: dict[str, str] = {}
    for name, module in modules.items():
        if type(module).__module__.startswith("transformers.models."):
            styles = BLOCK_PLANS.get(type(module).__name__, {})
            plan |= {f"{name}.{path}": style for path, style in styles.items()}
    # Another version of transformers may name the projections differently.
    return plan if plan.keys() <= modules.keys() else {}


def check_block_plan(model: nn.Module, plan: Mapping[str, str], degree: int) -> None:
    """Raise ValueError unless every projection of the plan can be split into `degree` equal parts."""
    for name, style in plan.items():
        layer: Any = model.get_submodule(name)
        if not (isinstance(layer, nn.Linear) or _is_conv1d(layer)):
            raise ValueError(f"{name} is a {type(layer).__name__}, and not a linear layer")
        width = layer.weight.shape[_split_dim(layer, style)]
        if width % degree:
            raise ValueError(f"{degree} does not divide the width {width} of {name}")


def apply_block_plan(model: nn.Module, plan: Mapping[str, str], mesh: DeviceMesh) -> None:
    """Split the model over a one-dimensional mesh, in place. Every rank must pass the same weights."""
    for name, style in plan.items():
        layer = model.get_submodule(name)
        if style == FUSED_QKV or _is_conv1d(layer):
            _split_projection(layer, style, mesh)
        else:
            parallel_style = RowwiseParallel() if style == ROWWISE else ColwiseParallel()
            parallelize_module(layer, mesh, parallel_style, src_data_rank=None)

    modules: list[Any] = list(model.modules())
    for module in modules:
        if type(module).__name__ == "GPT2Attention" and not module.is_cross_attention:
            module.split_size //= mesh.size()  # It cuts the fused projection's output at this width.
    _shard_other_matrices(model, mesh)


def _is_conv1d(layer: nn.Module) -> bool:
    return type(layer).__name__ == "Conv1D"


def _split_dim(layer: nn.Module, style: str) -> int:
    """Return the dimension of the weight to split. `Conv1D` stores [in, out], and `nn.Linear` [out, in]."""
    outputs = 1 if _is_conv1d(layer) else 0
    return 1 - outputs if style == ROWWISE else outputs


def _distribute(parameter: Tensor, mesh: DeviceMesh, placement: Placement) -> nn.Parameter:
    return nn.Parameter(distribute_tensor(parameter, mesh, [placement], src_data_rank=None), parameter.requires_grad)


def _split_projection(layer: Any, style: str, mesh: DeviceMesh) -> None:
    dim = _split_dim(layer, style)
    placement = packed_shard(dim, QKV_PROJECTIONS) if style == FUSED_QKV else Shard(dim)
    layer.weight = _distribute(layer.weight, mesh, placement)
    # A fused bias stays whole, because FSDP would have to shard its only dimension a second time.
    if style == COLWISE and layer.bias is not None:
        layer.bias = _distribute(layer.bias, mesh, Shard(0))
    layer.forward = partial(_rowwise_forward if style == ROWWISE else _colwise_forward, layer, mesh)


def _local_weight(layer: Any) -> Tensor:
    """Return this rank's part of the weight as [out, in]."""
    weight = layer.weight.to_local()
    return weight.T if _is_conv1d(layer) else weight


def _with_summed_gradient(tensor: Tensor, mesh: DeviceMesh) -> Tensor:
    """Return a tensor that all ranks have, such that backward sums their gradients."""
    return DTensor.from_local(tensor, mesh, [Replicate()], run_check=False).to_local(grad_placements=[Partial()])


def _colwise_forward(layer: Any, mesh: DeviceMesh, inputs: Tensor) -> Tensor:
    bias = layer.bias
    if isinstance(bias, DTensor):
        bias = bias.to_local()
    elif bias is not None:
        by_rank = _with_summed_gradient(bias, mesh).view(QKV_PROJECTIONS, mesh.size(), -1)
        bias = by_rank[:, mesh.get_local_rank()].flatten()
    return linear(_with_summed_gradient(inputs, mesh), _local_weight(layer), bias)


def _rowwise_forward(layer: Any, mesh: DeviceMesh, inputs: Tensor) -> Tensor:
    part = linear(inputs, _local_weight(layer))
    total = DTensor.from_local(part, mesh, [Partial()], run_check=False).full_tensor()
    return total if layer.bias is None else total + layer.bias.to(total.dtype)


def _shard_other_matrices(model: nn.Module, mesh: DeviceMesh) -> None:
    """Shard the trainable matrices that are still whole. Tied ones stay tied."""
    owners: dict[nn.Parameter, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False):
            if parameter.requires_grad and parameter.dim() > 1 and not isinstance(parameter, DTensor):
                owners.setdefault(parameter, []).append((module, name))

    gathered: dict[nn.Module, list[str]] = {}
    for parameter, places in owners.items():
        dims = [dim for dim, size in enumerate(parameter.shape) if size % mesh.size() == 0]
        if not dims or any(type(module).__name__ not in GATHERING_MODULES for module, _ in places):
            continue
        sharded = _distribute(parameter, mesh, Shard(dims[-1]))  # FSDP takes the first dimension.
        for module, name in places:
            module.register_parameter(name, sharded)
            gathered.setdefault(module, []).append(name)
    for module, names in gathered.items():
        module.forward = partial(_gathered_forward, module, names, module.forward)


def _gathered_forward(
    module: nn.Module, names: list[str], forward: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    parameters: Any = parameter_table(module)
    shards = {name: parameters[name] for name in names}
    parameters.update({name: shard.full_tensor() for name, shard in shards.items()})
    try:
        return forward(*args, **kwargs)
    finally:
        parameters.update(shards)
