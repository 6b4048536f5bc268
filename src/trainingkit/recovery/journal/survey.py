"""Find out which steps a run's snapshots and journal segments can recover.

`survey` examines one run folder. `JournalScan` reads a journal whose segments are spread over the disks of a running
job. Each disk's leader records the messages of all ranks, so a replay normally needs only the record headers of other
disks. Segment files are copied only to a disk that has lost its own, or whose ranks have changed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch.distributed import ProcessGroup

from trainingkit.cluster.disks import Disks
from trainingkit.core.errors import CheckpointError
from trainingkit.core.runfolder import RunFolder, list_ranks
from trainingkit.recovery import jsonstate
from trainingkit.recovery.all_ranks import any_rank, on_all_ranks, run_together
from trainingkit.recovery.file_copies import copy_from_peers
from trainingkit.recovery.in_memory import steps_in_memory
from trainingkit.recovery.journal.coverage import NO_COVERAGE, Base, Coverage, cover, until
from trainingkit.recovery.journal.segments import Entry, Scan, rank_folder, rank_slots, scan, slots
from trainingkit.recovery.layout import SnapshotStatus, find
from trainingkit.recovery.writing import rank_file

MARK = "journal"
"""The key in a snapshot's state that identifies the run and attempt that wrote it."""

_SCANNING = "scanning the journal"


@dataclass(frozen=True)
class RecoveryPoint:
    """A snapshot and the journal steps that can be replayed after it.

    Args:
        base: None if the snapshot is not intact or was taken with the journal off. Its world size is that of the last
            attempt to write a journal after the snapshot, and may differ from the snapshot's.
    """

    found: SnapshotStatus
    base: Base | None
    covered: Coverage

    @property
    def end(self) -> int:
        """The last step that can be recovered from this snapshot and the journal."""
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

    leads: tuple[RecoveryPoint, ...]
    scans: tuple[Scan, ...]
    in_memory: tuple[int, ...] = ()

    @property
    def newest(self) -> RecoveryPoint | None:
        """The snapshot from which the run would resume, or None if none is intact."""
        return next((point for point in self.leads if point.found.problem is None), None)

    def reach(self) -> list[tuple[int, int]]:
        """Return the recoverable steps as ascending (first, last) ranges."""
        points = [point for point in self.leads if point.found.problem is None]
        replayed = {each.step for point in points for each in point.covered.steps if each.ends}
        ranges: list[tuple[int, int]] = []
        for step in sorted(replayed | {point.found.step for point in points}):
            if ranges and step == ranges[-1][1] + 1:
                ranges[-1] = (ranges[-1][0], step)
            else:
                ranges.append((step, step))
        return ranges


def survey(run: RunFolder, snapshots: Sequence[SnapshotStatus] | None = None) -> Survey:
    """Verify every snapshot and journal segment of a run, without modifying anything.

    Args:
        snapshots: The result of `find`, if the caller has verified them already.
    """
    snapshots = find(run.snapshots) if snapshots is None else snapshots
    scans = tuple(scan(slot) for slot in slots(run.journal))
    points = tuple(_find_recovery_point(status, scans) for status in snapshots)
    return Survey(points, scans, tuple(steps_in_memory(run.snapshots)))


def _find_recovery_point(status: SnapshotStatus, scans: Sequence[Scan]) -> RecoveryPoint:
    base = _replay_base(status.path, status.step, status.world_size) if status.problem is None else None
    if base is None:
        return RecoveryPoint(status, None, NO_COVERAGE)
    # The run may have resumed from this snapshot with other world sizes. Its own comes first, and wins a tie.
    sizes = {scan.origin.world_size for scan in scans if scan.origin is not None and scan.origin.run == base.run}
    bases = [base, *(replace(base, world_size=size) for size in sorted(sizes - {base.world_size}))]
    points = [RecoveryPoint(status, each, cover(each, scans)) for each in bases]
    return max(points, key=lambda point: point.covered.attempt or 0)


def journal_base(step: int, state: Mapping[str, Any], world_size: int) -> Base | None:
    """Identify the snapshot that journal segments must follow. Return None if it was taken with the journal off."""
    mark = state.get(MARK)
    return Base(mark["run"], mark["attempt"], step, world_size) if mark else None


def _replay_base(snapshot: Path, step: int, world_size: int | None) -> Base | None:
    """Read the `journal_base` of a stored snapshot. Return None if its state is unreadable."""
    try:
        state = jsonstate.loads((snapshot / rank_file(0)).read_bytes(), where=rank_file(0))
    except OSError, CheckpointError:
        return None
    return journal_base(step, state, world_size or 1)


