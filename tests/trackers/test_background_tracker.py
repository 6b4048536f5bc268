"""A slow or failing tracker neither blocks its caller nor loses metrics silently."""

import threading
import uuid

from trainingkit.trackers import BackgroundTracker, Point


class Sink:
    """A fake tracker whose first `failures` writes raise. If `blocked`, writes wait until `released` is set."""

    def __init__(self, failures=0, *, blocked=False):
        self.failures, self.steps, self.failed = failures, [], None
        self.entered, self.released, self.wrote = threading.Event(), threading.Event(), threading.Event()
        if not blocked:
            self.released.set()

    def write(self, points):
        self.entered.set()
        self.released.wait()
        if self.failures:
            self.failures -= 1
            raise ConnectionError("server is down")
        self.steps += [point.step for point in points]
        self.wrote.set()

    def close(self, *, failed):
        self.failed = failed


def start(open_tracker, steps, *, key=None, **options):
    """Start a background tracker, and submit one empty point per step."""
    tracker = BackgroundTracker(open_tracker, key=key or uuid.uuid4().hex, interval_s=0.001, **options)
    for step in steps:
        tracker.submit(Point(step, 0.0, {}))
    return tracker


def test_blocked_tracker_keeps_the_newest_records_and_counts_dropped_records():
    sink = Sink(blocked=True)
    tracker = start(lambda: sink, [0], capacity=3)
    assert sink.entered.wait(60)
    for step in range(1, 100):
        tracker.submit(Point(step, 0.0, {}))
    tracker.close(failed=True)
    tracker.join(0)
    assert tracker.take_problems() == ["did not receive 100 of 100 records"]
    sink.released.set()
    tracker.join(60)
    assert (sink.steps, sink.failed) == ([0, 97, 98, 99], True)
    assert tracker.take_problems() == ["did not receive 96 of 100 records"]


def test_failed_writes_are_retried_in_order_and_reported_once():
    sink = Sink(failures=3)
    tracker = start(lambda: sink, range(20))
    assert sink.wrote.wait(60)
    tracker.close()
    tracker.join(60)
    assert sink.steps == list(range(20))
    assert tracker.take_problems() == ["failed (ConnectionError: server is down)"]


def test_a_tracker_that_cannot_open_is_reported():
    def fail_to_open():
        raise PermissionError("not logged in")

    tracker = start(fail_to_open, range(2))
    tracker.close()
    tracker.join(60)
    assert tracker.take_problems() == ["failed (PermissionError: not logged in)", "did not receive 2 of 2 records"]


def test_a_restarted_run_opens_its_tracker_after_the_previous_one_has_closed():
    first, closed_before = Sink(blocked=True), []

    def reopen():
        """Record whether the previous tracker has been closed, and return it."""
        closed_before.append(first.failed is not None)
        return first

    start(lambda: first, [1, 2], key="same").close()
    second = start(reopen, [2, 3], key="same")
    second.close()
    first.released.set()
    second.join(60)
    assert (first.steps, closed_before) == ([1, 2, 2, 3], [True])
