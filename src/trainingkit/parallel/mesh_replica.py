"""The ranks of a mesh that form one replica.

Some parameters have copies on several of these ranks: those that pipeline stages tie, and those that tensor parallelism
or FSDP leaves unsharded. Every rank exchanges its own copy with the other replicas, and the copies must stay equal.

    local steps    copies get buckets of their own, so all holders encode the same values (`sync.local_steps.fragment`)
    gradients      DDP's buckets mix them with shards, so `equalize_gradients` averages them after the exchange
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from trainingkit.models.parameters import replicated_axes
from trainingkit.parallel.mesh import REPLICA_AXES
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.sync.parameters import compressed_names
from trainingkit.sync.replica import SplitReplica


class MeshReplica(SplitReplica):
    """The replica of a `ParallelModel`. It holds process groups, so it must not outlive its synchronizer."""

    def __init__(self, model: ParallelModel) -> None:
        mesh = model.mesh
        super().__init__(mesh.host_group(axis) for axis in REPLICA_AXES if mesh.size(axis) > 1)
        self._model = model
        self._holder_counts: dict[Tensor, int] = {
            shard: model.holder_counts[name] for name, shard in model.shards.by_name.items()
        }
        # Vectors are rounded element by element, which gives all copies the same result.
        compressible = compressed_names(model.shards, with_embeddings=True)
        self._matrices_by_axis: dict[str, list[Tensor]] = {}
        for name, shard in model.shards.by_name.items():
            if name in compressible:
                for axis in replicated_axes(shard):
                    self._matrices_by_axis.setdefault(axis, []).append(shard)

    def exchange_group(self, job: dist.ProcessGroup) -> dist.ProcessGroup:
        """Return the group of the ranks that hold this rank's shards in all replicas."""
        return self._model.mesh.host_group("replicate")

    def count_holders(self, weight: Tensor) -> int:
        """Return the number of ranks that hold a copy of this rank's part of a parameter."""
        return self._holder_counts.get(weight, 1)

    def after_write(self) -> None:
        """Drop FSDP's gathered parameters, which are now stale."""
        self._model.reshard()

    def equalize_gradients(self) -> None:
        """Average the exchanged gradients of copies if compression has made them differ. All ranks must call this."""
        model = self._model
        for axis, matrices in sorted(self._matrices_by_axis.items()):
            _average_unequal_gradients(matrices, model.mesh.group(axis))
        for name, group in model.tied_groups.items():
            _average_unequal_gradients([model.shards.by_name[name]], group)


def _average_unequal_gradients(copies: Sequence[Tensor], group: dist.ProcessGroup) -> None:
    """Average gradients over a group. The ranks compare checksums first, so equal gradients are not sent again."""
    gradients = [copy.grad for copy in copies if copy.grad is not None]
    if not gradients:
        return
    checksums = torch.stack([_checksum(gradient) for gradient in gradients])
    extremes = torch.stack([checksums, -checksums])
    dist.all_reduce(extremes, op=dist.ReduceOp.MAX, group=group)
    for gradient, differs in zip(gradients, (extremes[0] != -extremes[1]).tolist(), strict=True):
        if differs:
            dist.all_reduce(gradient, group=group)
            gradient.div_(group.size())


def _checksum(gradient: Tensor) -> Tensor:
    bits = gradient.view(torch.int16 if gradient.element_size() == 2 else torch.int32)
    return bits.sum(dtype=torch.int32).long()
