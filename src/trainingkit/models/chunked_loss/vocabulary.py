"""Divide the rows of an output head among tensor-parallel ranks, as in Megatron-LM (Shoeybi et al., 2019).

A rank computes the logits of its own tokens of the vocabulary. The ranks exchange three numbers per position, and never
their logits. PyTorch's `loss_parallel` does the same, but needs the logits of all positions at once.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import Shard

from trainingkit.models.collectives import gather_shards, own_shard


def can_split_vocabulary(size: int, ranks: int) -> bool:
    """Return whether every rank gets at least one token."""
    return (ranks - 1) * -(-size // ranks) < size


@dataclass(frozen=True)
class VocabularySplit:
    """This rank's part of a vocabulary of `size` tokens, which the ranks of `mesh` divide as `torch.chunk` does."""

    mesh: DeviceMesh
    size: int

    @property
    def start(self) -> int:
        """The first token of this rank."""
        return self.mesh.get_local_rank() * -(-self.size // self.mesh.size())

    def own_rows(self, parameter: Tensor) -> Tensor:
        """Return this rank's rows of the head's weight or bias, however that is stored."""
        return own_shard(parameter, self.mesh, Shard(0))

    def gather_logits(self, logits: Tensor) -> Tensor:
        """Return the logits of the whole vocabulary, given those of this rank's tokens."""
        return gather_shards(logits, self.mesh, logits.dim() - 1, self.size)

    def combine(self, normalizer: Tensor, top: Tensor, target_logit: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Turn this rank's statistics [N, 1] of each position into those of the whole vocabulary, with one collective.

        Args:
            normalizer: The log-sum-exp of the logits.
            top: The largest logit.
            target_logit: The logit of the target, or 0 if another rank has it.
        """
        own = torch.stack([normalizer, top, target_logit])[None]
        normalizers, tops, target_logits = gather_shards(own, self.mesh, 0, self.mesh.size()).unbind(1)
        return normalizers.logsumexp(0), tops.amax(0), target_logits.sum(0)
