"""Wait for a process to reach a state that the kernel reports."""

from __future__ import annotations

import contextlib
from collections import deque
from pathlib import Path

import psutil

from ranks import until
from ranks.cli import CliRun, orphans

DEADLINE_S = 120.0
POLLS = 10


def wait_until_blocked(pid: int) -> None:
    """Wait until the main thread has stopped waking up and no other thread is runnable.

    A thread that only lacks a CPU counts as runnable, so load delays this but does not fool it.
    """
    process = psutil.Process(pid)
    switches: deque[object] = deque(maxlen=POLLS)

    def is_blocked() -> bool:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # A thread has just ended.
            states = {path.read_text().rpartition(") ")[2][0] for path in Path(f"/proc/{pid}/task").glob("*/stat")}
            if states == {"S"}:
                switches.append(process.num_ctx_switches())
        return len(switches) == POLLS and len(set(switches)) == 1

    until(is_blocked, deadline_s=DEADLINE_S, what=f"process {pid} to block")


def wait_until_stopped(run: CliRun) -> psutil.Process:
    """Return a process of the run once it has been stopped by SIGSTOP."""

    def stopped() -> psutil.Process | None:
        """Return a process of the run that is stopped, or None."""
        assert run.process.poll() is None, run.stdout() + run.stderr()
        with contextlib.suppress(psutil.NoSuchProcess):
            return next((each for each in orphans(run.marker) if each.status() == psutil.STATUS_STOPPED), None)
        return None

    return until(stopped, deadline_s=DEADLINE_S, what="a stopped process", every_s=0.1)
