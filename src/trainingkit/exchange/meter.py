"""Record the duration of each collective in a step, and the bytes that this rank sent."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from typing import NamedTuple

import torch.distributed as dist


class Transfer(NamedTuple):
    """One collective: `time.perf_counter` of its start and its end here, and the bytes that this rank sent."""

    begin_s: float
    end_s: float
    sent_bytes: int


@dataclass(frozen=True, eq=False)
class _Pending:
    work: dist.Work
    begin_s: float
    sent_bytes: int


class WireMeter:
    """Collects a step's transfers. Completion is recorded on backend threads, which start no collectives.

    Args:
        active: If False, nothing is recorded.
    """

    def __init__(self, *, active: bool = True) -> None:
        self._active = active
        self._lock = threading.Lock()
        self._pending: list[_Pending] = []
        self._transfers: list[Transfer] = []

    def watch(self, work: dist.Work, sent_bytes: int) -> None:
        """Record the start of a collective, and its end once it completes."""
        if not self._active:
            return
        pending = _Pending(work, time.perf_counter(), sent_bytes)
        with self._lock:
            self._pending.append(pending)
        work.get_future().add_done_callback(lambda _future: self._record_end(pending))

    def take(self) -> list[Transfer]:
        """Return the transfers completed since the last call, ordered by start time.

        This includes every collective that was waited for, even if its completion callback has not run yet.
        """
        with self._lock:
            pending = list(self._pending)
        for each in pending:
            if each.work.is_completed():
                self._record_end(each)
        with self._lock:
            taken, self._transfers = self._transfers, []
        return sorted(taken)

    def _record_end(self, pending: _Pending) -> None:
        now_s = time.perf_counter()
        with self._lock:
            if pending in self._pending:
                self._pending.remove(pending)
                self._transfers.append(Transfer(pending.begin_s, now_s, pending.sent_bytes))
