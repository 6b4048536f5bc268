"""Divide tensors into batches that are concatenated, so that one operator serves many small tensors.

The copy costs memory and bandwidth, so a batch is bounded, and a large tensor is a batch of its own.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from trainingkit.device.offload import MAX_WINDOW_ELEMENTS

CPU_BATCH_ELEMENTS = 1 << 17
"""A batch of this size stays in a CPU's cache. On a GPU, a batch is at most a window of offloaded state."""
MIN_MEMBERS = 4
"""Copying a tensor costs more than its own operators, unless this many of its size fit into a batch."""
MIN_GPU_BATCHES = 16
"""The least number of batches for a model on a GPU that a script may have nearly filled."""


def full_batch_elements(member: Tensor) -> int:
    """Return the size of the largest batch on this tensor's device."""
    return CPU_BATCH_ELEMENTS if member.is_cpu else MAX_WINDOW_ELEMENTS


def batch_elements(tensors: Sequence[Tensor]) -> int:
    """Return the size of a batch that is also a small part of these tensors, such as a model's parameters."""
    if not tensors:
        return 0
    share = sum(map(Tensor.numel, tensors)) // MIN_GPU_BATCHES
    # Dividing a tiny model further would only add operators.
    return min(full_batch_elements(tensors[0]), max(share, CPU_BATCH_ELEMENTS))


def split_into_batches(tensors: Sequence[Tensor], limit: int) -> list[slice]:
    """Return consecutive ranges of some tensors on one device, with at most `limit` elements or a single tensor."""
    starts = []
    is_open = False
    room = 0
    for index, tensor in enumerate(tensors):
        elements = tensor.numel()
        is_large = MIN_MEMBERS * elements > limit
        if is_large or not is_open or elements > room:
            starts.append(index)
            room = limit
        is_open = not is_large
        room -= elements
    return [slice(start, stop) for start, stop in zip(starts, [*starts[1:], len(tensors)], strict=True)]
