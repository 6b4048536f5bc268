"""Recognize from a process's open files that it is saving, so that no signal truncates its checkpoint.

A script can save with any library, also from native code or from a child process, so this asks the kernel. A save is a
file that is open for writing, has changed recently, and is not a log. A log is opened for appending, has a log's name,
or stays open while the script takes steps.
"""

from __future__ import annotations

import contextlib
import math
import re
import time
from pathlib import Path

import psutil

STALLED_S = 120.0
"""A file that has not changed for this long is no longer being saved."""
NEXT_FILE_S = 2.0
"""The longest expected pause between two files of one checkpoint."""
_LOG = re.compile(r"\.(log|txt|out|err|csv|tsv|jsonl|wandb|lock|db|sqlite3?)(-wal|-shm)?$|tfevents|^/dev/shm/[^/]+$")
_CHECKPOINT = re.compile(r"\.(pt|pth|ckpt|safetensors|bin|distcp|pkl|npz|tar)$")
"""Such a file is a save even while training continues, as with an asynchronous checkpoint."""


class SaveDetector:
    """Watches one worker and its children, starting when the worker is first asked to end."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._began_at = time.monotonic()
        self._first_seen_at: dict[str, float] = {}
        self._saved_at = -math.inf

    def is_saving(self, stepped_at: float) -> bool:
        """Return whether the worker is in the middle of a save. Call this several times per second.

        Args:
            stepped_at: The `time.monotonic` value of its last optimizer step.
        """
        now = time.monotonic()
        self._first_seen_at = {path: self._first_seen_at.get(path, now) for path in self._written_files()}
        for path, seen_at in self._first_seen_at.items():
            if stepped_at < seen_at or _CHECKPOINT.search(path):
                self._saved_at = now
                return True
        return stepped_at < self._began_at and now < self._saved_at + NEXT_FILE_S

    def _written_files(self) -> list[str]:
        processes = []
        with contextlib.suppress(psutil.Error):
            worker = psutil.Process(self._pid)
            processes = [worker, *worker.children(recursive=True)]
        files = []
        for process in processes:
            with contextlib.suppress(psutil.Error, OSError):
                files += process.open_files()
        written = (file.path for file in files if file.fd > 2 and file.mode in ("w", "r+"))
        return [path for path in written if not _LOG.search(path) and _has_changed_recently(path)]


def handles_signal(pid: int, number: int) -> bool:
    """Return whether a process has installed a handler for a signal."""
    with contextlib.suppress(OSError):
        caught = re.search(rb"^SigCgt:\s*(\w+)", Path(f"/proc/{pid}/status").read_bytes(), re.MULTILINE)
        return caught is not None and bool(int(caught[1], 16) & (1 << (number - 1)))
    return False


def _has_changed_recently(path: str) -> bool:
    with contextlib.suppress(OSError):
        return time.time() - Path(path).stat().st_mtime < STALLED_S
    return False
