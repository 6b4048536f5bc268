"""List a run's snapshots and journal segments, and the steps that can be recovered from them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from trainingkit.core.errors import CheckpointError
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import jsonstate
from trainingkit.recovery.find_snapshots import Found, find
from trainingkit.recovery.journal.coverage import Base, Cover, cover, until
from trainingkit.recovery.journal.segments import Scan, scan, slots
from trainingkit.recovery.memory import steps_in_memory
from trainingkit.recovery.writing import rank_file

MARK = "journal"
"""The key in a snapshot's state that identifies the run and attempt that wrote it."""


@dataclass(frozen=True)
class Lead:
    """A snapshot and the journal steps that can be replayed after it.

    Args:
        base: None if the snapshot is not intact or was taken with the journal off. Its world size is that of the last
            attempt to write a journal after the snapshot, and may differ from the snapshot's.
    """

    found: Found
    base: Base | None
    covered: Cover

    @property
    def end(self) -> int:
        """The last step that can be reached from here."""
        return self.covered.end or self.found.step

    def reaches(self, step: int) -> bool:
        """Return whether a replay from this snapshot can end at `step`."""
        return step == (until(self.covered, step).end or self.found.step)


@dataclass(frozen=True)
class Survey:
    """The snapshots and journal segments in a run folder.

    Args:
        leads: The snapshots with their replayable steps, newest first.
        in_memory: The steps of the snapshots in this host's memory, including incomplete ones.
    """

    leads: tuple[Lead, ...]
    scans: tuple[Scan, ...]
    in_memory: tuple[int, ...] = ()

    @property
    def newest(self) -> Lead | None:
        """The snapshot from which the run would resume, or None if none is intact."""
        return next((lead for lead in self.leads if lead.found.problem is None), None)

    def reach(self) -> list[tuple[int, int]]:
        """Return the recoverable steps as ascending (first, last) ranges."""
        leads = [lead for lead in self.leads if lead.found.problem is None]
        replayed = {each.step for lead in leads for each in lead.covered.steps if each.ends}
        ranges: list[tuple[int, int]] = []
        for step in sorted(replayed | {lead.found.step for lead in leads}):
            if ranges and step == ranges[-1][1] + 1:
                ranges[-1] = (ranges[-1][0], step)
            else:
                ranges.append((step, step))
        return ranges


def survey(run: RunFolder) -> Survey:
    """Verify every snapshot and journal segment of a run, without modifying anything."""
    scans = tuple(scan(slot) for slot in slots(run.journal))
    leads = tuple(_find_replay(found, scans) for found in find(run.snapshots))
    return Survey(leads, scans, tuple(steps_in_memory(run.snapshots)))


def _find_replay(found: Found, scans: Sequence[Scan]) -> Lead:
    base = base_in(found.path, found.step, found.world_size) if found.problem is None else None
    if base is None:
        return Lead(found, None, Cover((), None, None, ()))
    return max(
        (Lead(found, each, cover(each, scans)) for each in _bases_per_world_size(base, scans)), key=_last_attempt
    )


def _bases_per_world_size(base: Base, scans: Sequence[Scan]) -> list[Base]:
    """Return `base` for each world size that has written a journal, starting with the snapshot's own."""
    sizes = {scan.origin.world_size for scan in scans if scan.origin is not None and scan.origin.run == base.run}
    return [base, *(replace(base, world_size=size) for size in sorted(sizes - {base.world_size}))]


def _last_attempt(lead: Lead) -> int:
    return lead.covered.attempt or 0


def base_in(snapshot: Path, step: int, world_size: int | None) -> Base | None:
    """Identify the snapshot that journal segments must follow. Return None if it was taken with the journal off."""
    try:
        state = jsonstate.loads((snapshot / rank_file(0)).read_bytes(), where=rank_file(0))
    except (OSError, CheckpointError):
        return None
    mark = state.get(MARK)
    return Base(mark["run"], mark["attempt"], step, world_size or 1) if mark else None
