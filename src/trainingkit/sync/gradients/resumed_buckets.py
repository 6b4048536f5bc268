"""Resume a script's gradient exchange with the buckets of its checkpoint.

A codec's result depends on how the parameters are grouped into buckets. A new DDP object forms its final buckets only
after one or two backward passes, so a new run sends these steps uncompressed. A resumed run instead regroups their
gradients into the saved buckets, and so equals the uninterrupted run bitwise.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from trainingkit.cluster.transfer import combined_digest
from trainingkit.compat.ddp import GradBucket
from trainingkit.core.logging import LOG
from trainingkit.sync.alignment import same_on_all_ranks
from trainingkit.sync.gradients.bucket_exchange import create_bucket_future
from trainingkit.sync.gradients.buckets import BucketShape

REBUILD_STEPS = 2
"""The initial steps during which DDP rebuilds its buckets."""

DIFFERENT_STATES = (
    "The ranks resumed from different states of the synchronizer, so the resume is not exact. "
    "Call sync.load_state_dict() on every rank, with states from the same checkpoint."
)

Send = Callable[[Tensor, BucketShape], Future[Tensor]]


class ResumedBuckets:
    """Saves the bucket layout, and applies a loaded one to the first exchanges of a process.

    Args:
        group: DDP's process group.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group
        self._exchanges = 0
        self._saved: dict[str, Any] = {}
        self._held: list[tuple[Tensor, BucketShape, Future[Tensor]]] = []

    def state(self, shapes: Sequence[BucketShape], plain_left: int) -> dict[str, Any]:
        """Return the bucket layout and the number of remaining uncompressed steps, for a checkpoint."""
        if not self._exchanges:
            return dict(self._saved)
        is_final = self._exchanges >= REBUILD_STEPS or self._saved.get("buckets")
        return {"buckets": [list(shape.key) for shape in shapes] if is_final else [], "plain_left": plain_left}

    def load(self, state: Mapping[str, Any]) -> None:
        """Load the bucket layout from a checkpoint. This has no effect once gradients have been exchanged."""
        if not self._exchanges:
            self._saved = {key: state[key] for key in ("buckets", "plain_left") if key in state}

    def begin_exchange(self, steps: int, plain_left: int) -> int:
        """Count an exchange, and return the number of uncompressed steps that remain. All ranks must call this."""
        self._exchanges += 1
        self._held = []
        if self._exchanges > 1:
            return plain_left
        if not same_on_all_ranks(combined_digest([str(steps), str(sorted(self._saved.items()))]), self._group):
            LOG.warning(DIFFERENT_STATES)
            self._saved = {}
        saved_left = self._saved.get("plain_left", plain_left)
        return saved_left if self._saved.get("buckets") or saved_left else plain_left

    def must_regroup(self, bucket: GradBucket, shape: BucketShape) -> bool:
        """Return whether this bucket must be regrouped, because DDP's layout differs from the checkpoint's."""
        if self._exchanges > REBUILD_STEPS or not self._saved.get("buckets"):
            return False
        return bool(self._held) or (bucket.index() == 0 and list(shape.key) != self._saved["buckets"][0])

    def regroup(self, bucket: GradBucket, shape: BucketShape, send: Send) -> Future[Tensor]:
        """Collect buckets until the last one arrives, then exchange all gradients in the saved layout and wait."""
        result = create_bucket_future(bucket.buffer())
        self._held.append((bucket.buffer(), shape, result))
        if not bucket.is_last():
            return result
        held, self._held = self._held, []
        gradients = {name: view for flat, each, _ in held for name, view in _split(flat, each.sizes).items()}
        layout = self._saved["buckets"]
        if not _fits(layout, gradients):  # other parameters are trained now
            layout = [each.key for _, each, _ in held]
        for names in layout:
            sizes = {name: gradients[name].numel() for name in names}
            flat = torch.cat([gradients[name] for name in names])
            mean = send(flat, BucketShape(tuple(names), sizes, flat.element_size())).wait()
            for name, view in _split(mean, sizes).items():
                gradients[name].copy_(view)
        for flat, _, future in held:
            future.set_result(flat)
        return result


def _split(flat: Tensor, sizes: Mapping[str, int]) -> dict[str, Tensor]:
    return dict(zip(sizes, flat.split(list(sizes.values())), strict=True))


def _fits(layout: Sequence[Sequence[str]], gradients: Mapping[str, Tensor]) -> bool:
    """Return whether a layout has exactly these gradients, and one dtype and device in each bucket."""
    if sorted(name for names in layout for name in names) != sorted(gradients):
        return False
    return all(len({(gradients[name].dtype, gradients[name].device) for name in names}) == 1 for names in layout)
