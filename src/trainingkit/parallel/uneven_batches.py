"""Keep FSDP ranks in step when they have different numbers of batches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import safetensors.torch
import torch
import torch.distributed as dist

from trainingkit.cluster.messages import all_gather_json, broadcast_bytes, broadcast_json
from trainingkit.recovery import attach_tensors, detach_tensors

_END = object()


def repeat_last_batch(batches: Iterable[Any], group: dist.ProcessGroup) -> Iterator[tuple[Any, bool]]:
    """Yield each batch and whether it counts. A rank that runs out repeats a batch, which does not count.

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
