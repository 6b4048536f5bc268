"""Measure the traffic and resident memory of one rank's exchange."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.codec import Codec
from trainingkit.exchange import EXCHANGES
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.parts import Layout, Part, Residuals, Values
from trainingkit.exchange.registry import Round
from trainingkit.exchange.timing import StageClock

STATUS = Path("/proc/self/status")
CLEAR = Path("/proc/self/clear_refs")
_RESET_PEAK = "5"


@dataclass(frozen=True)
class Footprint:
    """One rank's bytes sent per step, and the exchange's memory in addition to the gradients."""

    sent_bytes: int
    ram_bytes: int


class PeakRam:
    """Tracks how far the process's resident memory grows after construction."""

    def __init__(self) -> None:
        return_free_pages()  # Reusing resident pages of the heap would not count as growth.
        self._resets = False
        with contextlib.suppress(OSError):
            CLEAR.write_text(_RESET_PEAK, encoding="ascii")
            self._resets = True
        self._before = _status_bytes("VmRSS")

    @property
    def grown(self) -> int:
        """The peak growth in bytes, or the current growth if the kernel's peak cannot be reset."""
        return _status_bytes("VmHWM" if self._resets else "VmRSS") - self._before


class Gradients:
    """Seeded random gradient buckets, which do not count toward the footprint."""

    def __init__(self, buckets: Sequence[int], padded: Sequence[int], seed: int) -> None:
        self.buckets = [torch.zeros(size) for size in padded]
        self._sizes = buckets
        self._generator = torch.Generator().manual_seed(seed)

    def fill(self) -> None:
        """Fill the buckets with the next step's values."""
        for bucket, size in zip(self.buckets, self._sizes, strict=True):
            bucket[:size].normal_(generator=self._generator)


def layouts(exchange: str, communicators: Sequence[Communicator], codec: Codec, buckets: Sequence[int]) -> list[Layout]:
    """Return each bucket's shard layout for this exchange."""
    role = EXCHANGES.get(exchange).role(communicators)
    return [Layout(size, role.shards, codec.granule, role.owned is not None) for size in buckets]


def build(
    exchange: str,
    communicators: Sequence[Communicator],
    codec: Codec,
    bucket_layouts: Sequence[Layout],
    gradients: Gradients,
) -> list[Round]:
    """Create one exchange round per bucket."""
    make = EXCHANGES.get(exchange)
    clock = StageClock()
    rounds = []
    for layout, values in zip(bucket_layouts, gradients.buckets, strict=True):
        part = Part(codec, layout, Values.from_tensor(values), Residuals.zeros(layout))
        rounds.append(make([part], communicators, lambda: 1.0, clock))
    return rounds


def commit(rounds: Sequence[Round]) -> None:
    """Commit the error-feedback residuals after a step."""
    for each in rounds:
        for part in each.parts:
            part.residuals.commit()


def _status_bytes(name: str) -> int:
    match = re.search(rf"^{name}:\s+(\d+) kB$", STATUS.read_text(encoding="ascii"), re.MULTILINE)
    assert match is not None
    return 1024 * int(match[1])
