"""Give all members of a new roster the state of the most advanced one.

Members that are at the same step only compare a digest. One that is behind replays the messages that it has missed, if
the source still has them. Whatever differs after that is sent, so the result never depends on the replay.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch.distributed import ProcessGroup

from trainingkit.cluster.messages import all_gather_json
from trainingkit.core.errors import ClusterError
from trainingkit.core.logging import LOG
from trainingkit.trainer.checkpoint.extra_state import PLAIN, TENSORS
from trainingkit.trainer.membership.backlog import Backlog, Entry
from trainingkit.trainer.membership.progress import Progress
from trainingkit.trainer.membership.replica import Replica, state_digest
from trainingkit.trainer.membership.transfer import send_value, tensor_bytes

LABEL = "Copying the training state"


class _MemberProgress(NamedTuple):
    is_current: bool
    step: int
    operations: int
    takes_local_steps: bool
    landed: int
    cursor: Sequence[Any]
    is_new: bool


@dataclass(frozen=True)
class Merged:
    """The result of a merge.

    Args:
        lead: The most advanced member's `Progress.describe`, with its `extras`.
        steps_ahead: See `Replica.sync_state`.
        digest: Identifies this worker's shared state.
        skipped: The ranks that were a local step behind, and now skip that batch.
    """

    lead: Mapping[str, Any]
    steps_ahead: int
    digest: str
    skipped: list[int]


def merge(
    replica: Replica, progress: Progress, backlog: Backlog, group: ProcessGroup, extras: Any, *, is_new: bool
) -> Merged:
    """Bring this worker up to date. All members must call this. If it is interrupted, it can be called again.

    Args:
        extras: JSON values that all members take from the most advanced one.
        is_new: Whether this worker has never been a member, and therefore lacks the state of callbacks and `kit.keep`.

    Raises:
        ClusterError: If no member has the training state.
        PeerLost: If a member is lost.
    """
    state, rank = replica.state, group.rank()
    own = _MemberProgress(
        progress.is_current,
        progress.step,
        len(progress.results),
        replica.takes_local_steps,
        replica.landed,
        replica.cursor(),
        is_new,
    )
    standings = [_MemberProgress(*each) for each in all_gather_json(own, group)]
    leader, source = _choose(standings)
    lead = send_value(progress.describe(state) | {"extras": extras} if rank == leader else None, group, source=leader)
    for receiver, standing in enumerate(standings):
        if receiver != source and list(standing.cursor) != list(standings[source].cursor):
            state_bytes = tensor_bytes(replica.shared().tensors) if rank == source else 0
            entries = backlog.since(standing.cursor, max_bytes=state_bytes) if rank == source else None
            entries = send_value(entries, group, source=source, receivers=[receiver], label=LABEL)
            if rank == receiver and entries and catch_up(replica, entries) and state.step == lead["step"]:
                progress.follow(state, lead)  # the source may be lost before the rest is compared
    if not own.is_current or (own.step != lead["step"] and not own.takes_local_steps):
        replica.forget_own_work()
    digest = _copy_differences(replica, group, source)
    progress.follow(state, lead)
    if own.cursor != replica.cursor():
        backlog.clear()
    for receiver in (each for each, standing in enumerate(standings) if standing.is_new or not standing.is_current):
        kept = send_value(state.kept_tensors(), group, source=leader, receivers=[receiver], label=LABEL)
        if rank == receiver:
            state.kept.load({PLAIN: lead["kept"], TENSORS: kept})
    progress.is_current, replica.landed = True, standings[source].landed
    behind = [index for index, each in enumerate(standings) if each.is_current and each.step < lead["step"]]
    skipped = behind if replica.takes_local_steps else []
    return Merged(lead, lead["step"] - standings[source].step, digest, skipped)


def catch_up(replica: Replica, entries: Sequence[Entry]) -> bool:
    """Replay received entries, and return whether that worked. If not, the tensors will be sent instead."""
    replica.received_bytes += sum(tensor_bytes(entry.get("blobs") or entry.get("rows")) for entry in entries)
    try:
        replica.replay(entries)
    except Exception:
        LOG.warning("the missed messages could not be replayed, so the state is copied instead", exc_info=True)
        return False
    return True


def _choose(standings: Sequence[_MemberProgress]) -> tuple[int, int]:
    """Return the rank whose loop is furthest, and the rank with the newest shared state."""
    current = {rank: each for rank, each in enumerate(standings) if each.is_current}
    if not current:
        raise ClusterError(
            "All workers that had the training state were lost while this one was joining.",
            next_step="Continue with `trainingkit resume` on one of the other hosts.",
        )
    leader = max(current, key=lambda rank: (current[rank].step, current[rank].operations))
    if all(each.takes_local_steps for each in current.values()):
        return leader, max(current, key=lambda rank: (current[rank].landed, current[rank].step))
    return leader, max(current, key=lambda rank: (current[rank].step, not current[rank].takes_local_steps))


def _copy_differences(replica: Replica, group: ProcessGroup, source: int) -> str:
    """Load the source's shared state, receiving only the tensors that differ. Return the digest of the result."""
    rank, request = group.rank(), replica.request()
    summaries = all_gather_json([state_digest(request["digests"]), replica.has_optimizer], group)
    shared = replica.shared()
    outline = send_value(shared.outline, group, source=source)
    received: Any = {}
    for receiver in (each for each, summary in enumerate(summaries) if summary != summaries[source]):
        wanted = send_value(request, group, source=receiver, receivers=[source])
        missing = shared.missing_from(wanted, request["digests"]) if rank == source else None
        missing = send_value(missing, group, source=source, receivers=[receiver], label=LABEL)
        received = missing if rank == receiver else received
    replica.load(outline, received)
    replica.received_bytes += tensor_bytes(received)
    return state_digest((request if summaries[rank] == summaries[source] else replica.request())["digests"])
