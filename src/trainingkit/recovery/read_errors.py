"""Tell a file that cannot be read now from one that is missing or corrupt.

A network disk may fail one request and serve the next. Such an error says nothing about the file, so it never justifies
deleting a snapshot or using an older one.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from trainingkit.core.errors import CheckpointError
from trainingkit.recovery.heartbeat import keep_alive

RETRY_DELAYS_S = (0.1, 0.5, 2.0)
ABSENT = (FileNotFoundError, NotADirectoryError, IsADirectoryError)
"""The errors with which a working disk answers that there is no such file."""


def retrying[T](read: Callable[[], T]) -> T:
    """Call `read`, and repeat it after an OSError that may pass. The last attempt raises its error."""
    for delay_s in RETRY_DELAYS_S:
        try:
            return read()
        except (*ABSENT, PermissionError):
            raise
        except OSError:
            keep_alive()
            time.sleep(delay_s)
    return read()


def unreadable_error(snapshot: Path, problem: str) -> CheckpointError:
    """Build the error for a snapshot that is needed and may be intact, but cannot be read."""
    return CheckpointError(
        f"The snapshot {snapshot.name} cannot be read at the moment, so no older one is used in its place.",
        field="snapshots",
        found=problem,
        next_step=f"Check the disk and its permissions, and repeat the command. To give this snapshot up, move "
        f"{snapshot} to another folder.",
    )
