"""Per-rank log files. The console is reserved for rank 0's progress and for errors."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path

LOG = logging.getLogger("trainingkit")
FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
_SAVED_STDOUT_FD: list[int] = []


class _LogFile(logging.FileHandler):
    def handleError(self, record: logging.LogRecord) -> None:
        """Drop a line that cannot be written, instead of printing a traceback for each one."""
        if not isinstance(sys.exc_info()[1], OSError):
            super().handleError(record)


def detach_from_root_logger() -> None:
    """Leave the root logger and warnings to a user's script. `to_file` then takes only TrainingKit's records."""
    LOG.propagate = False


def to_file(path: Path) -> Callable[[], None]:
    """Also send this process's log records to `path`, and return a function that undoes this.

    Lines that cannot be written, for example on a full disk, are dropped.
    """
    handler = _LogFile(path, mode="a", encoding="utf-8")
    handler.setFormatter(logging.Formatter(FORMAT))
    owns_root = LOG.propagate
    logger = logging.getLogger() if owns_root else LOG
    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    if owns_root:
        logging.captureWarnings(True)

    def undo() -> None:
        if owns_root:
            logging.captureWarnings(False)
        logger.removeHandler(handler)
        logger.setLevel(level)
        with contextlib.suppress(OSError):
            handler.close()

    return undo


def capture_output(path: Path, *, keep_stdout: bool) -> None:
    """Send this process's stderr to `path`, native output included, and its stdout too unless `keep_stdout`."""
    sys.stdout.flush()
    sys.stderr.flush()
    with open(path, "ab") as handle:
        os.dup2(handle.fileno(), 2)
        if not keep_stdout:
            _SAVED_STDOUT_FD[:] = _SAVED_STDOUT_FD or [os.dup(1)]
            os.dup2(handle.fileno(), 1)


def restore_stdout() -> None:
    """Send stdout to the console again, if `capture_output` has redirected it."""
    if _SAVED_STDOUT_FD:
        sys.stdout.flush()
        os.dup2(_SAVED_STDOUT_FD[0], 1)


def print_line(text: str) -> None:
    """Print a line and flush it, so that it also appears promptly in a pipe."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()
