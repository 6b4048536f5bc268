"""Remove the journal segments that no remaining snapshot needs.

Each rank removes its own when it starts a new segment. A disk's leader removes those of all ranks: it prunes the
snapshots, so only it knows for certain which remain, and ranks that have left the job cannot clean up.
"""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

from trainingkit.core.logging import LOG
from trainingkit.recovery.journal.segments import Origin, Slot, slots


def find_unneeded_segments(journal: Path, origin: Origin, *, oldest_step: int, leader: int = 0) -> list[Slot]:
    """Return the segments that no kept snapshot needs, among those that `origin.rank` is responsible for.

    A segment is obsolete once the next segment of the same rank and attempt starts at a step that every snapshot has
    reached. All segments of an attempt are obsolete once every snapshot is newer than the start of a later attempt.
    Until then, they may hold steps that the later attempt did not replay.

    Args:
        oldest_step: The step of the oldest kept snapshot.
        leader: The leader of this disk.
    """
    found = slots(journal)
    followed = {
        slot
        for slot, after in pairwise(found)
        if (slot.rank, slot.attempt) == (after.rank, after.attempt) and after.first_step - 1 <= oldest_step
    }
    newest = max((slot.attempt for slot in found if slot.first_step - 1 < oldest_step), default=0)
    return [
        slot for slot in found if origin.rank in (leader, slot.rank) and (slot in followed or slot.attempt < newest)
    ]


def remove(gone: list[Slot]) -> None:
    """Delete segments. A segment that cannot be deleted is logged and skipped."""
    for slot in gone:
        try:
            slot.path.unlink(missing_ok=True)
        except OSError as error:
            LOG.warning("an old segment of the journal could not be removed: %s", error)
