"""Determine which steps after a snapshot the journal can replay.

A step is complete if every rank's message is in some file and the ranks' records agree. Any one rank's files may be
missing or damaged, because the rank with the same shard in the next replica stores the same messages.

An attempt that resumed at step R records that, and its steps are replayed after the previous attempt's steps up to R.
The steps since a snapshot therefore stay recoverable however often the run fails.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from trainingkit.core.errors import CheckpointError
from trainingkit.recovery.journal.segments import Scan
from trainingkit.recovery.journal.steps import RankRecord, Step, find_replay_obstacle, rank_records, step_at
from trainingkit.recovery.journal.writer import QUEUE_STEPS

LAG_STEPS = QUEUE_STEPS + 1
"""How far an undamaged journal can lag behind another rank's: the writer's queue plus the step in progress.

Within this lag, the replay ends where the shortest journal ends. A rank has lost records if its journal is shorter
still, is damaged, or lacks the newest segment (see `JournalWriter.begin`). The replay then continues without them.
"""


@dataclass(frozen=True)
class Base:
    """Identifies the snapshot from which a replay starts.

    Args:
        run: The run ID stored in the snapshot.
        attempt: The attempt that wrote the snapshot.
        world_size: The number of ranks that wrote it.
    """

    run: str
    attempt: int
    step: int
    world_size: int


@dataclass(frozen=True)
class Coverage:
    """The steps that can be replayed after a snapshot.

    Args:
        steps: Consecutive complete steps, starting with the first step after the snapshot.
        attempt: The attempt that wrote the last step, or None if there are no steps.
        why: Why the replay stops there, or None if it reaches the end of the journal.
        lost: The ranks that have no record of the last step.
        ranks: All ranks that took part in the last step.
    """

    steps: tuple[Step, ...]
    attempt: int | None
    why: str | None
    lost: tuple[int, ...]
    ranks: tuple[int, ...] = ()

    @property
    def end(self) -> int | None:
        """The last step covered."""
        return self.steps[-1].step if self.steps else None


NO_COVERAGE = Coverage((), None, None, ())


def cover(base: Base, scans: Iterable[Scan]) -> Coverage:
    """Return the steps that the journal can replay after the snapshot `base`, following the run's restarts."""
    attempts = _group_by_attempt(base, list(scans))
    fallback = NO_COVERAGE
    for attempt in sorted(attempts, reverse=True):
        spans = _attempt_chain(base, attempt, attempts)
        coverage = _trim_to_valid_end(_replayable_in_chain(base, spans, attempts)) if spans else fallback
        if coverage.steps:
            return coverage
        fallback = coverage if fallback.why is None else fallback
    return fallback


def _group_by_attempt(base: Base, scans: Sequence[Scan]) -> dict[int, list[Scan]]:
    """Group the run's segments by attempt. Those with an unreadable header are assigned by file name."""
    attempts: dict[int, list[Scan]] = {}
    for scan in scans:
        if scan.origin is not None and (scan.origin.run, scan.origin.world_size) == (base.run, base.world_size):
            attempts.setdefault(scan.slot.attempt, []).append(scan)
    for scan in scans:
        if scan.origin is None and scan.slot.attempt in attempts:
            attempts[scan.slot.attempt].append(scan)
    return attempts


def _group_by_rank(scans: Sequence[Scan]) -> defaultdict[int, list[Scan]]:
    by_rank: defaultdict[int, list[Scan]] = defaultdict(list)
    for scan in scans:
        by_rank[scan.slot.rank].append(scan)
    return by_rank


@dataclass(frozen=True)
class _AttemptSpan:
    """The steps of one attempt after `begin` and up to `end`, or up to its last step if `end` is None."""

    attempt: int
    begin: int
    end: int | None


def _attempt_chain(base: Base, attempt: int, attempts: Mapping[int, Sequence[Scan]]) -> list[_AttemptSpan]:
    """Return the chain of attempts from `base` to `attempt`, or an empty list if there is none."""
    spans: list[_AttemptSpan] = []
    end: int | None = None
    while attempt != base.attempt:
        origins = [scan.origin for scan in attempts.get(attempt, ()) if scan.origin is not None]
        resumes = [origin for origin in origins if origin.base_attempt < attempt]
        first = min(resumes, key=lambda origin: origin.base_step, default=None)
        if first is None or first.base_step < base.step:
            return []
        spans.insert(0, _AttemptSpan(attempt, first.base_step, end))
        attempt, end = first.base_attempt, first.base_step
    return [_AttemptSpan(attempt, base.step, end), *spans]


def _replayable_in_chain(base: Base, spans: Sequence[_AttemptSpan], attempts: Mapping[int, Sequence[Scan]]) -> Coverage:
    """Collect the steps of consecutive attempts. Return no steps if there is a gap or the last attempt has none."""
    steps: list[Step] = []
    part = NO_COVERAGE
    for span in spans:
        part = _replayable_in_span(base, span, attempts.get(span.attempt, ()))
        if span.end is not None and span.begin + len(part.steps) < span.end:
            return Coverage((), None, part.why, ())
        steps += part.steps
    return replace(part, steps=tuple(steps)) if part.steps else part


