"""Read a run folder for the report. Unreadable parts produce warnings rather than errors."""

from __future__ import annotations

import contextlib
import json
import math
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.cluster.channel import parse_body
from trainingkit.core import decisions, outcome, timeline
from trainingkit.core.answers import Answers
from trainingkit.core.command_state import CommandState, WorkerWait
from trainingkit.core.errors import ClusterError
from trainingkit.core.job_progress import JobProgress
from trainingkit.core.outcome import Outcome
from trainingkit.core.records import (
    LENGTH_EVENT,
    USAGE_EVENT,
    EvalRecord,
    EventRecord,
    Record,
    StartRecord,
    StepRecord,
)
from trainingkit.core.runfolder import RunFolder, list_ranks
from trainingkit.core.timeline import Timeline
from trainingkit.core.units import format_names
from trainingkit.report.history import FOR_REPORT, Limits, MetricsReader, RankRecords, Sample, file_version
from trainingkit.upgrade.jobs import split_job_status
from trainingkit.upgrade.records import read_logged_failure

MAX_TIMELINES = 64
TAIL_BYTES = 8192
MAX_NAMES = 32
"""The most ranks or hosts that a sentence or a table lists."""


@dataclass(frozen=True)
class RankData:
    """One rank's records.

    Args:
        steps: Its steps in order, excluding those that were discarded by a restart.
        departures: The events with which its own host became a spare. `RunData.events` may hold another rank's copy.
    """

    rank: int
    host: str
    steps: tuple[StepRecord, ...]
    departures: tuple[EventRecord, ...] = ()


@dataclass(frozen=True)
class RunData:
    """The contents of a run folder that the report uses.

    Args:
        recipe: The text of recipe.toml, or None if it is missing.
        starts: One record per attempt and rank, sorted by attempt and then by rank.
        repeated_steps: The number of steps that a later attempt ran again. Their earlier results are not shown.
        timelines: The traces of the latest traced step, sorted by rank.
        warnings: Messages about missing or unreadable files.
        answers: The answers before and after a fine-tune, if there are any.
        command, worker_wait: What the launcher and a worker have last noted, if anything.
        job: The progress of a `launch` job, which has no recipe, no outcomes and only this host's records.
        sample: Which records of a large run were read, or None if all were. Only the sampled ranks have the starts
            of earlier attempts.
    """

    folder: RunFolder
    recipe: str | None
    starts: tuple[StartRecord, ...]
    ranks: tuple[RankData, ...]
    evals: tuple[EvalRecord, ...]
    events: tuple[EventRecord, ...]
    decisions: tuple[dict[str, Any], ...]
    outcomes: dict[int, Outcome]
    repeated_steps: int
    timelines: tuple[Timeline, ...]
    warnings: tuple[str, ...]
    answers: Answers | None = None
    command: CommandState | None = None
    worker_wait: WorkerWait | None = None
    job: JobProgress | None = None
    sample: Sample | None = None

    @property
    def name(self) -> str:
        """The name of the run's folder."""
        return self.folder.root.name

    @property
    def is_single_process(self) -> bool:
        """Whether no attempt had more than one rank."""
        return all(start.world_size == 1 for start in self.starts) and all(rank.rank == 0 for rank in self.ranks)

    @property
    def sampled_ranks(self) -> tuple[RankData, ...]:
        """The ranks whose steps cover the whole run. In a small run, these are all."""
        return tuple(each for each in self.ranks if self.sample is None or each.rank in self.sample.ranks)

    @property
    def last_start(self) -> StartRecord | None:
        """The start record of the latest attempt's lowest rank."""
        return next((start for start in self.starts if start.attempt == self.starts[-1].attempt), None)

    @property
    def total_steps(self) -> int | None:
        """The latest known length of the run."""
        start = self.last_start
        if start is None:
            return None
        changes = [each for each in self.events if each.event == LENGTH_EVENT and each.attempt == start.attempt]
        return max(changes, key=lambda each: each.step).detail.get("total_steps") if changes else start.total_steps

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


