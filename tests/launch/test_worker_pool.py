"""The pool stops its workers on request, however they were started, and leaves the launcher as it found it."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

from ranks import until
from trainingkit.launch.workers.pool import AGENT_SIGNALS, LaunchResult, WorkerPool, launch

WAIT_FOREVER = ("-S", "-c", "import signal; signal.pause()")


def test_signal_before_launch_prevents_workers_from_starting(tmp_path: Path) -> None:
    started = tmp_path / "started"
    with WorkerPool(("-S", "-c", f"open({str(started)!r}, 'w')"), 1, threads=1, grace_s=1) as pool:
        signal.raise_signal(signal.SIGTERM)
        assert pool.run_together(bool) == LaunchResult(signal=signal.SIGTERM)
    assert not started.exists()


def test_progress_bar_does_not_overwrite_the_leave_notice(capsys, monkeypatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    with WorkerPool(WAIT_FOREVER, 1, threads=1, grace_s=1) as pool:
        pool.leave_notice = "Leaving."
        signal.raise_signal(signal.SIGTERM)
    screen = ("the last line of the bar" + capsys.readouterr().out).split("\n")
    assert "Leaving." in screen[:-3], "a bar of three lines erases the cursor's line and the two above it"


def test_signals_are_forwarded_to_individually_started_workers() -> None:
    with WorkerPool(WAIT_FOREVER, 1, threads=1, grace_s=60) as pool:
        pool.start(0, {})
        signal.raise_signal(signal.SIGUSR1)
        (worker,) = until(pool.poll, deadline_s=60, what="the end of the worker")
    assert (pool.signal, worker.process.poll()) == (signal.SIGUSR1, -signal.SIGUSR1)


def test_workers_killed_by_the_launcher_are_not_crashes_and_state_is_restored() -> None:
    def launcher_state() -> tuple[object, ...]:
        return dict(os.environ), [signal.getsignal(number) for number in (signal.SIGINT, *AGENT_SIGNALS)]

    before = launcher_state()
    assert launch(WAIT_FOREVER, workers=2, threads=1, grace_s=1, should_kill=lambda: True) == LaunchResult()
    assert launcher_state() == before


def test_a_worker_that_needs_time_outlasts_its_grace_period() -> None:
    with WorkerPool(WAIT_FOREVER, 1, threads=1, grace_s=0, needs_time=lambda: True) as pool:
        pool.start(0, {})
        (worker,) = pool.running
        pool.kill_after_grace()
        pool.poll()
        worker.process.send_signal(signal.SIGUSR1)
        assert worker.process.wait(60) == -signal.SIGUSR1
