"""The collectives of context parallelism, and an attention function for transformers that uses them.

A layer sends its queries, keys, values and outputs once in each direction of the pass. A rank's traffic is therefore
proportional to its own tokens, however many ranks there are.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from trainingkit.compat.parallel import all_to_all
from trainingkit.models.packing.attention import PackedMask, Segments, register_packed_attention

Attend = Callable[[Tensor, Tensor, Tensor], Tensor]
"""Maps queries, keys and values [1, heads, tokens, dim] to the output [1, tokens, heads, dim]."""


class ContextRanks(Protocol):
    """The ranks that share a batch. All of them must make the same calls.

    Attributes:
        size: The number of slices of the tokens.
        index: This rank's slice.
        head_groups: The number of groups into which attention divides the heads.
    """

    size: int
    index: int
    head_groups: int

    def gather(self, own: Tensor, dim: int) -> Tensor:
        """Join the slices of all ranks along `dim`. A slice's gradient is the sum over the ranks."""
        ...

    def attend(self, attend: Attend, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Apply `attend` to the tokens of all ranks, one group of heads at a time, and return this rank's slice."""
        ...

    def mean(self, own: Tensor) -> Tensor:
        """Return the mean of a scalar over the ranks, without a gradient."""
        ...


class MeshRanks:
    """The `ContextRanks` along a mesh axis. The mesh finds its process group at each use, also after a regroup."""

    def __init__(self, mesh: DeviceMesh) -> None:
        self._mesh = mesh
        self.size = self.head_groups = mesh.size()
        self.index = mesh.get_local_rank()

    def gather(self, own: Tensor, dim: int) -> Tensor:
        """Join the slices of all ranks along `dim`."""
        return torch.cat(all_to_all(own.expand(self.size, *own.shape), self._mesh).unbind(), dim)

    def attend(self, attend: Attend, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Attend over all tokens with this rank's heads, and return its own tokens' output for all heads."""
        whole = [self._exchange(each, split=1, join=2) for each in (query, key, value)]
        return self._exchange(attend(*whole), split=1, join=2)

    def mean(self, own: Tensor) -> Tensor:
        """Return the mean of a scalar over the ranks."""
        total = own.detach().clone()
        dist.all_reduce(total, group=self._mesh.get_group())
        return total / self.size

    def _exchange(self, tensor: Tensor, *, split: int, join: int) -> Tensor:
        """Send a part of dimension `split` to each rank, and join what arrives along `join`."""
        parts = tensor.unflatten(split, (self.size, -1)).movedim(split, 0)
        return all_to_all(parts, self._mesh).movedim(0, join).flatten(join, join + 1)


@dataclass(frozen=True)
class SplitSegments(Segments):
    """The sample boundaries of a whole row of `tokens` tokens, of which each of the `ranks` computes a slice."""

    ranks: ContextRanks = field(kw_only=True)
    tokens: int = field(kw_only=True)


def register_context_attention(base: str, head_groups: int) -> str:
    """Register the context-parallel form of the attention implementation "sdpa" or "eager", and return its name."""
    from transformers import AttentionInterface, AttentionMaskInterface

    packed = register_packed_attention(base)
    name = f"trainingkit_context{head_groups}_{base}"
    AttentionInterface.register(name, partial(_attend, AttentionInterface()[packed], head_groups))
    AttentionMaskInterface.register(name, AttentionMaskInterface()[packed])
    return name


def queries_per_key(ratio: int, heads: int, head_groups: int) -> int:
    """Return how many query heads can still share a key-value head, out of `ratio`, if no group may need another's."""
    group_heads = heads // head_groups
    # Dynamo cannot trace `math.gcd`.
    return max(count for count in range(1, ratio + 1) if ratio % count == 0 and group_heads % count == 0)


def _attend(
    packed: Callable[..., Any],
    head_groups: int,
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    *args: Any,
    **options: Any,
) -> tuple[Tensor, None]:
    """Return the attention output [1, own tokens, heads, dim] for inputs of shape [1, heads, own tokens, dim]."""
    mask, *rest = args or (options.pop("attention_mask", None),)
    heads = query.shape[1]
    ratio = heads // key.shape[1]
    repeats = ratio // queries_per_key(ratio, heads, head_groups)
    if repeats > 1:
        key = key.repeat_interleave(repeats, 1)
        value = value.repeat_interleave(repeats, 1)
    segments = mask.segments if isinstance(mask, PackedMask) else None
    if not isinstance(segments, SplitSegments):
        return packed(module, query, key, value, mask, *rest, **options)

    def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        filler = query.shape[2] - segments.tokens
        # Cropping nothing would still copy the gradients. A compiled graph must serve every length, though.
        if not torch.compiler.is_compiling() and not filler:
            return packed(module, query, key, value, mask, *rest, **options)[0]
        real = [each[:, :, : segments.tokens] for each in (query, key, value)]
        output = packed(module, *real, mask, *rest, **options)[0]
        return nn.functional.pad(output, (0, 0, 0, 0, 0, filler))

    # Rotary embeddings leave queries and keys in fp32 under autocast, which would double their traffic.
    device = query.device.type
    dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else query.dtype
    return segments.ranks.attend(attend, query.to(dtype), key.to(dtype), value.to(dtype)).contiguous(), None