class RunReader:
    """Reads a run folder in which any file may be missing. Later calls of `read` skip what has not changed."""

    def __init__(self, run: RunFolder, limits: Limits = FOR_REPORT) -> None:
        self._run = run
        self._metrics = MetricsReader(run, limits)
        self._unchanged: dict[str, tuple[object, Any]] = {}

    def read(self) -> RunData:
        """Return the current contents."""
        run = self._run
        files, sample = self._metrics.read()
        warnings = _unreadable_warnings(files)
        by_rank = {rank: file.records for rank, file in files.items()}
        records = [record for rows in by_rank.values() for record in rows]
        starts = sorted(_of_type(StartRecord, records), key=lambda s: (s.attempt, s.rank))
        repeated_from = _find_repeated_steps(records)
        outcome_files = [run.outcome(rank) for rank in list_ranks(run.outcomes_folder, ".json")]
        outcomes = self._read_if_changed("outcomes", outcome_files, lambda: outcome.read(run))
        ranks = tuple(_rank_data(rank, rows, repeated_from, outcomes) for rank, rows in by_rank.items())
        job, command = _read_job_and_command(run)
        recipe = None if job else _read_recipe(run, warnings)
        decision_rows, notes = self._read_if_changed("decisions", [run.decisions], lambda: _read_decisions(run))
        warnings += [*notes, *_missing_rank_warnings(starts, by_rank)]
        timelines = self._read_timelines(warnings)
        return RunData(
            folder=run,
            recipe=recipe,
            starts=tuple(starts),
            ranks=ranks,
            evals=_latest_evals(_of_type(EvalRecord, records), repeated_from),
            events=_distinct_events(_of_type(EventRecord, records)),
            decisions=decision_rows,
            outcomes=outcomes,
            repeated_steps=_count_repeated_steps(files, ranks, sample),
            timelines=timelines,
            command=command,
            worker_wait=_validate(WorkerWait, _read_json(run.worker_wait)),
            job=job,
            answers=_read_answers(run, warnings),
            warnings=tuple(warnings),
            sample=sample,
        )

    def _read_timelines(self, warnings: list[str]) -> tuple[Timeline, ...]:
        paths = [self._run.timeline(rank) for rank in list_ranks(self._run.timeline_folder, ".json")]
        if len(paths) > MAX_TIMELINES:
            warnings.append(f"The timeline and the memory table cover the first {MAX_TIMELINES} of {len(paths)} ranks.")
            paths = paths[:MAX_TIMELINES]
        contents = self._read_if_changed("timelines", paths, lambda: [timeline.read(path) for path in paths])
        timelines: list[Timeline] = []
        for path, read in zip(paths, contents, strict=True):
            if read is None:
                warnings.append(f"timeline/{path.name} could not be read and is left out.")
            else:
                timelines.append(read)
        newest = max((each.step for each in timelines), default=0)
        return tuple(sorted((each for each in timelines if each.step == newest), key=lambda each: each.rank))

    def _read_if_changed[T](self, name: str, paths: Sequence[Path], read: Callable[[], T]) -> T:
        versions = [(path, file_version(path)) for path in paths]
        if name not in self._unchanged or self._unchanged[name][0] != versions:
            self._unchanged[name] = versions, read()
        return self._unchanged[name][1]


def read_run(run: RunFolder, limits: Limits = FOR_REPORT) -> RunData:
    """Read a run folder in which any file may be missing. A run that exceeds the limits is sampled."""
    return RunReader(run, limits).read()


