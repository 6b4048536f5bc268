"""Keep small messages from overstating the speed of the link.

A message that fits into the socket buffers, or into a traffic shaper's burst, appears to arrive instantly. Without a
limit, the controller would return to plain DDP on a slow link once its messages became small.
"""

from __future__ import annotations

import statistics
from collections import deque
from dataclasses import replace

from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.measurement import Measurement

TRUSTED_BYTES = 1 << 20
"""The minimum size of a compressed exchange whose rate is trusted. An all-reduce waits for a reply, and always is."""
TRUSTED_SAMPLES = 3
"""The number of trusted measurements that are kept, so that one outlier cannot set the limit."""
MAX_UNTRUSTED_STEPS = 500
"""After this many steps without a trusted measurement the limit is dropped, so that a faster link is noticed."""


class TrustedRate:
    """Limits the rate that a small exchange reports to the median of the latest trusted measurements.

    Args:
        probed: The link that was probed before the first step, if it was slow.
    """

    def __init__(self, probed: Link | None) -> None:
        self._rates = deque([probed.bytes_per_s] if probed else [], maxlen=TRUSTED_SAMPLES)
        self._steps = 0

    def limit(self, seen: Measurement, *, trusted: bool) -> Measurement:
        """Record a step's measurement, and return it with a rate that trusted measurements support."""
        self._steps += 1
        if trusted and seen.rate > 0:
            self._rates.append(seen.rate)
            self._steps = 0
            return seen
        if self._steps > MAX_UNTRUSTED_STEPS:
            self._rates.clear()
        return replace(seen, rate=min(seen.rate, statistics.median(self._rates))) if self._rates else seen
