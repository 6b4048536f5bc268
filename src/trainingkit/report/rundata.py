"""Read a run folder for the report. Unreadable parts produce warnings rather than errors."""

from __future__ import annotations

import math
import os
import re
import socket
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import psutil

from trainingkit.core import decisions, outcome, run_index, timeline
from trainingkit.core.answers import Answers
from trainingkit.core.outcome import Outcome
from trainingkit.core.records import (
    USAGE_EVENT,
    EvalRecord,
    EventRecord,
    LogRecord,
    Record,
    StartRecord,
    StepRecord,
    read_records,
)
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.timeline import Timeline

if TYPE_CHECKING:
    from trainingkit.launch.workers.job_reports import JobStatus

_RANK_FILE = re.compile(r"rank-(\d+)\.jsonl")


@dataclass(frozen=True)
class RankData:
    """One rank's step records in order, excluding those that were discarded by a restart."""

    rank: int
    host: str
    steps: tuple[StepRecord, ...]


@dataclass(frozen=True)
class RunData:
    """The contents of a run folder that the report uses.

    Args:
        recipe: The text of recipe.toml, or None if it is missing.
        starts: One record per attempt and rank, sorted by attempt and then by rank.
        repeated_steps: The number of steps that a later attempt ran again. Their earlier results are not shown.
        timelines: The traces of the latest traced step, sorted by rank.
        running: Whether one of the run's processes is alive, or None if this machine cannot tell.
        warnings: Messages about missing or unreadable files.
        answers: The answers before and after a fine-tune, if there are any.
        job: The status of a `launch` job, which has no recipe, no outcomes and only this host's records.
    """

    name: str
    recipe: str | None
    starts: tuple[StartRecord, ...]
    ranks: tuple[RankData, ...]
    evals: tuple[EvalRecord, ...]
    events: tuple[EventRecord, ...]
    decisions: tuple[dict[str, Any], ...]
    outcomes: dict[int, Outcome]
    repeated_steps: int
    timelines: tuple[Timeline, ...]
    running: bool | None
    warnings: tuple[str, ...]
    answers: Answers | None = None
    job: JobStatus | None = None

    @property
    def is_single_process(self) -> bool:
        """Whether no attempt had more than one rank."""
        return all(start.world_size == 1 for start in self.starts) and all(rank.rank == 0 for rank in self.ranks)

    @property
    def last_start(self) -> StartRecord | None:
        """The start record of the latest attempt's lowest rank."""
        return next((start for start in self.starts if start.attempt == self.starts[-1].attempt), None)

    @property
    def uses(self) -> dict[str, str]:
        """The latest device, precision and speed-ups of the lowest rank that has reported them."""
        if self.job is not None:
            return self.job.summary
        details = [e.detail for e in reversed(self.events) if e.event == USAGE_EVENT and "uses" in e.detail]
        return min(details, key=lambda detail: detail["rank"])["uses"] if details else {}

    @property
    def member_changes(self) -> list[EventRecord]:
        """The deduplicated events, in order, in which workers left or joined without a restart."""
        changes = {(e.attempt, e.event): e for e in reversed(self.events) if e.event in ("leave", "join", "regroup")}
        return sorted(changes.values(), key=lambda event: (event.attempt, event.event != "leave"))

    @property
    def attempts(self) -> int:
        """The number of times that the run was started or restarted, at least 1. Membership changes do not count."""
        records = [*self.starts, *self.events, *(r.steps[-1] for r in self.ranks if r.steps)]
        return max(1, len({record.attempt for record in records} - {event.attempt for event in self.member_changes}))


