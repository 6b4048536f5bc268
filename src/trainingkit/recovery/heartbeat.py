"""Let slow file operations tell the waiting ranks that they still make progress.

A loop over blocks or files calls `keep_alive`. Inside a task of `recovery.all_ranks`, that sends a heartbeat from time
to time, which restarts the other ranks' timeout. A rank whose disk hangs sends none, so the timeout still detects it.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass

INTERVAL_S = 2.0


@dataclass
class _Heartbeat:
    send: Callable[[], None]
    sent_s: float


_CURRENT: ContextVar[_Heartbeat | None] = ContextVar("heartbeat", default=None)


@contextlib.contextmanager
def sending_heartbeats(send: Callable[[], None]) -> Iterator[None]:
    """Make `keep_alive` call `send` in this thread."""
    token = _CURRENT.set(_Heartbeat(send, time.monotonic()))
    try:
        yield
    finally:
        _CURRENT.reset(token)


def keep_alive() -> None:
    """Send a heartbeat if one is due. That is a collective, so no peer may be waiting for this rank in another one.

    Raises:
        CheckpointError: If a peer is lost.
    """
    heartbeat = _CURRENT.get()
    if heartbeat is not None and time.monotonic() - heartbeat.sent_s >= INTERVAL_S:
        heartbeat.send()
        heartbeat.sent_s = time.monotonic()
