"""Report a change of members on the console and in the records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from trainingkit.cluster.membership.membership import Membership, describe, host_names
from trainingkit.cluster.membership.roster import Member, Roster
from trainingkit.core.units import format_bytes, format_seconds
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.membership.merge import Merged
from trainingkit.trainer.membership.progress import Progress
from trainingkit.trainer.membership.replica import Replica


def report_change(
    events: Dispatcher,
    membership: Membership,
    before: Roster | None,
    replica: Replica,
    merged: Merged,
    progress: Progress,
    seconds: float,
    *,
    data_per_host: bool,
) -> None:
    """Report the events "leave", "join" or "regroup". `before` is None on a worker that has just joined.

    The text is the same on all members, so that the HTML report shows it once.
    """
    now = membership.roster
    old = before.members if before else [each for each in now.members if each != membership.member]
    left, joined = [each for each in old if each not in now.members], [each for each in now.members if each not in old]
    count, step = len(now.members), progress.step
    ending = f"{count} worker{'s continue' if count > 1 else ' continues'} after step {step}."
    if merged.skipped:
        ending += f" Rank {', '.join(map(str, merged.skipped))} was one local step behind and skips that batch."
    if data_per_host and (resized := resized_hosts(old, now.members)):
        ending += f" With data.per_host, {', '.join(resized)} now repeats or skips some samples."
    detail: dict[str, Any] = {
        "world_size": count,
        "members": [member.host for member in now.members],
        "recovery_s": seconds,
        "received_bytes": replica.received_bytes,
        "replayed_steps": replica.replayed_steps,
        "samples": _samples(progress),
        "digest": merged.digest,
    }
    changes: list[tuple[str, str, dict[str, Any]]] = []
    if left and before:
        reason = "exited" if all(map(membership.has_exited, left)) else "silent"
        how = "has exited" if reason == "exited" else "does not answer and was dropped"
        changes.append(("leave", f"{describe(left, before)} {how}.", {"hosts": host_names(left), "reason": reason}))
    if joined:
        changes.append(("join", f"{describe(joined, now)} has joined.", {"hosts": host_names(joined)}))
    for event, text, more in changes or [("regroup", "The workers have reconnected.", {"hosts": []})]:
        events.defer(event, f"{text} {ending}", detail=detail | more)
    if replica.received_bytes:
        replayed = f", and replayed {replica.replayed_steps} updates" if replica.replayed_steps else ""
        received = format_bytes(replica.received_bytes)
        text = f"Rank {now.members.index(membership.member)} received {received} to catch up{replayed}."
        events.defer("catch_up", f"{text} The last part took {format_seconds(seconds)}.")


def resized_hosts(old: Sequence[Member], new: Sequence[Member]) -> list[str]:
    """Return the hosts that are members before and after a change, but with another number of workers."""
    before, after = Counter(each.host_id for each in old), Counter(each.host_id for each in new)
    return sorted({each.host for each in new if before[each.host_id] not in (0, after[each.host_id])})


def _samples(progress: Progress) -> int | None:
    """Return the position of TrainingKit's loader, which counts the samples of all ranks."""
    loader = (progress.position.get("feed") or {}).get("loader")
    return loader.get("samples") if isinstance(loader, dict) else None
