"""Choose how many TCP connections carry a link's bulk data.

CUBIC takes every lost packet for congestion. At 60 ms and 1% loss, one connection therefore carries about 2 Mbit/s,
whatever the link's rate (Mathis et al., 1997). A full link also loses packets, but its queue delays the others.
So lanes are added while packets are lost without a queue, and are taken away while there is one.

The queue is measured in one direction, as LEDBAT does (RFC 6817). By the round trip, the other side's full upload
would keep this side from filling its own.
"""

from __future__ import annotations

import collections
import math

MAX_LANES = 24
HUB_LANES = 64
"""The bulk lanes of all hosts together, which may share the hub's link."""
REVIEW_S = 0.2
LOSS_MEMORY_S = 10.0
OVERFLOW_S = 2.0
"""A single lane that has built half a queue within this time fills the link by itself, and causes its own losses."""
NEARBY_S = 0.002
"""Below this round trip, one connection recovers from a loss quickly enough."""
QUEUE_ROUND_TRIPS = 1.25
MAX_QUEUE_S = 0.1
"""A link is full when its queue adds this many round trips, or this time."""
BLOATED_S = 0.5
"""It also counts as full when the queues of both directions add this much, because measurements then arrive late."""
CLOCK_DRIFT = 1e-4
DRAIN_EVERY_S = 60.0
"""The queue must run empty now and then, or it would be taken for the clocks' drift."""
INCREASE = 2
DECREASE, DRAINING_DECREASE = 0.9, 0.5


def lane_limit(hosts: int) -> int:
    """Return the most bulk lanes that one link may have in a run with this many hosts."""
    share = HUB_LANES // max(1, hosts - 1)
    return max(1, min(MAX_LANES, share))


class LaneCount:
    """Adapts one sender's number of lanes by additive increase and multiplicative decrease."""

    def __init__(self) -> None:
        self.value = 1
        self._retransmissions = 0
        self._lost_at = -math.inf
        self._drained_at = math.inf
        self._queued_at = -math.inf
        self._least_delay_s = math.inf
        self._queues_s = collections.deque([0.0], maxlen=2)  # One sample alone may have been retransmitted.

    def record_delay(self, now: float, delay_s: float) -> None:
        """Take a frame's one-way delay, which includes the unknown offset between the two hosts' clocks."""
        delay_s -= CLOCK_DRIFT * now  # An old minimum must expire faster than the clocks can drift apart.
        self._least_delay_s = min(self._least_delay_s, delay_s)
        self._queues_s.append(delay_s - self._least_delay_s)

    def update(self, now: float, *, retransmissions: int, round_trip_s: float, shortest_s: float, limit: int) -> None:
        """Review the number. Call this every `REVIEW_S` while data is waiting.

        Args:
            retransmissions: The total of all lanes so far.
            shortest_s: The round trip without a queue.
        """
        self._drained_at = min(self._drained_at, now)
        if retransmissions > self._retransmissions:
            self._lost_at = now
        self._retransmissions = retransmissions
        both_queues_s = round_trip_s - shortest_s
        queue_s = min(*self._queues_s, both_queues_s)
        full_s = min(QUEUE_ROUND_TRIPS * shortest_s, MAX_QUEUE_S)
        if queue_s > full_s / 2:
            self._queued_at = now
        if self.value == 1 and now < self._queued_at + OVERFLOW_S:
            self._lost_at = -math.inf
        is_bloated = both_queues_s > BLOATED_S
        if is_bloated or queue_s > full_s:
            factor = DECREASE
            if is_bloated or now > self._drained_at + DRAIN_EVERY_S:
                factor = DRAINING_DECREASE
                self._drained_at = now
            self.value = max(1, math.floor(self.value * factor))
            self._lost_at = -math.inf  # The queue explains the losses so far.
        elif now - self._lost_at < LOSS_MEMORY_S and shortest_s >= NEARBY_S:
            self.value += INCREASE
        self.value = min(self.value, limit)
