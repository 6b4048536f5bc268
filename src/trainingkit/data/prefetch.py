"""Compute items ahead of time in threads and deliver them in order."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

T = TypeVar("T")


@dataclass
class _Shared(Generic[T]):
    """State shared with the threads. They do not reference the Prefetcher, so it can be garbage-collected."""

    fetch: Callable[[int], T]
    depth: int
    to_start: int = 0
    to_deliver: int = 0
    stopped: bool = False
    ready: dict[int, T] = field(default_factory=dict)
    failed: dict[int, BaseException] = field(default_factory=dict)
    changed: threading.Condition = field(default_factory=threading.Condition)


class Prefetcher(Generic[T]):
    """Delivers fetch(0), fetch(1), ... in order, computing them ahead of time in background threads.

    Args:
        fetch: Computes one item. It is called once per number, from several threads concurrently.
        threads: The number of threads. With 0, `take` computes each item itself.
        depth: The maximum number of items that are started but not yet taken. It must be at least 1.

    The threads are daemons. They exit on `close`, or when this object is garbage-collected.
    """

    def __init__(self, fetch: Callable[[int], T], *, threads: int, depth: int) -> None:
        self._shared: _Shared[T] = _Shared(fetch, depth)
        self.threads = [
            threading.Thread(target=_work, args=(self._shared,), name=f"data-{number}", daemon=True)
            for number in range(threads)
        ]
        for thread in self.threads:
            thread.start()
        weakref.finalize(self, _stop, self._shared)

    def take(self) -> T:
        """Return the next item. If fetching it failed, raise that error now and on every later call."""
        shared = self._shared
        if not self.threads:
            item = shared.fetch(shared.to_deliver)
            shared.to_deliver += 1
            return item
        with shared.changed:
            assert not shared.stopped, "take() after close()"
            number = shared.to_deliver
            shared.changed.wait_for(lambda: number in shared.ready or number in shared.failed)
            if number in shared.failed:
                raise shared.failed[number]
            shared.to_deliver += 1
            shared.changed.notify_all()
            return shared.ready.pop(number)

    def close(self) -> None:
        """Stop the threads and wait for their current items."""
        _stop(self._shared)
        for thread in self.threads:
            thread.join()


def _stop(shared: _Shared[T]) -> None:
    with shared.changed:
        shared.stopped = True
        shared.changed.notify_all()


def _work(shared: _Shared[T]) -> None:
    while True:
        with shared.changed:
            shared.changed.wait_for(lambda: shared.stopped or shared.to_start < shared.to_deliver + shared.depth)
            if shared.stopped:
                return
            number = shared.to_start
            shared.to_start += 1
        _fetch_one(shared, number)


def _fetch_one(shared: _Shared[T], number: int) -> None:
    """Compute one item and store the result or the exception for `take`."""
    try:
        item = shared.fetch(number)
    except BaseException as error:  # `take` re-raises it
        with shared.changed:
            shared.failed[number] = error
            shared.changed.notify_all()
        return
    with shared.changed:
        shared.ready[number] = item
        shared.changed.notify_all()
