"""Number a new attempt, and remove the outcomes of the previous one.

Earlier attempts have left files for each of their ranks. The ranks that share a disk divide those among them and read
only their ends, so that no rank waits for another, however large the job or long its history.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch.distributed as dist

from trainingkit.cluster.disks import Disks
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.core import records
from trainingkit.core.runfolder import RunFolder, list_ranks
from trainingkit.recovery.journal.segments import rank_slots


def begin_attempt(folder: RunFolder, disks: Disks, group: dist.ProcessGroup | None) -> int:
    """Clear the outcomes, and return the new attempt's number. All ranks must call this.

    The number is higher than any in the metrics records or the journal, as a crash can lose either.
    """
    ranks = _divide_earlier_ranks(folder, disks, group)
    clear_outcomes(folder, disks, ranks)
    latest = 0
    for rank in ranks:
        journaled = [slot.attempt for slot in rank_slots(folder.journal, rank)]
        latest = max(latest, records.last_attempt(folder.metrics(rank)), *journaled)
    return 1 + _maximum(latest, group)


def clear_outcomes(folder: RunFolder, disks: Disks, ranks: Iterable[int] | None = None) -> None:
    """Remove this rank's outcome file, and those that no rank on this disk would replace.

    Args:
        ranks: The files that this rank is responsible for. By default, the disk's leader takes all.
    """
    folder.outcome(disks.rank).unlink(missing_ok=True)
    if ranks is None:
        ranks = list_ranks(folder.outcomes_folder, ".json") if disks.is_leader else ()
    for rank in set(ranks).difference(disks.local_ranks):
        folder.outcome(rank).unlink(missing_ok=True)


def _divide_earlier_ranks(folder: RunFolder, disks: Disks, group: dist.ProcessGroup | None) -> list[int]:
    """Return the ranks whose files this rank looks after. Only the disk's leader lists the folders."""
    listed: set[int] = set()
    if disks.is_leader:
        listed.update(list_ranks(folder.metrics_folder, ".jsonl"))
        listed.update(list_ranks(folder.outcomes_folder, ".json"))
        listed.update(list_ranks(folder.journal, ""))
    count = max(len(disks.leader_of), _maximum(len(listed), group))
    local_ranks = disks.local_ranks
    share = range(local_ranks.index(disks.rank), count, len(local_ranks))
    # A number is beyond the count only if the files of lower ranks are missing.
    return [*share, *(rank for rank in listed if rank >= count)]


def _maximum(value: int, group: dist.ProcessGroup | None) -> int:
    return value if group is None else int(max_over_ranks(group, value)[0])
