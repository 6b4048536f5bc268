"""Record the messages of compressed gradients and of sync rounds, and replay them.

`CompressedSync.tap` receives each bucket's messages as soon as they are decoded. From those, `mean_again` reproduces
the optimizer's gradients bitwise, without a forward or backward pass.

`Rounds.tap` receives each round on the training thread just before it is applied, in the same order on all ranks.
`LocalStepsSync.apply_again` reproduces the outer step bitwise from the recorded messages.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch

from trainingkit.exchange.registry import Repeatable
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.gradients.buckets import Buckets, BucketShape
from trainingkit.sync.local_steps.bucket import ModelBucket
from trainingkit.sync.local_steps.fragment import Fragment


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


BucketTap = Callable[[BucketMessages], None]
"""Called on the exchange's last thread, bucket after bucket in the same order on all ranks."""


class GradientMessages(Protocol):
    """A synchronizer whose gradients can be reconstructed from recorded messages."""

    @property
    def tap(self) -> BucketTap | None:
        """The callback that receives messages as soon as they are decoded."""
        ...

    @tap.setter
    def tap(self, tap: BucketTap | None) -> None: ...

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


CHECKSUM_ELEMENTS = 64
"""Number of elements per bucket that the checksum covers."""


@dataclass(frozen=True)
class FragmentMessages:
    """The messages of one fragment's round.

    Args:
        fragment: The fragment's index.
        rows: One [ranks, bytes] uint8 tensor per bucket. These views are valid only during the callback.
        loaded_age: For a round that was loaded from a snapshot, the steps since it started. Its rows are zero, and a
            replay needs a snapshot that is at most this old.
    """

    fragment: int
    rows: tuple[torch.Tensor, ...]
    loaded_age: int | None = None


RoundTap = Callable[[FragmentMessages], None]


class RoundMessages(Protocol):
    """A synchronizer whose global model can be reconstructed from recorded rounds."""

    @property
    def tap(self) -> RoundTap | None:
        """The callback that receives each round's messages."""
        ...

    @tap.setter
    def tap(self, tap: RoundTap | None) -> None: ...

    @property
    def fragments(self) -> Sequence[Fragment]:
        """The groups of layers, each with its own schedule of rounds."""
        ...

    @property
    def wire_format(self) -> list[Any]:
        """The JSON-serializable settings that determine how recorded messages are decoded and applied."""
        ...

    def progress(self) -> dict[str, Any]:
        """Return the JSON-serializable counters after a step."""
        ...

    def catch_up(self, progress: Mapping[str, Any]) -> None:
        """Restore the counters from `progress` and reset to the global model, without communication."""
        ...

    def global_crc32(self) -> int:
        """Return a checksum of a sample of the global weights."""
        ...

    def apply_again(self, landed: FragmentMessages) -> None:
        """Replay the outer step of a recorded round."""
        ...


def sample_crc32(buckets: Iterable[ModelBucket]) -> int:
    """Return the CRC-32 of evenly spaced global weights from each bucket."""
    crc = 0
    for bucket in buckets:
        stride = max(1, bucket.global_weights.numel() // CHECKSUM_ELEMENTS)
        crc = zlib.crc32(bucket.global_weights[::stride].contiguous().cpu().numpy().tobytes(), crc)
    return crc
