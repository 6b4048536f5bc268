"""Read batches ahead of training, in threads that divide each batch's samples among them.

A reader helps with the oldest batch that has unread samples. If there is none, it starts the next batch, so collating
one batch overlaps with reading another. Each sample has a fixed place, so the result does not depend on the readers.

Threads suffice because file reads, Pillow and NumPy release the GIL. Processes would have to copy every sample back.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from trainingkit.data.batch import Divide, read_in_turn

MAX_CLOSING_S = 5.0
"""A thread may wait for a remote shard through an outage, which must not keep a stopping run from saving."""
WAIT_PER_READER_S = 0.02
"""Each time that training has waited this long in total, another reader starts."""
MIN_DIVIDED_S = 2e-4
"""Samples that are read faster than this hold the GIL for most of that time, so more readers would slow them down."""


class _AbandonedError(Exception):
    """Ends the fetch of an item that nobody will take."""


@dataclass
class _Job:
    """The calls `read(0)`, ..., `read(count - 1)` of one item."""

    read: Callable[[int], Any]
    count: int
    started: int = 0
    results: dict[int, Any] = field(default_factory=dict)
    errors: dict[int, BaseException] = field(default_factory=dict)

    @property
    def has_work(self) -> bool:
        return self.started < self.count and not self.errors

    @property
    def is_finished(self) -> bool:
        return not self.has_work and len(self.results) + len(self.errors) == self.started


@dataclass
class _PrefetchState[T]:
    """State shared with the readers, kept apart from the Prefetcher so that it can be garbage-collected."""

    fetch: Callable[[int, Divide], T]
    depth: int
    to_start: int = 0
    to_deliver: int = 0
    stopped: bool = False
    reads: int = 0
    reading_s: float = 0.0
    jobs: dict[int, _Job] = field(default_factory=dict)
    ready: dict[int, T] = field(default_factory=dict)
    failed: dict[int, BaseException] = field(default_factory=dict)
    changed: threading.Condition = field(default_factory=threading.Condition)

    def oldest_job(self) -> _Job | None:
        """Return the job of the earliest item that has calls left to start."""
        return next((job for _, job in sorted(self.jobs.items()) if job.has_work), None)


class Prefetcher[T]:
    """Delivers fetch(0, divide), fetch(1, divide), ... in order, computing them ahead of time in background threads.

    Args:
        fetch: Computes one item. It is called once per number, from several threads concurrently. All threads share
            the calls that it passes to `divide`.
        threads: The number of threads. With 0, `next_item` computes each item itself.
        depth: The maximum number of items that are started but not yet taken. It must be at least 1.
        max_threads: Threads are added up to this number while `next_item` has to wait.

    The threads are daemons. They exit on `close`, or when this object is garbage-collected.
    """

    def __init__(self, fetch: Callable[[int, Divide], T], *, threads: int, depth: int, max_threads: int = 0) -> None:
        self._shared: _PrefetchState[T] = _PrefetchState(fetch, depth)
        self._max_threads = max_threads
        self._waited_s = 0.0
        self.threads: list[threading.Thread] = []
        for _ in range(threads):
            self._add_thread()
        weakref.finalize(self, _stop_prefetching, self._shared)

    def next_item(self) -> T:
        """Return the next item. If fetching it failed, raise that error now and on every later call."""
        shared = self._shared
        if not self.threads:
            item = shared.fetch(shared.to_deliver, read_in_turn)
            shared.to_deliver += 1
            return item
        with shared.changed:
            assert not shared.stopped, "next_item() after close()"
            number = shared.to_deliver
            while number not in shared.ready and number not in shared.failed:
                self._wait()
            if number in shared.failed:
                raise shared.failed[number]
            shared.to_deliver += 1
            shared.changed.notify_all()
            return shared.ready.pop(number)

    def close(self) -> None:
        """Stop the threads and wait up to `MAX_CLOSING_S` for their current samples."""
        deadline = time.monotonic() + MAX_CLOSING_S
        _stop_prefetching(self._shared)
        for thread in self.threads:
            thread.join(max(0.0, deadline - time.monotonic()))

    def _wait(self) -> None:
        """Wait for a change, and add a reader if training has now waited long enough. The caller holds the lock."""
        shared = self._shared
        if len(self.threads) >= self._max_threads:
            shared.changed.wait()
            return
        began = time.perf_counter()
        shared.changed.wait(WAIT_PER_READER_S - self._waited_s)
        self._waited_s += time.perf_counter() - began
        if self._waited_s >= WAIT_PER_READER_S:
            self._waited_s = 0.0
            if shared.reading_s >= MIN_DIVIDED_S * shared.reads:
                self._add_thread()

    def _add_thread(self) -> None:
        name = f"data-{len(self.threads)}"
        thread = threading.Thread(target=_prefetch_loop, args=(self._shared,), name=name, daemon=True)
        thread.start()
        self.threads.append(thread)


def _stop_prefetching[T](shared: _PrefetchState[T]) -> None:
    with shared.changed:
        shared.stopped = True
        shared.changed.notify_all()


def _prefetch_loop[T](shared: _PrefetchState[T]) -> None:
    while _take_turn(shared):
        pass


def _take_turn[T](shared: _PrefetchState[T]) -> bool:
    """Help with an item that has been started, or else fetch the next one. Return False once stopped."""
    with shared.changed:
        shared.changed.wait_for(
            lambda: shared.stopped or shared.oldest_job() or shared.to_start < shared.to_deliver + shared.depth
        )
        if shared.stopped:
            return False
        job = shared.oldest_job()
        number = shared.to_start
        if job is None:
            shared.to_start += 1
    if job is None:
        _fetch_one(shared, number)
    else:
        _work_on(shared, job)
    return True


def _fetch_one[T](shared: _PrefetchState[T], number: int) -> None:
    """Compute one item and store the result or the exception for `next_item`."""
    try:
        item = shared.fetch(number, partial(_divide, shared, number))
    except BaseException as error:  # `next_item` re-raises it
        with shared.changed:
            shared.failed[number] = error
            shared.changed.notify_all()
        return
    with shared.changed:
        shared.ready[number] = item
        shared.changed.notify_all()


def _divide[T](shared: _PrefetchState[T], number: int, read: Callable[[int], Any], count: int) -> list[Any]:
    """Return `read(0)`, ..., `read(count - 1)` for item `number`, or raise the error of the first that fails."""
    job = _Job(read, count)
    with shared.changed:
        shared.jobs[number] = job
        shared.changed.notify_all()
    _work_on(shared, job)
    with shared.changed:
        shared.changed.wait_for(lambda: shared.stopped or job.is_finished)
        del shared.jobs[number]
        if shared.stopped:
            raise _AbandonedError
    if job.errors:
        raise job.errors[min(job.errors)]
    return [job.results[place] for place in range(count)]


def _work_on[T](shared: _PrefetchState[T], job: _Job) -> None:
    """Make the job's calls that no other reader has started."""
    while True:
        with shared.changed:
            if shared.stopped or not job.has_work:
                return
            place = job.started
            job.started += 1
        began = time.perf_counter()
        outcomes: dict[int, Any] = job.results
        try:
            outcome = job.read(place)
        except BaseException as error:  # `_divide` re-raises it
            outcomes = job.errors
            outcome = error
        with shared.changed:
            outcomes[place] = outcome
            shared.reads += 1
            shared.reading_s += time.perf_counter() - began
            if job.is_finished:
                shared.changed.notify_all()
