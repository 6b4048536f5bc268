"""Measure a trunk from end to end, because a port forwarder hides the path from the kernel.

A proxy, Docker Desktop or `netsh interface portproxy` ends each TCP connection and opens another. The local socket then
has neither losses nor a round trip, and the forwarder's buffers accept megabytes. The other agent's answers replace
those signals: `RoundTrip` detects such a path, and a `LaneWindow` keeps the forwarder's buffers nearly empty.
"""

from __future__ import annotations

import collections
import math
from typing import NamedTuple

HIDDEN_S = 0.01
"""A path is forwarded if its shortest round trip exceeds twice the socket's current one by this time."""
MIN_SAMPLES = 3
"""Fewer samples could all have waited for a retransmission or for a busy CPU."""
LATE_S = 0.05
"""Data that is confirmed this much later than a round trip has waited in the forwarder."""
MIN_WINDOW_BYTES, MAX_WINDOW_BYTES = 32 << 10, 16 << 20


class RoundTrip:
    """The round trip between two agents, from requests that are answered in order."""

    def __init__(self) -> None:
        self.shortest_s = math.inf
        self._asked_at = collections.deque[float]()
        self._recent_s = collections.deque[float](maxlen=MIN_SAMPLES)

    @property
    def current_s(self) -> float:
        """The round trip with the current queues, or infinity before the first answer."""
        return min(self._recent_s, default=math.inf)

    @property
    def is_reliable(self) -> bool:
        """Whether there have been enough answers."""
        return len(self._recent_s) == MIN_SAMPLES

    def is_forwarded(self, socket_round_trip_s: float) -> bool:
        """Return whether the socket sees only a part of the path. That is assumed until the first answer."""
        return self.shortest_s > 2 * socket_round_trip_s + HIDDEN_S

    def record_request(self, now: float) -> None:
        """Note that a request has been sent."""
        self._asked_at.append(now)

    def record_answer(self, now: float) -> None:
        """Note that the oldest request has been answered."""
        if self._asked_at:
            self._recent_s.append(now - self._asked_at.popleft())
            self.shortest_s = min(self.shortest_s, self._recent_s[-1])


class _Batch(NamedTuple):
    sent_at: float
    size: int


class LaneWindow:
    """Limits a lane's unconfirmed bytes. The limit grows while they arrive on time, and shrinks while they are late.

    Attributes:
        late_batches: How many have been late so far. Without a queue on the link, this means that packets were lost.
    """

    def __init__(self) -> None:
        self.size = MIN_WINDOW_BYTES
        self.late_batches = 0
        self._batches = collections.deque[_Batch]()
        self._unconfirmed_bytes = 0

    @property
    def room_bytes(self) -> int:
        """The size of the next batch, which is not positive if the lane must wait. Several batches fill a window."""
        return min(self.size - self._unconfirmed_bytes, self.size // 4)

    def record_batch(self, now: float, size: int) -> None:
        """Note that a batch of frames has been sent."""
        self._batches.append(_Batch(now, size))
        self._unconfirmed_bytes += size

    def record_delivery(self, now: float, round_trip_s: float) -> None:
        """Note that the other agent has confirmed the oldest batch."""
        if not self._batches:
            return
        batch = self._batches.popleft()
        if now - batch.sent_at > round_trip_s + LATE_S:
            self.late_batches += 1
            self.size = max(MIN_WINDOW_BYTES, self.size - batch.size // 2)
        elif 2 * self._unconfirmed_bytes >= self.size:  # A window that is hardly used says nothing about the path.
            self.size = min(MAX_WINDOW_BYTES, self.size + batch.size)
        self._unconfirmed_bytes -= batch.size
