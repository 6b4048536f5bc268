"""Expose this rank's shard of each parameter as a plain tensor, under its name in the full model.

Optimizers, clipping and the exchange between replicas work on these shards and need not know the layout. A shard shares
memory with its DTensor. An unsharded parameter is its own shard.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from trainingkit.compat.modules import child_table, share_buffers
from trainingkit.compat.parallel import dtensor_like, local_shard
from trainingkit.compat.tensors import local_tensor
from trainingkit.models.parameters import EmbeddingOrHeadShards, embeddings, head, mark_proxy, parameter_ids


class LocalShards(nn.Module):
    """A module whose parameters are this rank's shards.

    Args:
        parameters: The parameters on this rank, by their names in the full model.
        buffers: Persistent buffers by name.
        embedding_and_head: Names of the embedding and head parameters, which codecs treat differently.
        buffer_owners: Modules whose buffers are mirrored by name, even after a module replaces one of them.
        replicated: Unsharded parameters that still get a separate proxy tensor, because DDP must not see their
            gradients before they are averaged within the replica.

    Attributes:
        by_name: The result of `named_parameters`, whose walk through the modules is too slow for every step.
    """

    def __init__(
        self,
        parameters: Mapping[str, nn.Parameter],
        buffers: Mapping[str, torch.Tensor],
        embedding_and_head: Collection[str] = (),
        *,
        buffer_owners: Mapping[str, nn.Module] | None = None,
        replicated: Collection[nn.Parameter] = frozenset(),
    ) -> None:
        super().__init__()
        self._parameter_of_shard: dict[nn.Parameter, nn.Parameter] = {}
        for name, parameter in parameters.items():
            shard = parameter
            if isinstance(parameter, DTensor) or parameter in replicated:
                shard = nn.Parameter(local_shard(parameter), requires_grad=parameter.requires_grad)
                self._parameter_of_shard[mark_proxy(shard, parameter)] = parameter
            owner, _, leaf = name.rpartition(".")
            kind = EmbeddingOrHeadShards if name in embedding_and_head else nn.Module
            _ensure_submodule(self, owner, kind).register_parameter(leaf, shard)
        for name, buffer in buffers.items():
            owner, _, leaf = name.rpartition(".")
            _ensure_submodule(self, owner).register_buffer(leaf, buffer)
        for path, module in (buffer_owners or {}).items():
            share_buffers(_ensure_submodule(self, path), module)
        self.by_name = dict(self.named_parameters())

    def forward(self) -> None:
        """Do nothing. The module is called only to trigger its forward hooks at the start of a step."""

    def pairs(self) -> Iterator[tuple[nn.Parameter, nn.Parameter]]:
        """Yield each shard with its parameter in the model."""
        for shard in self.parameters():
            yield shard, self._parameter_of_shard.get(shard, shard)

    def clear_model_gradients(self) -> None:
        """Clear the DTensor gradients. The optimizer clears those of the shards."""
        for parameter in self._parameter_of_shard.values():
            parameter.grad = None

    def refresh_views(self) -> None:
        """Point each shard at its parameter's current memory, which FSDP may move in the first forward pass."""
        for shard, parameter in self._parameter_of_shard.items():
            current = local_tensor(parameter)
            if shard.data_ptr() != current.data_ptr() or not current.data_ptr():
                shard.data = current.detach()

    def take_gradients(self) -> None:
        """Set each shard's gradient from its parameter's gradient."""
        for shard in self._parameter_of_shard:
            self.take_gradient(shard)

    def take_gradient(self, shard: nn.Parameter) -> None:
        """Set one shard's gradient from its parameter's gradient."""
        parameter: Any = self._parameter_of_shard.get(shard)
        if parameter is None:
            return
        gradient: Any = parameter.grad
        if isinstance(gradient, DTensor):
            if gradient.placements != parameter.placements:  # as with tensor parallelism
                gradient = gradient.redistribute(parameter.device_mesh, parameter.placements)
            gradient = local_tensor(gradient)
        shard.grad = gradient

    def write_back_gradients(self) -> None:
        """Write each shard's gradient back to its parameter, creating the gradient if needed."""
        for shard, parameter in self._parameter_of_shard.items():
            if shard.grad is None or not isinstance(parameter, DTensor):
                continue
            if parameter.grad is None:
                parameter.grad = dtensor_like(shard.grad, parameter)
            elif local_shard(parameter.grad).data_ptr() != shard.grad.data_ptr():
                local_shard(parameter.grad).copy_(shard.grad)

    def share_gradients(self) -> None:
        """Make each parameter's gradient a view of its shard's gradient, which DDP has moved into a bucket."""
        for shard, parameter in self._parameter_of_shard.items():
            if shard.grad is not None:
                parameter.grad = dtensor_like(shard.grad, parameter) if isinstance(parameter, DTensor) else shard.grad

    def replace_optimizer_params(self, optimizer: Optimizer) -> None:
        """Replace the parameters of a new optimizer with their local shards."""
        shards = {parameter: shard for shard, parameter in self._parameter_of_shard.items()}
        for group in optimizer.param_groups:
            group["params"] = [shards.get(parameter, parameter) for parameter in group["params"]]

    def named_shards(self) -> Iterator[tuple[str, torch.Tensor, DTensor | None]]:
        """Yield the name, the local shard and the DTensor of each parameter. The last is None if unsharded."""
        for name, shard in self.named_parameters():
            parameter = self._parameter_of_shard.get(shard)
            yield name, shard, parameter if isinstance(parameter, DTensor) else None


def embedding_and_head_names(model: nn.Module) -> set[str]:
    """Return the names of the embedding and head parameters."""
    ids = parameter_ids([*embeddings(model), *head(model)])
    return {name for name, parameter in model.named_parameters() if id(parameter) in ids}


def _ensure_submodule(root: nn.Module, path: str, kind: type[nn.Module] = nn.Module) -> nn.Module:
    """Return the submodule at `path`, creating missing modules. A new leaf has the type `kind`."""
    module, names = root, path.split(".") if path else []
    for depth, name in enumerate(names, 1):
        if name not in child_table(module):
            module.add_module(name, kind() if depth == len(names) else nn.Module())
        module = module.get_submodule(name)
    return module