def read_run(run: RunFolder) -> RunData:
    """Read a run folder in which any file may be missing."""
    by_rank, warnings = _read_metrics(run)
    records = [record for rows in by_rank.values() for record in rows]
    starts = sorted(_of_type(StartRecord, records), key=lambda s: (s.attempt, s.rank))
    first_steps = _first_steps(records)
    outcomes = outcome.read(run)
    ranks = tuple(_rank_data(rank, rows, first_steps, outcomes) for rank, rows in sorted(by_rank.items()))
    job = _read_job(run)
    recipe = None if job else _read_recipe(run, warnings)
    decision_rows = _read_decisions(run, warnings)
    warnings += _missing_rank_warnings(starts, by_rank)
    return RunData(
        name=run.root.name,
        recipe=recipe,
        starts=tuple(starts),
        ranks=ranks,
        evals=_latest_evals(_of_type(EvalRecord, records), first_steps),
        events=_distinct_events(_of_type(EventRecord, records)),
        decisions=decision_rows,
        outcomes=outcomes,
        repeated_steps=_count_repeated_steps(by_rank, ranks),
        timelines=_read_timelines(run, warnings),
        running=run_index.is_active(run) if job else _is_running(starts),
        job=job,
        answers=_read_answers(run, warnings),
        warnings=tuple(warnings),
    )


def _read_job(run: RunFolder) -> JobStatus | None:
    if not run.job.is_file():
        return None
    from trainingkit.launch.workers.job_reports import JobStatus

    return replace(JobStatus.read(run) or JobStatus("starting"), updated_s=None)


def _read_metrics(run: RunFolder) -> tuple[dict[int, list[Record]], list[str]]:
    by_rank: dict[int, list[Record]] = {}
    warnings: list[str] = []
    for path in run.metrics_folder.glob("rank-*.jsonl"):
        match = _RANK_FILE.fullmatch(path.name)
        if match is None:
            continue
        records, unreadable = read_records(path)
        valid_records = [record for record in records if _has_valid_types(record)]
        unreadable += len(records) - len(valid_records)
        if unreadable:
            lines = "1 line" if unreadable == 1 else f"{unreadable} lines"
            warnings.append(
                f"metrics/{path.name}: {lines} could not be read and {'is' if unreadable == 1 else 'are'} left out."
            )
        by_rank[int(match[1])] = valid_records
    if not by_rank:
        warnings.append("There are no metrics: no rank wrote a record.")
    return by_rank, warnings


def _has_valid_types(record: Record) -> bool:
    """Check a record's value types. A damaged line can still be valid JSON."""
    numbers: list[Any] = [record.attempt, record.time_s]
    if isinstance(record, StepRecord):
        tables = [record.phases, record.hidden]
        numbers += [record.step, record.tokens, record.wire_bytes, record.step_s]
        numbers += [v for table in tables if isinstance(table, dict) for v in table.values()]
    elif isinstance(record, EvalRecord):
        tables = [record.metrics]
        numbers += [record.step, record.seconds]
    elif isinstance(record, LogRecord):
        tables = [record.values]
        numbers += [record.step]
    elif isinstance(record, EventRecord):
        tables = [record.detail]
        numbers += [record.step]
    else:
        tables = [record.model, record.data, record.machine, record.versions, record.sync]
        numbers += [record.rank, record.world_size]
    return all(isinstance(t, dict) for t in tables) and all(
        isinstance(n, (int, float)) and math.isfinite(n) for n in numbers
    )


def _of_type(kind: type[Any], records: Iterable[Record]) -> list[Any]:
    return [record for record in records if isinstance(record, kind)]


def _first_steps(records: Iterable[Record]) -> dict[int, int]:
    """Return the first step of each attempt."""
    first_steps: dict[int, int] = {}
    for record in records:
        if isinstance(record, StepRecord):
            first_steps[record.attempt] = min(record.step, first_steps.get(record.attempt, record.step))
    return first_steps


def _is_current(record: StepRecord | EvalRecord, first_steps: dict[int, int]) -> bool:
    """Return whether a record is still valid, meaning that no later attempt resumed from before its step."""
    return all(record.step < first for attempt, first in first_steps.items() if attempt > record.attempt)


