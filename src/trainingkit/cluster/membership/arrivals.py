"""Decide how long workers that arrive together wait for each other, so that one regrouping admits them all.

They wait at two points. A joiner that has loaded its model waits for those that are still loading, which costs no
traffic. The downloads then run side by side, and the members hold the admission for those that finish last.

If the model is split, the workers that arrive are first grouped into replicas.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from trainingkit.cluster.membership.roster import Member, Status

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


def form_replicas(
    earlier: Sequence[tuple[Member, ...]], newcomers: Sequence[Status], size: int
) -> tuple[tuple[Member, ...], ...]:
    """Assign the workers that wait for a replica to new ones. Only the run's first member decides this.

    A host whose number of workers is a multiple of `size` forms its own replicas, from consecutive local ranks. The
    workers of other hosts are combined in the order of their hosts.

    Args:
        earlier: The previous result. Its replicas stay until one of their workers is admitted or lost.
        newcomers: The workers that want to join the run.
    """
    present = {status.member for status in newcomers}
    replicas = [replica for replica in earlier if present.issuperset(replica)]
    assigned = {member for replica in replicas for member in replica}
    queues: dict[tuple[str, int] | None, list[tuple[str, int, Member]]] = {}
    for status in newcomers:
        if status.seat is None or status.member in assigned:
            continue
        local_rank, local_workers = status.seat
        host = status.member.host_id
        queue = (host, local_rank // size) if local_workers % size == 0 else None
        queues.setdefault(queue, []).append((host, local_rank, status.member))
    for waiting in queues.values():
        members = [member for *_, member in sorted(waiting, key=lambda entry: entry[:2])]
        replicas += [tuple(members[end - size : end]) for end in range(size, len(members) + 1, size)]
    return tuple(replicas)
