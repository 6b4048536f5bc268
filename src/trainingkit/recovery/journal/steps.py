"""Delta-encode the state of each step, and reconstruct steps from the records of all ranks.

Most state changes little between steps, so a record holds only the difference from the previous one. A difference has
the form {"set": {...}, "in": {...}}. "set" holds the values to replace, and "in" holds the differences of nested
mappings by key. A mapping from which a key was removed is written in full.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from trainingkit.recovery.journal.segments import Entry, Scan

State = Mapping[str, Any]

_ABSENT = object()


def differing(before: State, now: State) -> dict[str, Any]:
    """Return the difference for which `patched(before, difference)` equals `now`.

    All keys must be strings. The top level is a fixed set of parts, so none of its keys may be removed.
    """
    assert before.keys() <= now.keys()
    replaced: dict[str, Any] = {}
    nested: dict[str, Any] = {}
    for name, value in now.items():
        old = before.get(name, _ABSENT)
        if type(old) is type(value) and old == value:
            continue
        if _can_diff(old, value):
            nested[name] = differing(old, value)
        else:
            replaced[name] = value
    return {key: part for key, part in (("set", replaced), ("in", nested)) if part}


def patched(before: State, difference: State) -> dict[str, Any]:
    """Return the state with a difference applied, without modifying `before`."""
    state = {**before, **difference.get("set", {})}
    for name, inner in difference.get("in", {}).items():
        state[name] = patched(state[name], inner)
    return state


def _can_diff(old: Any, value: Any) -> bool:
    both = isinstance(old, dict) and isinstance(value, dict)
    return both and old.keys() <= value.keys() and all(type(name) is str for name in value)


@dataclass(frozen=True)
class Step:
    """One complete step.

    If a replica spans several ranks, only the ranks that hold the same shard have the same messages and values. Read
    those from `shard_of`.

    Args:
        shared: The state after the step that is equal on all ranks.
        attempt: The attempt that ran the step.
        own: The per-rank state after the step, for each rank whose record exists.
        numbers: Values that describe only this step. They are equal on all ranks.
        entries: Each rank's record.
        replica_ranks: The ranks of one replica.
        shared_by_rank: The value of `shared` in each rank's record.
    """

    step: int
    attempt: int
    numbers: Mapping[str, Any]
    shared: Mapping[str, Any]
    own: Mapping[int, Mapping[str, Any]]
    entries: Mapping[int, Entry]
    replica_ranks: int = field(default=1, kw_only=True)
    shared_by_rank: Mapping[int, Mapping[str, Any]] = field(default_factory=dict, kw_only=True)

    def shard_of(self, rank: int) -> Step:
        """Return the step as the ranks with the same shard as `rank` have recorded it. One of them must have."""
        if self.replica_ranks == 1:
            return self
        peers = [peer for peer in self.entries if (peer - rank) % self.replica_ranks == 0]
        return Step(
            self.step,
            self.attempt,
            self.entries[peers[0]].head["numbers"],
            self.shared_by_rank[peers[0]],
            {peer: self.own[peer] for peer in peers},
            {peer: self.entries[peer] for peer in peers},
        )

    @property
    def ends(self) -> bool:
        """Whether a replay can end at this step. With local steps, the step must have completed a sync round."""
        return bool(self.numbers.get("ends", True))

    def blob(self, name: str) -> bytes | None:
        """Read a blob from the first rank that has it, or return None."""
        entry = self._first_entries.get(name)
        return None if entry is None else entry.blob(name)

    @cached_property
    def _first_entries(self) -> dict[str, Entry]:
        return {name: entry for entry in reversed(list(self.entries.values())) for name in entry.blobs}


def row_name(bucket: int, row: int) -> str:
    """Return the blob name of one replica's message for one bucket."""
    return f"row/{bucket}/{row}"


@dataclass(frozen=True)
class RankRecord:
    """One rank's journal entry for a step, with the shared and the per-rank loop state after that step."""

    entry: Entry
    shared: dict[str, Any]
    own: dict[str, Any]


def rank_records(base_step: int, scans: Sequence[Scan]) -> dict[int, RankRecord]:
    """Return one rank's records after `base_step`, each with the state accumulated from the deltas."""
    records: dict[int, RankRecord] = {}
    for scan in sorted(scans, key=lambda scan: scan.slot.first_step):
        shared: dict[str, Any] = {}
        own: dict[str, Any] = {}
        for entry in scan.entries:
            shared = patched(shared, entry.head["shared"])
            own = patched(own, entry.head["own"])
            if entry.step > base_step:
                records[entry.step] = RankRecord(entry, shared, own)
    return records


def step_at(
    number: int, attempt: int, records_by_rank: Mapping[int, Mapping[int, RankRecord]], replica_ranks: int = 1
) -> Step | None:
    """Combine all ranks' records of one step, or return None if there are none.

    Args:
        records_by_rank: The records, indexed by rank and then by step.
    """
    records = {rank: by_step[number] for rank, by_step in records_by_rank.items() if number in by_step}
    if not records:
        return None
    first = next(iter(records.values()))
    return Step(
        number,
        attempt,
        first.entry.head["numbers"],
        first.shared,
        {rank: record.own for rank, record in records.items()},
        {rank: record.entry for rank, record in records.items()},
        replica_ranks=replica_ranks,
        shared_by_rank={rank: record.shared for rank, record in records.items()},
    )


def find_replay_obstacle(step: Step, world_size: int) -> str | None:
    """Return why a step cannot be replayed, or None if it can."""
    recorded = {rank % step.replica_ranks for rank in step.entries}
    for position in range(step.replica_ranks):
        if position not in recorded:
            return f"no rank with the shard of rank {position} has a record of step {step.step}"
        shard = step.shard_of(position)
        if obstacle := _find_shard_obstacle(shard, range(position, world_size, step.replica_ranks)):
            return obstacle
        if (shard.ends, shard.numbers["committed"]) != (step.ends, step.numbers["committed"]):
            return f"the ranks of a replica ended step {step.step} differently"
    return None


def _find_shard_obstacle(step: Step, ranks: Sequence[int]) -> str | None:
    if step.numbers["committed"] and not step.shared["covered"]:
        return f"step {step.step} used an exchange that the journal does not record"
    if step.numbers.get("written"):
        return f"the script changed the weights before step {step.step}"
    setting = step.shared.get("unrecorded")
    if step.numbers["committed"] and setting is not None:
        return f"step {step.step} was taken with a setting of the optimizer that the journal could not keep: {setting}"
    for rank, entry in step.entries.items():
        if entry.head["numbers"] != step.numbers:
            return f"rank {rank}'s record of step {step.step} differs from that of rank {next(iter(step.entries))}"
    return _find_missing_message(step, ranks) if step.numbers["committed"] else None


def _find_missing_message(step: Step, ranks: Sequence[int]) -> str | None:
    blob_names = {name for entry in step.entries.values() for name in entry.blobs}
    for bucket in range(len(step.shared["buckets"])):
        for row, rank in enumerate(ranks):
            if row_name(bucket, row) not in blob_names:
                return f"the message of rank {rank} for step {step.step} is in no file"
    return None