def read_tail(log: Path) -> str:
    """Return the end of a command's output, or "" if it cannot be read."""
    with contextlib.suppress(OSError), open(log, "rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
        return file.read().decode(errors="replace")
    return ""


def _read_job_and_command(run: RunFolder) -> tuple[JobProgress | None, CommandState | None]:
    if not run.job.is_file():
        return None, _validate(CommandState, _read_command(run))
    progress, command = split_job_status(_read_json(run.job))
    command = command or _read_json(run.command_state)
    return _validate(JobProgress, progress) or JobProgress(), _validate(CommandState, command)


def _read_command(run: RunFolder) -> Any:
    """Return the table of a `CommandState`, if any. Only an earlier release leaves a log without that file."""
    with contextlib.suppress(OSError):
        if not run.command_state.exists():
            return read_logged_failure(read_tail(run.output), run.output.stat().st_mtime)
    return _read_json(run.command_state)


def _read_json(path: Path) -> Any:
    with contextlib.suppress(OSError, ValueError, RecursionError):
        return json.loads(path.read_bytes())
    return None


def _validate[T](kind: type[T], table: Any) -> T | None:
    """Return a table as a record, or None if it is missing or damaged."""
    with contextlib.suppress(ClusterError):
        return None if table is None else parse_body(kind, table)
    return None


def _unreadable_warnings(files: dict[int, RankRecords]) -> list[str]:
    if not files:
        return ["There are no metrics: no rank wrote a record."]
    warnings: list[str] = []
    for rank, file in files.items():
        if file.unreadable:
            lines, verb = ("1 line", "is") if file.unreadable == 1 else (f"{file.unreadable} lines", "are")
            warnings.append(f"metrics/rank-{rank}.jsonl: {lines} could not be read and {verb} left out.")
    if len(warnings) > MAX_NAMES:
        warnings[MAX_NAMES:] = [f"{len(warnings) - MAX_NAMES} more metrics files have lines that could not be read."]
    return warnings


def _of_type(kind: type[Any], records: Iterable[Record]) -> list[Any]:
    return [record for record in records if isinstance(record, kind)]


def _find_repeated_steps(records: Iterable[Record]) -> dict[int, float]:
    """Return, for each attempt, the first step that a later attempt has taken. It is infinite if there is none."""
    first_steps: dict[int, float] = {}
    for record in records:
        step = record.step if isinstance(record, StepRecord) else math.inf
        first_steps[record.attempt] = min(step, first_steps.get(record.attempt, step))
    repeated_from: dict[int, float] = {}
    earliest = math.inf
    for attempt in sorted(first_steps, reverse=True):
        repeated_from[attempt] = earliest
        earliest = min(earliest, first_steps[attempt])
    return repeated_from


def _is_current(record: StepRecord | EvalRecord, repeated_from: dict[int, float]) -> bool:
    """Return whether a record is still valid, meaning that no later attempt resumed from before its step."""
    return record.step < repeated_from[record.attempt]


def _rank_data(
    rank: int, records: list[Record], repeated_from: dict[int, float], outcomes: dict[int, Outcome]
) -> RankData:
    starts = _of_type(StartRecord, records)
    host = starts[-1].host if starts else outcomes[rank].host if rank in outcomes else ""
    steps = {record.step: record for record in _of_type(StepRecord, records) if _is_current(record, repeated_from)}
    departures = tuple(event for event in _of_type(EventRecord, records) if event.detail.get("has_left"))
    return RankData(rank, str(host), tuple(steps[step] for step in sorted(steps)), departures)


def _latest_evals(evals: list[EvalRecord], repeated_from: dict[int, float]) -> tuple[EvalRecord, ...]:
    current = {e.step: e for e in sorted(evals, key=lambda e: e.attempt) if _is_current(e, repeated_from)}
    return tuple(current[step] for step in sorted(current))


def _distinct_events(events: list[EventRecord]) -> tuple[EventRecord, ...]:
    """Merge identical events from different ranks, keeping the earliest time."""
    distinct: dict[tuple[int, int, str, str], EventRecord] = {}
    for event in sorted(events, key=lambda e: e.time_s):
        distinct.setdefault((event.attempt, event.step, str(event.event), str(event.text)), event)
    return tuple(distinct.values())


def _count_repeated_steps(files: dict[int, RankRecords], ranks: Sequence[RankData], sample: Sample | None) -> int:
    if sample is None:
        return max((files[each.rank].step_count - len(each.steps) for each in ranks), default=0)
    # The lowest rank is part of every attempt, and its first and last steps are in the sample.
    steps = ranks[0].steps
    return max(0, files[ranks[0].rank].step_count - (steps[-1].step - steps[0].step + 1)) if steps else 0


def _read_recipe(run: RunFolder, warnings: list[str]) -> str | None:
    try:
        return run.recipe.read_text(encoding="utf-8", errors="replace")
    except OSError:
        warnings.append("recipe.toml is missing: the run's settings are unknown.")
        return None


def _read_answers(run: RunFolder, warnings: list[str]) -> Answers | None:
    try:
        return Answers.read(run.answers) if run.answers.is_file() else None
    except OSError, ValueError:
        warnings.append("answers.json could not be read and is left out.")
        return None


def _read_decisions(run: RunFolder) -> tuple[tuple[dict[str, Any], ...], list[str]]:
    """Return the decisions, and a warning if some are unreadable."""
    if not run.decisions.exists():
        return (), []
    with open(run.decisions, "rb") as file:
        lines = sum(1 for line in file if line.strip())
    rows = tuple(decisions.read(run.decisions))
    if lines <= len(rows):
        return rows, []
    return rows, [f"decisions.jsonl: {lines - len(rows)} line(s) could not be read and are left out."]


def _missing_rank_warnings(starts: Sequence[StartRecord], by_rank: dict[int, list[Record]]) -> list[str]:
    if not starts:
        return ["There is no start record: model, data and machine are not known."] if by_rank else []
    missing = [str(rank) for rank in range(int(starts[-1].world_size)) if not by_rank.get(rank)]
    if not missing:
        return []
    return [f"No records of rank {format_names(missing, MAX_NAMES)}: the figures cover only the other ranks."]
