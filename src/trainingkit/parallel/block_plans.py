"""Tensor parallelism for GPT-2, BERT and ViT, for which transformers has no plan.

Each block is split as in Megatron-LM (Shoeybi et al., 2019): the query, key, value and first feed-forward projections
by their outputs, and the two projections that follow them by their inputs. A rank then computes whole attention heads.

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
from torch.distributed.tensor import DTensor, Partial, Shard
from torch.nn.functional import linear

from trainingkit.compat.modules import parameter_table
from trainingkit.parallel.tensor_styles import (
    COLWISE,
    FUSED_QKV,
    ROWWISE,
    base_layer,
    distribute,
    has_partial_gradients,
    is_linear,
    split_dim,
)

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
        layer = base_layer(model.get_submodule(name))
        if not is_linear(layer):
            raise ValueError(f"{name} is a {type(layer).__name__}, and not a linear layer")
        width = layer.weight.shape[split_dim(layer, style)]
        if width % degree:
            raise ValueError(f"{degree} does not divide the width {width} of {name}")


def finish_block_plan(model: nn.Module, mesh: DeviceMesh) -> None:
    """Adapt the rest of the model, in place, once the projections of its plan are split."""
    modules: list[Any] = list(model.modules())
    for module in modules:
        if type(module).__name__ == "GPT2Attention" and not module.is_cross_attention:
            module.split_size //= mesh.size()  # It cuts the fused projection's output at this width.
    _shard_other_matrices(model, mesh)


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
        sharded = distribute(parameter, mesh, Shard(dims[-1]))  # FSDP takes the first dimension.
        for module, name in places:
            module.register_parameter(name, sharded)
            gathered.setdefault(module, []).append(name)
    for module, names in gathered.items():
        if has_partial_gradients(module):
            module.forward = partial(_gathered_adapter, module)
        else:
            module.forward = partial(_gathered_forward, module, names, module.forward)


def _gathered_adapter(matrix: Any, x: Tensor) -> Tensor:
    """Multiply by the LoRA matrix of a split layer that every rank needs whole, for a term of its gradient."""
    return linear(x, matrix.weight.full_tensor(grad_placements=[Partial()]))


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
