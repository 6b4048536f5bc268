"""Make file operations fail as on a network disk, or end a piece of code as a kill would.

Python's audit events intercept the real operations, so the code under test is not patched. Only its waits are removed.
"""

import contextlib
import errno
import functools
import itertools
import math
import os
import sys
from collections.abc import Callable, Iterator
from unittest import mock

from trainingkit.recovery import read_errors

_READS = ("open", "os.listdir", "os.scandir")
_CHANGES = ("os.rename", "os.remove", "os.rmdir", "os.mkdir")
_faults: list[Callable[[str, str], None]] = []


class Killed(BaseException):
    """Ends the code under test. All its later changes fail too, so that it cannot tidy up."""


@functools.cache
def _install() -> None:
    def hook(event: str, arguments: tuple) -> None:
        if _faults and event in (*_READS, *_CHANGES):
            for fault in _faults:
                fault(event, str(arguments[0]))

    sys.addaudithook(hook)


@contextlib.contextmanager
def _injected(fault: Callable[[str, str], None]) -> Iterator[None]:
    _install()
    _faults.append(fault)
    try:
        yield
    finally:
        _faults.remove(fault)


@contextlib.contextmanager
def failing_reads(part_of_path: str, *, times: float = math.inf, after: int = 0) -> Iterator[None]:
    """Let opening or listing the matching paths fail with EIO, `times` times and after `after` successes."""
    counter = itertools.count()

    def fail(event: str, path: str) -> None:
        if event in _READS and part_of_path in path and after <= next(counter) < after + times:
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)

    no_waits = (0.0,) * len(read_errors.RETRY_DELAYS_S)
    with mock.patch.object(read_errors, "RETRY_DELAYS_S", no_waits), _injected(fail):
        yield


@contextlib.contextmanager
def killed_after(changes: int, part_of_path: str) -> Iterator[None]:
    """Let only this many renames, deletions and new folders succeed among the matching paths."""
    counter = itertools.count()

    def kill(event: str, path: str) -> None:
        if event in _CHANGES and part_of_path in path and next(counter) >= changes:
            raise Killed

    with contextlib.suppress(Killed), _injected(kill):
        yield