def _replayable_in_span(snapshot: Base, span: _AttemptSpan, scans: Sequence[Scan]) -> Coverage:
    base = replace(snapshot, step=span.begin)
    by_rank = _group_by_rank(scans)
    records_by_rank = {rank: rank_records(base.step, by_rank[rank]) for rank in range(base.world_size)}
    last = _last_common_step(base, scans) if span.end is None else span.end
    problems = [f"rank {s.slot.rank}'s {s.slot.path.name} is damaged {s.problem}" for s in scans if s.problem]
    replica_ranks = next((scan.origin.replica_ranks for scan in scans if scan.origin is not None), 1)
    steps: list[Step] = []
    why: str | None = None
    for number in range(base.step + 1, last + 1):
        step = step_at(number, span.attempt, records_by_rank, replica_ranks)
        why = _replay_obstacle(step, snapshot) if step is not None else f"step {number} is in no file"
        if step is None or why is not None:
            break
        steps.append(step)
    if why is not None and problems:
        why = f"{why}; {problems[0]}"
    if why is None and span.end is None:
        why = _describe_partial_steps(last, records_by_rank)
    ranks = tuple(records_by_rank)
    return Coverage(tuple(steps), span.attempt if steps else None, why, _ranks_without_last_step(steps, ranks), ranks)


def _replay_obstacle(step: Step, snapshot: Base) -> str | None:
    """Return why a replay from this snapshot cannot include a step, or None if it can."""
    age = step.numbers.get("loaded_age")
    if age is not None and snapshot.step < step.step - age:
        return f"step {step.step} applied a sync round that was stored only in a later snapshot"
    return find_replay_obstacle(step, snapshot.world_size)


def _describe_partial_steps(last: int, records_by_rank: Mapping[int, Mapping[int, RankRecord]]) -> str | None:
    """Describe the records that only some ranks have after step `last`, or return None."""
    extra = max(max(records, default=last) for records in records_by_rank.values()) - last
    ranks = ", ".join(str(rank) for rank, records in records_by_rank.items() if last + 1 not in records)
    if extra <= 0:
        return None
    return f"rank {ranks}'s records end there; other ranks' files hold {extra} step{'s' if extra > 1 else ''} more"


def _last_common_step(base: Base, scans: Sequence[Scan]) -> int:
    """Return the last step that all ranks have recorded, ignoring ranks that have lost records."""
    readable = [scan for scan in scans if scan.origin is not None]
    newest_start = max((scan.slot.first_step for scan in readable if scan.entries), default=None)
    ends = dict.fromkeys(range(base.world_size), base.step)
    for scan in readable:
        last = scan.entries[-1].step if scan.entries else scan.slot.first_step - 1
        ends[scan.slot.rank] = max(ends[scan.slot.rank], last)
    newest = max(ends.values())
    by_rank = _group_by_rank(readable)
    lost = {rank for rank in ends if newest_start is not None and _has_lost_records(newest_start, by_rank[rank])}
    intact_ends = [end for rank, end in ends.items() if end >= newest - LAG_STEPS and rank not in lost]
    return min(intact_ends, default=newest)


def _has_lost_records(newest_start: int, readable: Sequence[Scan]) -> bool:
    """Return whether a rank's newest segment is missing, or damaged in a way that a crash cannot explain."""
    own = [scan for scan in readable if scan.slot.first_step == newest_start]
    return not own or any(scan.problem is not None and not scan.cut for scan in own)


def check_reaches(covered: Coverage, base: Base, step: int) -> Coverage:
    """Return the part of `covered` that ends exactly at `step`.

    Raises:
        CheckpointError: If the journal does not reach that step.
    """
    reached = until(covered, step)
    if step != (reached.end or base.step):
        reach = f"steps {base.step} to {covered.end}" if covered.end else f"step {base.step} alone"
        if any(not each.ends for each in covered.steps):
            reach = f"step {base.step}, or one that ends a round, up to {covered.end}"
        raise CheckpointError(
            "This step cannot be recovered from the snapshots and the journal.",
            field="--to-step",
            found=step,
            expected=f"{reach}, after the snapshot of step {base.step}" + (f" ({covered.why})" if covered.why else ""),
            next_step="List the recoverable steps with: trainingkit recover RUN --inspect",
        )
    return reached


def until(covered: Coverage, step: int) -> Coverage:
    """Truncate `covered` to `step`, or to the nearest earlier step at which a replay can end."""
    if step >= (covered.end or step):
        return covered
    return _trim_to_valid_end(_with_steps(covered, tuple(each for each in covered.steps if each.step <= step), None))


def _trim_to_valid_end(coverage: Coverage) -> Coverage:
    """Drop any trailing local steps after the last sync round, because a replay cannot end at them."""
    count = len(coverage.steps)
    while count and not coverage.steps[count - 1].ends:
        count -= 1
    return coverage if count == len(coverage.steps) else _with_steps(coverage, coverage.steps[:count], coverage.why)


def _with_steps(coverage: Coverage, steps: tuple[Step, ...], why: str | None) -> Coverage:
    return replace(
        coverage,
        steps=steps,
        attempt=steps[-1].attempt if steps else None,
        why=why,
        lost=_ranks_without_last_step(steps, coverage.ranks),
    )


def _ranks_without_last_step(steps: Sequence[Step], ranks: Iterable[int]) -> tuple[int, ...]:
    """Return the ranks that have no record of the last step."""
    return tuple(rank for rank in ranks if steps and rank not in steps[-1].entries)
