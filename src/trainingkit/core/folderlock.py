"""Allow one job at a time in a folder, using `flock`. The kernel releases the lock when its last holder exits.

Both the launcher and rank 0 hold the lock, because rank 0 can briefly outlive a killed launcher. The launcher acquires
it with `shared`, and its worker with `joins`. Under an external launcher there is a single holder.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from trainingkit.core.errors import RunFolderError
from trainingkit.core.files import cache_folder
from trainingkit.core.logging import LOG

RELEASE_WAIT_S = 6.0
"""Seconds to wait for a killed job's processes to exit. DataLoader workers check their parent every 5 s."""
POLL_S = 0.05
_reservations: dict[Path, object] = {}


def reserve_path(path: Path) -> bool:
    """Reserve a future folder's path until this process ends, and return False if it is already reserved.

    Creating the folder would leave it behind after a refused command. Each path instead has one byte of an empty file
    in the user's cache, which is locked. Where that is impossible, only this process's reservations count.
    """
    path = Path(os.path.realpath(path))
    token = object()
    if _reservations.setdefault(path, token) is not token:  # A lock does not exclude the threads of its own process.
        return False
    try:
        fcntl.lockf(_open_reservations(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, zlib.crc32(bytes(path)))
    except (OSError, RuntimeError) as error:
        return not isinstance(error, BlockingIOError)
    return True


@functools.cache
def _open_reservations() -> int:
    """Return a descriptor that stays open, because closing it would release all reservations."""
    path = cache_folder("run-names.lock")
    path.parent.mkdir(parents=True, exist_ok=True)
    return os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)


@contextlib.contextmanager
def hold(path: Path, *, wait_s: float = 0.0, shared: bool = False, joins: bool = False) -> Iterator[None]:
    """Hold the lock file at `path`. If the file system does not support locks, log that and continue.

    Args:
        wait_s: How long to wait for another job to exit.
        shared: Allow this job's workers to share the lock.
        joins: Share the lock that this job's launcher holds.

    Raises:
        RunFolderError: If another job holds the lock, or the file cannot be opened.
    """
    with _open_lock_file(path) as handle:
        _acquire(handle, path, fcntl.LOCK_SH if joins else fcntl.LOCK_EX, wait_s)
        if shared:
            _acquire(handle, path, fcntl.LOCK_SH, 0.0)
        yield


def is_held(path: Path) -> bool:
    """Return whether a job holds the lock file at `path`. If the file exists but cannot be locked, return True."""
    try:
        with open(path, "r+", encoding="utf-8") as handle:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except FileNotFoundError, NotADirectoryError:
        return False
    except OSError:
        return True
    return False


def _open_lock_file(path: Path) -> IO[str]:
    try:
        return open(path, "a+", encoding="utf-8")  # NFS grants a shared lock only on a readable file
    except OSError as error:
        raise RunFolderError(
            f"The run folder cannot be locked: {error.strerror}.",
            field="run.folder",
            found=str(path),
            expected="a file that can be created or written",
            next_step="Set run.folder to another path, or change its permissions.",
        ) from error


def _acquire(handle: IO[str], path: Path, operation: int, wait_s: float) -> None:
    end_s = time.monotonic() + wait_s
    while True:
        try:
            fcntl.flock(handle, operation | fcntl.LOCK_NB)
            return
        except BlockingIOError as error:
            if time.monotonic() >= end_s:
                raise _already_locked_error(path) from error
        except OSError as error:
            LOG.warning("Cannot lock %s (%s), so a second job in this folder would go undetected", path.parent, error)
            return
        time.sleep(POLL_S)


def _already_locked_error(path: Path) -> RunFolderError:
    return RunFolderError(
        "Another job is using this run folder.",
        field="run.folder",
        found=str(path.parent),
        expected="a folder that no running job uses",
        next_step="Wait for that job to finish or stop it, then resume.",
    )
