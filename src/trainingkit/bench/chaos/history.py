"""Merge the hosts' metric records into one history, and derive pauses, lost steps and goodput from it.

All hosts of a lab share a clock, so their timestamps can be compared.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise

from trainingkit.core.records import EvalRecord, EventRecord, Record, StartRecord, StepRecord

MEMBERSHIP_EVENTS = ("leave", "join", "regroup")


@dataclass(frozen=True)
class Step:
    """A completed step. `time_s` is when the first of the selected hosts completed it."""

    attempt: int
    number: int
    time_s: float
    world_size: int


class History:
    """The records of one run. Every membership change or restart begins a new attempt."""

    def __init__(self) -> None:
        self._starts: dict[tuple[int, int], StartRecord] = {}
        self._steps: dict[tuple[int, int, int], StepRecord] = {}
        self._changes: dict[tuple[int, int, str], EventRecord] = {}
        self.last_eval: EvalRecord | None = None

    def add(self, rank: int, records: Iterable[Record]) -> None:
        """Add the records of one rank's file. Records that are already known are ignored."""
        for record in records:
            if isinstance(record, StartRecord):
                self._starts[record.attempt, rank] = record
            elif isinstance(record, StepRecord):
                self._steps[record.attempt, record.step, rank] = record
            elif isinstance(record, EventRecord) and record.event in MEMBERSHIP_EVENTS:
                self._changes[record.attempt, rank, record.event] = record
            elif isinstance(record, EvalRecord) and record.step >= (self.last_eval or record).step:
                self.last_eval = record

    def members(self, attempt: int) -> list[str]:
        """Return the hosts of an attempt in rank order, as far as their records are known."""
        return [start.host for (own, _), start in sorted(self._starts.items()) if own == attempt]

    def steps(self, hosts: Collection[str] | None = None) -> list[Step]:
        """Return the steps that any of `hosts` completed, in order. The default is all hosts."""
        found: dict[tuple[int, int], Step] = {}
        for (attempt, number, rank), record in sorted(self._steps.items(), key=lambda item: item[1].time_s):
            start = self._starts.get((attempt, rank))
            if start is not None and (hosts is None or start.host in hosts):
                found.setdefault((attempt, number), Step(attempt, number, record.time_s, start.world_size))
        return list(found.values())

    def changed_between(self, begin_s: float, end_s: float) -> bool:
        """Return whether any rank completed a membership change in this period."""
        return any(begin_s <= change.time_s <= end_s for change in self._changes.values())

    def pause(self, fault_s: float, resumed: Step, hosts: Collection[str]) -> tuple[float, float]:
        """Return the pause that a fault caused on `hosts`, and the usual step time that was subtracted from it.

        Args:
            resumed: The first step after the recovery. Its attempt must have at least one further step.
        """
        steps = self.steps(hosts)
        later = [step for step in steps if step.attempt == resumed.attempt and step.number >= resumed.number]
        usual_s = statistics.median_low(after.time_s - before.time_s for before, after in pairwise(later))
        gaps = [
            after.time_s - before.time_s
            for before, after in pairwise(steps)
            if fault_s < after.time_s <= later[0].time_s
        ]
        return max(0.0, max(gaps, default=0.0) - usual_s), usual_s

    def steps_lost(self, fault_s: float, resumed: Step, hosts: Collection[str]) -> int:
        """Count the steps that `hosts` had completed, and that the recovery from a fault discarded."""
        return sum(
            max(0, before.number + 1 - after.number)
            for before, after in pairwise(self.steps(hosts))
            if after.time_s > fault_s and after.attempt <= resumed.attempt
        )

    def digests_equal(self) -> list[bool]:
        """Return whether the ranks reported the same state, for each membership change that left several."""
        digests: dict[int, dict[int, str]] = {}
        for (attempt, rank, _), change in self._changes.items():
            digests.setdefault(attempt, {})[rank] = change.detail["digest"]
        return [len(set(by_rank.values())) == 1 for by_rank in digests.values() if len(by_rank) > 1]

    def samples_counted(self, batch_size: int) -> list[bool]:
        """Return whether the data position was the sum of the completed steps' batches, for each membership change."""
        steps = sorted(self.steps(), key=lambda step: step.attempt)
        found = {}
        for (attempt, _, _), change in self._changes.items():
            ranks = {step.number: step.world_size for step in steps if step.attempt < attempt}
            expected = batch_size * sum(count for number, count in ranks.items() if number <= change.step)
            found[attempt] = found.get(attempt, True) and change.detail["samples"] == expected
        return list(found.values())


def usual_step_s(steps: Iterable[Step], disturbed: Collection[tuple[float, float]]) -> dict[int, float]:
    """Return the median step time by world size, without steps that begin an attempt or end in a `disturbed` period."""
    gaps: dict[int, list[float]] = {}
    for before, after in pairwise(steps):
        if before.attempt == after.attempt and not any(begin < after.time_s <= end for begin, end in disturbed):
            gaps.setdefault(after.world_size, []).append(after.time_s - before.time_s)
    return {size: statistics.median(found) for size, found in gaps.items()}


def goodput(steps: Iterable[Step], usual_s: Mapping[int, float], begin_s: float, end_s: float) -> tuple[float, float]:
    """Return the goodput of a period: relative to the hosts that trained, and relative to all hosts.

    A step is worth the time that it takes undisturbed. Only its last repetition counts.
    """
    steps = list(steps)
    inside = [step for step in steps if begin_s < step.time_s <= end_s]
    if not inside:
        return 0.0, 0.0
    seconds = inside[-1].time_s - max(step.time_s for step in steps if step.time_s <= begin_s)
    last = {step.number: step for step in steps}
    kept = [step for step in inside if last[step.number] is step]
    most = max(usual_s)
    useful_s = math.fsum(usual_s.get(step.world_size, 0.0) for step in kept)
    return useful_s / seconds, sum(step.world_size for step in kept) / most * usual_s[most] / seconds
