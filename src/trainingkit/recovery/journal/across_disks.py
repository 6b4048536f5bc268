"""Read a journal whose segments are spread over several disks.

Each disk's leader records the messages of all ranks, so a replay normally needs only the record headers of other disks.
Segment files are copied only to a disk that has lost its own, or whose ranks have changed.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from torch.distributed import ProcessGroup

from trainingkit.cluster.disks import Disks
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.journal.coverage import Cover
from trainingkit.recovery.journal.segments import Entry, Scan, rank_folder, scan, slots
from trainingkit.recovery.peer_files import copy_from_peers

DOING = "scanning the journal"


class JournalScan:
    """The segments of `first_attempt` and later attempts on all disks. All ranks must construct it together.

    Attributes:
        scans: The longest copy of each segment, with the path that it has or would have on this rank's disk.
    """

    def __init__(self, journal: Path, disks: Disks, group: ProcessGroup | None, first_attempt: int) -> None:
        self._journal = journal
        self._disks = disks
        self._group = group
        local = disks.local_ranks

        def scan_share() -> list[Scan]:
            wanted = [slot for slot in slots(journal) if slot.attempt >= first_attempt]
            return [scan(slot) for slot in wanted[local.index(disks.rank) :: len(local)]]

        copies: dict[Path, dict[int, Scan]] = {}
        for rank, share in enumerate(on_all_ranks(group, scan_share, doing=DOING)):
            for found in map(self._with_local_path, share):
                copies.setdefault(found.slot.path, {})[disks.leader_of[rank]] = found
        longest = {path: max(each.values(), key=lambda found: len(found.entries)) for path, each in copies.items()}
        self._holders = {
            path: [leader for leader, found in each.items() if len(found.entries) == len(longest[path].entries)]
            for path, each in copies.items()
        }
        self.scans = sorted(longest.values(), key=lambda found: (found.slot.rank, found.slot.path))

    def fetch(self, covered: Cover) -> Cover:
        """Copy the segments that this disk needs for a replay. All ranks must call this.

        Returns:
            `covered`, listing only the blobs that can be read from this disk.
        """
        disks = self._disks
        if disks.shared or self._group is None:
            return covered
        present = {path for path, leaders in self._holders.items() if disks.leader in leaders}
        needed = self._select_needed_segments(covered, present)
        wanted = {self._name(path): self._holders[path][0] for path in sorted(needed - present) if disks.is_leader}
        offered = {self._name(path): path for path in present}
        copy_from_peers(self._group, wanted, offered, self._journal, label="Copying the journal")

        def readable(entry: Entry) -> Entry:
            return entry if entry.path in needed else replace(entry, blobs={})

        steps = (replace(step, entries={r: readable(e) for r, e in step.entries.items()}) for step in covered.steps)
        return replace(covered, steps=tuple(steps))

    def _select_needed_segments(self, covered: Cover, present: set[Path]) -> set[Path]:
        """Return `present`, the segments of this disk's ranks, and enough others to supply all messages and buffers."""
        needed = set(present)
        for step in covered.steps:
            needed |= {step.entries[rank].path for rank in self._disks.local_ranks if rank in step.entries}
            blobs = {name for entry in step.entries.values() if entry.path in needed for name in entry.blobs}
            for entry in step.entries.values():
                if any(name not in blobs and not name.startswith("random/") for name in entry.blobs):
                    needed.add(entry.path)
                    blobs.update(entry.blobs)
        return needed

    def _name(self, path: Path) -> str:
        return str(path.relative_to(self._journal))

    def _with_local_path(self, found: Scan) -> Scan:
        path = rank_folder(self._journal, int(found.slot.rank)) / found.slot.path.name
        entries = tuple(replace(entry, path=path) for entry in found.entries)
        return replace(found, slot=replace(found.slot, path=path), entries=entries)
