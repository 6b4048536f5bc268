"""Split linear layers by their outputs (column-wise) or their inputs (row-wise), as in Megatron-LM.

`split_layer` divides a layer's weights, and `add_collectives` lets it take and return what its style promises. A
sequence-parallel block has its collectives around several layers instead (`sequence_parallel`).

PyTorch's `ColwiseParallel` and `RowwiseParallel` give the same placements, but pass DTensors through the layer, which
fused kernels cannot read. They also support neither GPT-2's transposed `Conv1D` nor its packed projections.

A parameter that stays whole within a split layer, such as one of LoRA's two matrices, gets only a term of its gradient
on each rank. Its module is marked, and `ParallelModel.sum_partial_gradients` adds the terms once per step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import Placement, Shard, distribute_tensor

from trainingkit.compat.modules import parameter_table
from trainingkit.compat.parallel import packed_shard
from trainingkit.compat.tensors import local_tensor
from trainingkit.models.chunked_loss.vocabulary import VocabularySplit
from trainingkit.models.collectives import gather_shards, own_shard, sum_parts, with_summed_gradient
from trainingkit.models.forward_wrappers import Forward, Slot, wrap_forward
from trainingkit.models.split_linear import SplitLinear

COLWISE = "colwise"
ROWWISE = "rowwise"
FUSED_QKV = "colwise_qkv"
QKV_PROJECTIONS = 3
GATHERING_STYLES = ("colwise_gather_output", "colwise_rep")
"""transformers' names for a column-wise layer that returns all its outputs."""
SLICING_STYLES = ("rowwise_split_input", "rowwise_rep")
"""Its names for a row-wise layer that takes all its inputs."""
LINEAR_STYLES = (COLWISE, ROWWISE, FUSED_QKV, *GATHERING_STYLES, *SLICING_STYLES)
SHARED_NORM = "replicated_with_grad_allreduce"
"""The style of per-head norms, which are replicated although each rank sees only its own heads."""
VOCABULARY = "embedding_rowwise"
"""The style of an embedding whose tokens are divided among the ranks."""

_PARTIAL = "_trainingkit_partial_gradients"


