"""Decide how long workers that arrive together wait for each other, so that one regrouping admits them all.

They wait at two points. A joiner that has loaded its model waits for those that are still loading, which costs no
traffic. The downloads then run side by side, and the members hold the admission for those that finish last.
"""

from __future__ import annotations

from collections.abc import Collection

QUIET_S = 5.0
"""The wait ends when none of the awaited workers has arrived for this long."""
MAX_WAIT_S = 20.0
MAX_WAIT_FACTOR = 3
"""Both limits are multiplied by the number of awaited workers, up to this many. They may share a link or CPU."""


class ArrivalWindow:
    """Waits while workers keep arriving. A worker that has missed one window is not waited for again."""

    def __init__(self) -> None:
        self._awaited: set[str] = set()
        self._late: set[str] = set()
        self._opened_at = 0.0
        self._arrived_at = 0.0
        self._wait_factor = 0

    def should_wait(self, expected: Collection[str], now: float) -> bool:
        """Return whether to keep waiting for the workers with the IDs `expected`. Call this whenever they change."""
        awaited = set(expected) - self._late
        if not self._awaited:
            self._opened_at = now
            self._arrived_at = now
            self._wait_factor = 0
        elif self._awaited - awaited:
            self._arrived_at = now
        self._wait_factor = min(MAX_WAIT_FACTOR, max(self._wait_factor, len(awaited)))
        quiet_s = QUIET_S * min(MAX_WAIT_FACTOR, len(awaited))
        if now - self._arrived_at > quiet_s or now - self._opened_at > self._wait_factor * MAX_WAIT_S:
            self._late |= awaited
            awaited = set()
        self._awaited = awaited
        return bool(awaited)
