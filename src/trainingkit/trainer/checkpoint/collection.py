"""Bring together the shards of a model that spans several disks.

LoRA's adapters are small, so every disk gets all of them and their optimizer states with each snapshot. Any host can
then export the model, and any machine can replace a lost one. Otherwise only the final weights are sent, to rank 0.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Sequence

from trainingkit.core import decisions
from trainingkit.recovery import layout
from trainingkit.recovery.diskspace import NotWritten
from trainingkit.recovery.locate import locate
from trainingkit.recovery.manifest import FROZEN, MODEL, STATE
from trainingkit.recovery.snapshots import Snapshots
from trainingkit.trainer.session.session import Session


class ShardCollector:
    """Copies shards between the disks of a running job. All ranks must call its methods together.

    Args:
        has_adapters: Whether the snapshots omit a frozen base model.
    """

    def __init__(
        self, session: Session, snapshots: Snapshots, notify: Callable[[str, str], None], *, has_adapters: bool
    ) -> None:
        self._session = session
        self._snapshots = snapshots
        self._notify = notify
        self._has_adapters = has_adapters
        self._problem = self._reported = ""

    def share_adapters(self, step: int, *, shows_progress: bool = True) -> None:
        """Complete a LoRA snapshot on every disk. The writer thread may call this."""
        if self._has_adapters:
            self._copy(step, (MODEL, FROZEN, STATE), "Copying the adapters" if shows_progress else "")

    def announce_pending(self) -> None:
        """Explain the wait for a snapshot that is still being written in the background."""
        if self._has_adapters and self._snapshots.writing:
            self._notify("snapshot", "Waiting until every host has all adapters of the last snapshot.")

    def collect_weights(self, step: int) -> None:
        """Copy a finished run's weight shards to rank 0's disk, and record their location in the decision log."""
        session = self._session
        kinds = (MODEL, FROZEN) if session.rank == 0 else ()
        if not self._has_adapters and self._copy(step, kinds, "Copying the final weights") and session.rank == 0:
            place = f"{socket.gethostname()} in {session.run.root.absolute()}"
            session.record_decision(step, decisions.COLLECTED, place, "each disk had only its own shards")

    def report_problem(self) -> None:
        """Say once that a disk could not take the other hosts' shards."""
        if self._problem and not self._reported:
            self._reported = self._problem
            self._notify("snapshot", self._problem)

    def _copy(self, step: int, kinds: Sequence[str], label: str) -> bool:
        """Fetch these kinds of files to this rank's disk, and return whether all ranks have succeeded."""
        target = self._snapshots.target
        snapshot, _ = locate(target, lambda _event, _text: None, step=step)
        if snapshot is None:
            return False
        try:
            snapshot.fetch({name for name in snapshot.common_files() if name.startswith(tuple(kinds))}, label=label)
        except NotWritten as error:
            self._problem = (
                f"Step {step} is saved, but a disk could not take the other hosts' shards. Found: {error.found}. "
                f"Expected: {error.expected}."
            )
            with contextlib.suppress(OSError):
                if target.disks.is_leader:
                    layout.discard(target.folder, step)
            return False
        return True


def spans_disks(session: Session) -> bool:
    """Return whether some disk has no whole replica of a model-parallel run."""
    if session.mesh is None:
        return False
    disks, size = session.disks, session.world_size // session.mesh.degrees.replicate
    return any(len({rank % size for rank in disks.ranks_with(leader)}) < size for leader in disks.leaders)
