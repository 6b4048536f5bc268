"""Apply `snapshot.staging` on one rank, and tell the user when it makes training wait for the disk."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable

from trainingkit.cluster.machine import staging_limit
from trainingkit.core.units import format_bytes, format_seconds
from trainingkit.device import is_gpu
from trainingkit.trainer.setup.session import Session


class StagingLimit:
    """This rank's limit on staged bytes.

    Args:
        setting: The value of `snapshot.staging`.
        budgeted: Whether `memory.budget` is set.
        notify: Called with (event, text) for the notice.
    """

    def __init__(self, session: Session, setting: str, *, budgeted: bool, notify: Callable[[str, str], None]) -> None:
        self._session = session
        self._setting = setting
        self._budgeted = budgeted
        self._notify = notify
        self._reported = False

    @functools.cached_property
    def bytes(self) -> int:
        """The limit. Free memory is measured at first use, when training has allocated its own."""
        on_gpu, local_ranks = is_gpu(self._session.device), self._session.place.local_world_size
        return staging_limit(self._setting, on_gpu=on_gpu, budgeted=self._budgeted, local_ranks=local_ranks)

    def report(self, needed_bytes: int, blocked_s: float) -> None:
        """Report the first snapshot that exceeded the limit."""
        if self._reported or needed_bytes <= self.bytes:
            return
        self._reported = True
        enough_mb = math.ceil(1.1 * needed_bytes / 1e6)  # other ranks may write a little more
        self._notify(
            "snapshot",
            f"Training waited {format_seconds(blocked_s)} for the disk: this worker writes "
            f"{format_bytes(needed_bytes)} per snapshot and may stage {format_bytes(self.bytes)} in memory. "
            f"If memory allows, set snapshot.staging = '{enough_mb}MB' to write in the background.",
        )
