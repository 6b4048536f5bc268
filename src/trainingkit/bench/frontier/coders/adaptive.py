"""Simulate adaptive number formats (`sync.auto.bucket_formats`), treating each tensor as one bucket.

Errors are measured in the units of the input, normalized or not, on the owner's reply, which all workers decode. The
form is stateful, so each run needs its own instance.
"""

from __future__ import annotations

from torch import Tensor

from trainingkit.bench.frontier.coders.form import Key
from trainingkit.bench.frontier.coders.package import PackageForm
from trainingkit.codec import message_bytes
from trainingkit.exchange.parts import Piece
from trainingkit.sync.auto.bucket_formats import BucketFormats, BucketId, block_statistics, sample_blocks
from trainingkit.sync.auto.format_errors import CANDIDATES
from trainingkit.sync.auto.levels import Level


class AdaptiveForm:
    """Chooses a codec per tensor, within the total bytes that the codec `base` would need."""

    def __init__(self, base: str) -> None:
        self._rung = Level(base, normalise=True)
        self._values = BucketFormats(active=True)
        self._costs: dict[BucketId, dict[str, int]] = {}
        self._step = 0
        self._last = base

    def bits(self, n: int) -> float:
        """Return the size of `n` values in the most recently used codec."""
        return PackageForm(self._last).bits(n)

    def decoded(self, y: Tensor, key: Key) -> Tensor:
        """Encode and decode with the codec chosen for this tensor."""
        if key.step != self._step:
            self._values.step_done(key.step, self._rung, self._rung, self._costs, committed=True)
            self._step = key.step
        n = y.shape[1]
        place = BucketId(key.name, n)
        self._last = self._values.codec(place, self._rung)
        decoded = PackageForm(self._last).decoded(y, key)
        if key.sender == "owner":
            self._costs[place] = {codec: message_bytes(codec, n) for codec in CANDIDATES}
            if self._values.samples(key.step):
                self._values.add_sample(
                    place, block_statistics(sample_blocks([Piece(0, decoded[0])], n)).as_coded(self._last)
                )
        return decoded