@dataclass(eq=False)
class Boundary:
    """Wraps a module's forward, to transform the hidden states that it takes first, and those that it returns first."""

    before: Callable[[Tensor], Tensor] | None = None
    after: Callable[[Tensor], Tensor] | None = None

    def __call__(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        """Run `forward` between the two transformations."""
        if self.before is not None and args:
            args = (self.before(args[0]), *args[1:])
        elif self.before is not None:
            kwargs = {**kwargs, "hidden_states": self.before(kwargs["hidden_states"])}
        output = forward(*args, **kwargs)
        if self.after is None:
            return output
        return (self.after(output[0]), *output[1:]) if isinstance(output, tuple) else self.after(output)


def is_linear(layer: nn.Module) -> bool:
    """Return whether a module computes what `nn.Linear` or GPT-2's `Conv1D` does."""
    return type(layer).forward is nn.Linear.forward or type(layer).__name__ == "Conv1D"


def base_layer(layer: Any) -> Any:
    """Return the layer that a LoRA layer adapts, or any other layer itself."""
    return layer.base_layer if hasattr(layer, "lora_A") else layer


def split_dim(layer: nn.Module, style: str) -> int:
    """Return the dimension of the weight to split. `Conv1D` stores [in, out], and `nn.Linear` [out, in]."""
    outputs = 0 if isinstance(layer, nn.Linear) else 1
    return 1 - outputs if style.startswith(ROWWISE) else outputs


def distribute(parameter: Tensor, mesh: DeviceMesh, placement: Placement) -> nn.Parameter:
    """Return a parameter of which this rank keeps only its part. Every rank must pass the same values."""
    return nn.Parameter(distribute_tensor(parameter, mesh, [placement], src_data_rank=None), parameter.requires_grad)


def split_layer(layer: Any, style: str, mesh: DeviceMesh) -> None:
    """Split a linear or LoRA layer in place. It then computes only this rank's part, without collectives."""
    for each in split_parts(layer, style):
        _split_linear(each, style, mesh)
    mark_partial_gradients(layer)


def split_parts(layer: Any, style: str) -> list[Any]:
    """Return the layer's base, and the adapter matrices that share its split dimension: A if row-wise, or else B."""
    adapters = getattr(layer, "lora_A" if style.startswith(ROWWISE) else "lora_B", {})
    return [base_layer(layer), *adapters.values()]


def add_collectives(layer: Any, style: str, mesh: DeviceMesh) -> None:
    """Make a split layer exchange its own inputs and outputs with the other ranks."""
    if style.startswith(ROWWISE):
        boundary = Boundary(after=partial(sum_parts, mesh=mesh))
    else:
        boundary = Boundary(before=partial(with_summed_gradient, mesh=mesh))
    if style in SLICING_STYLES:
        boundary.before = partial(_own_features, mesh)
    if style in GATHERING_STYLES:
        boundary.after = partial(_all_features, mesh, layer.out_features)
    wrap_forward(layer, Slot.TENSOR_PARALLEL, boundary)


def split_embedding(embedding: Any, mesh: DeviceMesh) -> None:
    """Divide an embedding's tokens among the ranks. With DTensor's own lookup, each rank gets the whole gradient."""
    vocabulary = VocabularySplit(mesh, embedding.num_embeddings)
    embedding.weight = distribute(embedding.weight, mesh, Shard(0))
    wrap_forward(embedding, Slot.TENSOR_PARALLEL, partial(_look_up, embedding, vocabulary))


def mark_partial_gradients(root: nn.Module, *, skip: tuple[nn.Module, ...] = ()) -> None:
    """Record that each rank computes only a term of the gradients of the parameters that stay whole within `root`."""
    for _, module in root.named_modules(memo=set(skip)):
        vars(module)[_PARTIAL] = True


def has_partial_gradients(module: nn.Module) -> bool:
    """Return whether `mark_partial_gradients` covers the module."""
    return _PARTIAL in vars(module)


def marked_parameters(model: nn.Module) -> Iterator[nn.Parameter]:
    """Yield the parameters, split or whole, of the modules that `mark_partial_gradients` covers."""
    for module in filter(has_partial_gradients, model.modules()):
        yield from module.parameters(recurse=False)


def _split_linear(layer: Any, style: str, mesh: DeviceMesh) -> None:
    dim, is_rowwise = split_dim(layer, style), style.startswith(ROWWISE)
    projections = QKV_PROJECTIONS if style == FUSED_QKV else 1
    layer.weight = distribute(layer.weight, mesh, packed_shard(dim, projections) if projections > 1 else Shard(dim))
    # A packed bias stays whole, because FSDP would have to shard its only dimension a second time.
    if layer.bias is not None and not is_rowwise and projections == 1:
        layer.bias = distribute(layer.bias, mesh, Shard(0))
    rows, columns = local_tensor(layer.weight).shape
    shape = (rows, columns) if isinstance(layer, nn.Linear) else (columns, rows)
    wrapper = SplitLinear(layer, shape, mesh.get_local_rank(), mesh.size(), is_rowwise, projections)
    wrap_forward(layer, Slot.LOCAL_SHARD, wrapper)


def _look_up(embedding: Any, vocabulary: VocabularySplit, forward: Forward, tokens: Tensor) -> Tensor:
    """Run the embedding on this rank's rows, with zeros for the other tokens, and sum the ranks' results."""
    parameters: Any = parameter_table(embedding)
    weight, padding = parameters["weight"], embedding.padding_idx
    rows = vocabulary.own_rows(weight)
    indices = tokens - vocabulary.start
    is_elsewhere = (indices < 0) | (indices >= len(rows))
    own_padding = -1 if padding is None else padding - vocabulary.start
    parameters["weight"] = rows
    embedding.padding_idx = own_padding if 0 <= own_padding < len(rows) else None
    try:
        vectors = forward(indices.masked_fill(is_elsewhere, 0))
    finally:
        parameters["weight"] = weight
        embedding.padding_idx = padding
    return sum_parts(vectors.masked_fill(is_elsewhere[..., None], 0), vocabulary.mesh)


def _own_features(mesh: DeviceMesh, x: Tensor) -> Tensor:
    return own_shard(x, mesh, Shard(x.dim() - 1))


def _all_features(mesh: DeviceMesh, features: int, x: Tensor) -> Tensor:
    return gather_shards(x, mesh, x.dim() - 1, features)