def _rank_data(rank: int, records: list[Record], first_steps: dict[int, int], outcomes: dict[int, Outcome]) -> RankData:
    starts = _of_type(StartRecord, records)
    host = starts[-1].host if starts else outcomes[rank].host if rank in outcomes else ""
    steps = {record.step: record for record in _of_type(StepRecord, records) if _is_current(record, first_steps)}
    return RankData(rank, str(host), tuple(steps[step] for step in sorted(steps)))


def _latest_evals(evals: list[EvalRecord], first_steps: dict[int, int]) -> tuple[EvalRecord, ...]:
    current = {e.step: e for e in sorted(evals, key=lambda e: e.attempt) if _is_current(e, first_steps)}
    return tuple(current[step] for step in sorted(current))


def _distinct_events(events: list[EventRecord]) -> tuple[EventRecord, ...]:
    """Merge identical events from different ranks, keeping the earliest time."""
    distinct: dict[tuple[int, int, str, str], EventRecord] = {}
    for event in sorted(events, key=lambda e: e.time_s):
        distinct.setdefault((event.attempt, event.step, str(event.event), str(event.text)), event)
    return tuple(distinct.values())


def _count_repeated_steps(by_rank: dict[int, list[Record]], ranks: Sequence[RankData]) -> int:
    return max((len(_of_type(StepRecord, by_rank[r.rank])) - len(r.steps) for r in ranks), default=0)


def _read_recipe(run: RunFolder, warnings: list[str]) -> str | None:
    try:
        return run.recipe.read_text(encoding="utf-8", errors="replace")
    except OSError:
        warnings.append("recipe.toml is missing: the run's settings are unknown.")
        return None


def _read_answers(run: RunFolder, warnings: list[str]) -> Answers | None:
    try:
        return Answers.read(run.answers) if run.answers.is_file() else None
    except (OSError, ValueError):
        warnings.append("answers.json could not be read and is left out.")
        return None


def _read_decisions(run: RunFolder, warnings: list[str]) -> tuple[dict[str, Any], ...]:
    if not run.decisions.exists():
        return ()
    rows = [row for row in decisions.read(run.decisions) if isinstance(row, dict)]
    lines = run.decisions.read_text(encoding="utf-8", errors="replace").splitlines()
    unreadable = sum(1 for line in lines if line.strip()) - len(rows)
    if unreadable > 0:
        warnings.append(f"decisions.jsonl: {unreadable} line(s) could not be read and are left out.")
    return tuple(rows)


def _read_timelines(run: RunFolder, warnings: list[str]) -> tuple[Timeline, ...]:
    timelines: list[Timeline] = []
    for path in run.timeline_folder.glob("rank-*.json"):
        read = timeline.read(path)
        if read is None:
            warnings.append(f"timeline/{path.name} could not be read and is left out.")
        else:
            timelines.append(read)
    newest = max((each.step for each in timelines), default=0)
    return tuple(sorted((each for each in timelines if each.step == newest), key=lambda each: each.rank))


def _missing_rank_warnings(starts: Sequence[StartRecord], by_rank: dict[int, list[Record]]) -> list[str]:
    if not starts:
        return ["There is no start record: model, data and machine are not known."] if by_rank else []
    missing = [str(rank) for rank in range(int(starts[-1].world_size)) if not by_rank.get(rank)]
    if not missing:
        return []
    return [f"No records of rank {', '.join(missing)}: the figures cover only the other ranks."]


def _is_running(starts: Sequence[StartRecord]) -> bool | None:
    """Return whether a process of the latest attempt is alive, or None if this machine cannot tell."""
    if not starts:
        return None
    last = [s for s in starts if s.attempt == starts[-1].attempt]
    here = [s for s in last if s.host == socket.gethostname()]
    if any(_is_alive(s) for s in here):
        return True
    return False if len(here) == len(last) else None


def _is_alive(start: StartRecord) -> bool:
    """Return whether the recorded process is running, ignoring a newer process that reuses its PID."""
    if start.pid == os.getpid():
        return True
    try:
        return psutil.Process(start.pid).create_time() <= start.time_s + 1.0
    except (psutil.Error, TypeError, ValueError, OverflowError):
        return False
