"""Tell the launcher whether a worker still does anything, and where it waits if not.

A thread samples the main thread's stack once per second. The worker is active if that stack changes, if it takes a
step, or if it or its children compute or write. NCCL waits by spinning, so with NCCL only the children's CPU time
counts.
"""

from __future__ import annotations

import contextlib
import inspect
import itertools
import os
import re
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import torch.distributed as dist
from torch.distributed.constants import default_pg_nccl_timeout, default_pg_timeout

from trainingkit.cluster.worker_exit import die_with_parent
from trainingkit.compat.distributed import modules_that_create_groups
from trainingkit.integrations.patching import wrapped
from trainingkit.integrations.scripts.jobs.job_reports import Activity
from trainingkit.integrations.scripts.jobs.saves import SaveDetector, handles_signal
from trainingkit.launch.json_files import write_report

SAMPLE_S = 1.0
SAVE_POLL_S = 0.2
ACTIVE_CPU_S = 0.05
ACTIVE_BYTES = 8 << 10
"""Less CPU time and output per sample than this is the noise of background threads."""
SHOWN_FRAMES = 8
_COLLECTIVE = re.compile(r"/torch/(distributed/(?!checkpoint)|autograd/|nn/parallel/)")
_PACKAGE = f"{Path(__file__).parents[2]}/"


class _Frame(NamedTuple):
    file: str
    line: int
    function: str


class _Usage(NamedTuple):
    cpu_s: float = 0.0
    written_bytes: int = 0


class ActivityWatcher:
    """Keeps this worker's `Activity` in `file` up to date. Create it before any other patch of `init_process_group`.

    Until `undo` closes, it also ends the worker if the launcher is killed. The kernel would not wait for a save.
    """

    def __init__(self, file: Path, undo: contextlib.ExitStack) -> None:
        self._file = file
        self._activity = Activity(active_at=time.monotonic())
        self._process = psutil.Process()
        self._launcher_pid = os.getppid()
        self._usage = _Usage()
        self._waits_by_spinning = False
        for module in modules_that_create_groups():
            undo.enter_context(wrapped(module, "init_process_group", self._initialize))
        write_report(file, self._activity)
        threading.Thread(target=self._watch, name="trainingkit-activity", daemon=True).start()
        die_with_parent(0)
        undo.callback(self._restore_death_signal)

    def record_step(self) -> None:
        """Note that the script takes an optimizer step."""
        self._activity.stepped_at = time.monotonic()

    def _restore_death_signal(self) -> None:
        if os.getpid() == self._process.pid:  # The script may have forked.
            die_with_parent(signal.SIGTERM)

    def _initialize(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        original(*arguments, **keywords)
        timeout = inspect.signature(original).bind(*arguments, **keywords).arguments.get("timeout")
        backend = dist.get_backend_config()
        self._waits_by_spinning = "nccl" in backend
        if timeout is None and "gloo" not in backend:
            timeout = default_pg_nccl_timeout
        self._activity.timeout_s = (timeout or default_pg_timeout).total_seconds()

    def _watch(self) -> None:
        activity = self._activity
        previous: list[_Frame] = []
        while os.getppid() == self._launcher_pid:
            stack = _main_stack()
            if activity.stepped_at > activity.active_at or stack != previous or self._is_working():
                activity.active_at = time.monotonic()
                activity.stack = _format_stack(stack)
                activity.in_collective = _is_in_collective(stack)
                write_report(self._file, activity)
            previous = stack
            time.sleep(SAMPLE_S)
        pid = self._process.pid
        saves = SaveDetector(pid)
        while not handles_signal(pid, signal.SIGTERM) and saves.is_saving(activity.stepped_at):
            time.sleep(SAVE_POLL_S)
        os.kill(pid, signal.SIGTERM)

    def _is_working(self) -> bool:
        """Return whether the worker or its children have computed or written since the last call."""
        cpu_s = 0.0 if self._waits_by_spinning else time.process_time() - time.thread_time()
        written_bytes = 0
        waits_for_disk = False
        with contextlib.suppress(psutil.Error, OSError, AttributeError):  # Some kernels have no I/O counters.
            waits_for_disk = self._process.status() == psutil.STATUS_DISK_SLEEP
            children = self._process.children(recursive=True)
            cpu_s += sum(times.user + times.system for times in map(psutil.Process.cpu_times, children))
            written_bytes = sum(process.io_counters().write_chars for process in (self._process, *children))
        before = self._usage
        self._usage = _Usage(cpu_s, written_bytes)
        has_written = written_bytes - before.written_bytes > ACTIVE_BYTES
        return waits_for_disk or has_written or cpu_s - before.cpu_s > ACTIVE_CPU_S


def _main_stack() -> list[_Frame]:
    """Return the main thread's frames, innermost first."""
    innermost = sys._current_frames().get(threading.main_thread().ident or 0)
    frames = traceback.walk_stack(innermost) if innermost else ()
    return [_Frame(frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in frames]


def _is_in_collective(stack: list[_Frame]) -> bool:
    file = next((frame.file for frame in stack if not frame.file.endswith(("/threading.py", "/socket.py"))), "")
    return file.startswith(_PACKAGE) or _COLLECTIVE.search(file) is not None


def _format_stack(stack: list[_Frame]) -> str:
    """List the script's innermost calls, and the last line of its own code if they all belong to libraries."""
    frames = list(itertools.takewhile(lambda frame: "runpy" not in frame.file, stack))
    own = [frame for frame in frames if "-packages/" not in frame.file and not frame.file.startswith(_PACKAGE)]
    shown = dict.fromkeys([*frames[:SHOWN_FRAMES], *own[:1]])
    return "\n".join(f"{file.rpartition('-packages/')[2]}:{line} in {name}" for file, line, name in reversed(shown))
