"""Record compressed gradient messages, and reconstruct the mean gradients from them.

`CompressedSync.tap` receives each bucket's messages as soon as they are decoded. From those, `mean_again` reproduces
the optimizer's gradients bitwise, without a forward or backward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import torch

from trainingkit.exchange.registry import Repeatable
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.buckets import Buckets, BucketShape


@dataclass(frozen=True)
class BucketMessages:
    """The messages of all ranks for one bucket.

    Args:
        names: The bucket's parameter names, in order.
        level: The step's compression level.
        codec: The codec of the bucket's matrices.
        scale: The loss scale of the gradients.
        rows: [ranks, bytes] uint8, one row per rank. This view is valid only during the callback.
    """

    names: tuple[str, ...]
    level: Level
    codec: str
    scale: float
    rows: torch.Tensor


Tap = Callable[[BucketMessages], None]
"""Called on the exchange's last thread, bucket after bucket in the same order on all ranks."""


class GradientMessages(Protocol):
    """A synchronizer whose gradients can be reconstructed from recorded messages."""

    @property
    def tap(self) -> Tap | None:
        """The callback that receives messages as soon as they are decoded."""
        ...

    @tap.setter
    def tap(self, tap: Tap | None) -> None: ...

    @property
    def wire_format(self) -> list[Any]:
        """The JSON-serializable settings that determine the layout of recorded messages."""
        ...

    def progress(self) -> dict[str, Any]:
        """Return the JSON-serializable, non-tensor state after a step."""
        ...

    def catch_up(self, progress: Mapping[str, Any]) -> None:
        """Restore the state returned by `progress`, without communication."""
        ...

    def mean_again(self, kept: Iterable[BucketMessages]) -> dict[str, torch.Tensor]:
        """Reconstruct one step's mean gradients, by name, from its recorded messages."""
        ...


def mean_again(
    buckets: Buckets, kept: Iterable[BucketMessages], sizes: Mapping[str, int], *, rank: int
) -> dict[str, torch.Tensor]:
    """Decode one step's messages into flat fp32 gradients by name. Updates second moments but adds no residuals.

    Args:
        kept: The recorded messages of all buckets, in order.
        sizes: Element count of each parameter.
        rank: Index of the shard that this rank owns.
    """
    found: dict[str, torch.Tensor] = {}
    for each in kept:
        buckets.use(each.level)
        bucket = buckets.get_or_create(BucketShape(each.names, {name: sizes[name] for name in each.names}))
        round_ = bucket.round(each.level, rank, each.codec)
        assert isinstance(round_, Repeatable)
        flat = torch.zeros(sum(sizes[name] for name in each.names), dtype=torch.float32, device=buckets.device)
        for part in bucket.parts:
            part.stage(flat, 1.0)
        round_.decode_result(each.rows)
        for part in bucket.parts:
            part.put(flat, each.scale)
            part.follow(rank=rank)
        found |= zip(each.names, flat.split([sizes[name] for name in each.names]), strict=True)
    return found
