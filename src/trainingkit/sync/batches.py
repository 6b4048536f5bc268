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
"""A batch exists twice, and a script may have left its GPU less free memory than a large part of its model takes."""


def batch_elements(tensors: Sequence[Tensor]) -> int:
    """Return the size of a full batch of these tensors."""
    if not tensors or tensors[0].is_cpu:
        return CPU_BATCH_ELEMENTS
    share = sum(map(Tensor.numel, tensors)) // MIN_GPU_BATCHES
    # Dividing a tiny model further would only add operators.
    return min(MAX_WINDOW_ELEMENTS, max(share, CPU_BATCH_ELEMENTS))


def split_into_batches(tensors: Sequence[Tensor]) -> list[slice]:
    """Return consecutive ranges of some tensors on one device."""
    limit = batch_elements(tensors)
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