def _is_newer_or_damaged(segment: Scan, step: int) -> bool:
    last_step = segment.slot.first_step - 1 + len(segment.entries)
    return last_step > step or (segment.problem is not None and not segment.cut)


class JournalScan:
    """The segments of the attempt of `base` and of later ones on all disks. All ranks must construct it together.

    Attributes:
        scans: The longest copy of each segment, with the path that it has or would have on this rank's disk. It is
            empty if all segments are intact and end at the snapshot, as after a stop.
        has_segments: Whether any segment belongs to the run of `base`.
    """

    def __init__(self, journal: Path, disks: Disks, group: ProcessGroup | None, base: Base) -> None:
        self._journal = journal
        self._disks = disks
        self._group = group
        local = disks.local_ranks

        def scan_share() -> list[Scan]:
            ranks = list_ranks(journal, "")[local.index(disks.rank) :: len(local)]
            return [scan(slot) for rank in ranks for slot in rank_slots(journal, rank) if slot.attempt >= base.attempt]

        own = run_together(group, scan_share, doing=_SCANNING)
        has_segments = any(each.origin is not None and each.origin.run == base.run for each in own)
        self.has_segments = any_rank(group, has_segments, doing=_SCANNING)
        # The headers of all ranks' records are needed only to replay steps or to report damage.
        is_needed = any_rank(group, any(_is_newer_or_damaged(each, base.step) for each in own), doing=_SCANNING)
        shares = on_all_ranks(group, lambda: own, doing=_SCANNING) if is_needed else []
        copies: dict[Path, dict[int, Scan]] = {}
        for rank, share in enumerate(shares):
            for scanned in map(self._with_local_path, share):
                copies.setdefault(scanned.slot.path, {})[disks.leader_of[rank]] = scanned
        longest = {path: max(each.values(), key=lambda scanned: len(scanned.entries)) for path, each in copies.items()}
        self._holders = {
            path: [leader for leader, scanned in each.items() if len(scanned.entries) == len(longest[path].entries)]
            for path, each in copies.items()
        }
        self.scans = sorted(longest.values(), key=lambda scanned: (scanned.slot.rank, scanned.slot.path))

    def fetch(self, coverage: Coverage) -> Coverage:
        """Copy the segments that this disk needs for a replay. All ranks must call this.

        Returns:
            `coverage`, listing only the blobs that can be read from this disk.
        """
        disks = self._disks
        if disks.shared or self._group is None:
            return coverage
        present = {path for path, leaders in self._holders.items() if disks.leader in leaders}
        needed = self._select_needed_segments(coverage, present)
        wanted = {self._relpath(path): self._holders[path][0] for path in sorted(needed - present) if disks.is_leader}
        offered = {self._relpath(path): path for path in present}
        copy_from_peers(self._group, wanted, offered, self._journal, label="Copying the journal")

        def readable(entry: Entry) -> Entry:
            return entry if entry.path in needed else replace(entry, blobs={})

        steps = (replace(step, entries={r: readable(e) for r, e in step.entries.items()}) for step in coverage.steps)
        return replace(coverage, steps=tuple(steps))

    def _select_needed_segments(self, coverage: Coverage, present: set[Path]) -> set[Path]:
        """Return the segments that this disk needs for a replay, including those that are already `present`."""
        needed = set(present)
        for step in coverage.steps:
            needed |= {step.entries[rank].path for rank in self._disks.local_ranks if rank in step.entries}
            for position in {rank % step.replica_ranks for rank in self._disks.local_ranks}:
                entries = step.shard_of(position).entries.values()
                blobs = {name for entry in entries if entry.path in needed for name in entry.blobs}
                for entry in entries:
                    if any(name not in blobs and not name.startswith("random/") for name in entry.blobs):
                        needed.add(entry.path)
                        blobs.update(entry.blobs)
        return needed

    def _relpath(self, path: Path) -> str:
        return str(path.relative_to(self._journal))

    def _with_local_path(self, scanned: Scan) -> Scan:
        path = rank_folder(self._journal, int(scanned.slot.rank)) / scanned.slot.path.name
        entries = tuple(replace(entry, path=path) for entry in scanned.entries)
        return replace(scanned, slot=replace(scanned.slot, path=path), entries=entries)
