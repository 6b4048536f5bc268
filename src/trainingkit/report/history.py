"""Read the ranks' metrics files: all records of a small run, and a sample of a large one.

A sample has two parts. The *recent steps* come from the end of every rank's file, so that the status and the slowest
rank are exact. The course of the run comes from a few *sampled ranks*, of which only some steps are parsed, but all
starts, evaluations and events. A later call of `MetricsReader.read` reads only what the files have gained.
"""

from __future__ import annotations

import itertools
import math
import os
import re
from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO

from trainingkit.core.records import (
    EvalRecord,
    EventRecord,
    LogRecord,
    Record,
    StartRecord,
    StepRecord,
    find_attempt,
    lines_backward,
    parse_record,
    read_start,
)
from trainingkit.core.runfolder import RunFolder, list_ranks
from trainingkit.upgrade.records import upgrade_event_detail

STEP_BYTES = 400
"""The typical size of a step record."""
MIN_RECENT_STEPS = 6
MAX_RECENT_STEPS = 50
COMPARED_BYTES = 1024
"""A file has only grown if this many bytes before the last position are unchanged."""
READ_BUFFER_BYTES = 8192
"""Python's default buffer would read 128 KiB at each seek in each rank's file."""
_STEP_PREFIX = re.compile(rb'\{"kind": "step", "attempt": (\d+), "step": (\d+),')
_LOG_PREFIX = b'{"kind": "log"'
_GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


@dataclass(frozen=True)
class Limits:
    """Bounds on the time and the memory that reading a run takes.

    Args:
        whole_bytes: A run whose metrics files are larger in total is sampled.
        scanned_bytes: The total size of the sampled ranks' files. The lowest rank is sampled in any case.
        sampled_ranks: The most ranks that are sampled.
        sampled_steps: About the most steps that are kept of each sampled rank.
        recent_records: The recent steps of all ranks together.
    """

    whole_bytes: float = 40e6
    scanned_bytes: float = 200e6
    sampled_ranks: int = 16
    sampled_steps: int = 2000
    recent_records: int = 25_000


FOR_REPORT = Limits()
FOR_STATUS = Limits(sampled_ranks=1)
"""Enough for the latest state, the evaluations and the lowest rank's totals."""
UNLIMITED = Limits(whole_bytes=math.inf)


@dataclass(frozen=True)
class Sample:
    """The part of a large run that was read.

    Args:
        ranks: The sampled ranks.
        step_spacing: One in this many of their steps is kept.
        recent_steps: The number of latest steps that are kept of every rank.
    """

    ranks: tuple[int, ...]
    step_spacing: int
    recent_steps: int


@dataclass(frozen=True)
class RankRecords:
    """What was read of one rank's file. `step_count` includes the steps that were passed over."""

    records: list[Record]
    unreadable: int
    step_count: int


class MetricsReader:
    """Reads a run's metrics files, one at a time, and remembers how far it has got in each."""

    def __init__(self, run: RunFolder, limits: Limits) -> None:
        self._run = run
        self._limits = limits
        self._courses: dict[int, _Course] = {}
        self._tails: dict[int, _Tail] = {}

    def read(self) -> tuple[dict[int, RankRecords], Sample | None]:
        """Return the records by rank, and which sample they are, or None if they are complete."""
        # All sizes are taken first, so that the ranks of a running job end at about the same step.
        files = {rank: self._run.metrics(rank) for rank in list_ranks(self._run.metrics_folder, ".jsonl")}
        versions = {rank: version for rank, path in files.items() if (version := file_version(path))}
        sample = _choose_sample({rank: size for rank, (size, _) in versions.items()}, self._limits)
        sampled_ranks = versions if sample is None else sample.ranks
        self._courses = {rank: self._courses.get(rank) or _Course(files[rank]) for rank in sampled_ranks}
        self._tails = {rank: self._tails.get(rank) or _Tail(files[rank]) for rank in versions} if sample else {}
        for rank, course in self._courses.items():
            course.set_spacing(sample.step_spacing if sample else 1)
            course.update(versions[rank])
        if sample is not None:
            for rank, tail in self._tails.items():
                tail.steps = sample.recent_steps
                tail.update(versions[rank])
        return {rank: self._records_of(rank) for rank in versions}, sample

    def _records_of(self, rank: int) -> RankRecords:
        course = self._courses.get(rank)
        tail = self._tails.get(rank)
        if course is None:
            assert tail is not None
            return RankRecords([*filter(None, [tail.start]), *tail.records], tail.unreadable, 0)
        recent = [each for each in tail.records if isinstance(each, StepRecord)] if tail else []
        return RankRecords([*course.records, *recent], course.unreadable, course.step_count)


def file_version(path: Path) -> tuple[int, int] | None:
    """Return a file's size and time of change, or None if it is gone."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_size, status.st_ctime_ns


def _choose_sample(sizes: dict[int, int], limits: Limits) -> Sample | None:
    """Choose by the sizes of the files. Spacings are powers of two, so that a growing run only loses records."""
    if sum(sizes.values()) <= limits.whole_bytes:
        return None
    largest = max(sizes.values())
    ranks = sorted(sizes)
    while len(ranks) > max(1, min(limits.sampled_ranks, limits.scanned_bytes / largest)):
        ranks = ranks[::2]
    spacing = 1
    while largest / STEP_BYTES / spacing > limits.sampled_steps:
        spacing *= 2
    recent = min(MAX_RECENT_STEPS, max(MIN_RECENT_STEPS, limits.recent_records // len(sizes)))
    return Sample(tuple(ranks), spacing, recent)


def _is_sampled(step: int, spacing: int) -> bool:
    """Select steps evenly but without a period, which would always hit or always miss sync rounds and snapshots."""
    return step * _GOLDEN_RATIO % 1 * spacing < 1


@dataclass
class _Position:
    """How far a file has been read.

    Attributes:
        before: The last bytes that were read.
        unreadable: The number of damaged lines before `offset`.
        has_partial_line: Whether the file ends with a line that is damaged, or still being written.
    """

    version: tuple[int, int] | None = None
    offset: int = 0
    before: bytes = b""
    unreadable: int = 0
    has_partial_line: bool = False


class _Follower(ABC):
    """Follows a growing file. It starts over if the file was replaced, as by another host's copy."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reset()

    @property
    def unreadable(self) -> int:
        """The number of lines that could not be read."""
        return self._position.unreadable + self._position.has_partial_line

    def update(self, version: tuple[int, int]) -> None:
        """Read up to the size in `version`."""
        if version == self._position.version:
            return
        size, _ = version
        try:
            with open(self._path, "rb", buffering=READ_BUFFER_BYTES) as file:
                if size < self._position.offset or _read_before(file, self._position.offset) != self._position.before:
                    self._reset()
                position = self._position
                last_line = next(lines_backward(file, position.offset, size))
                position.has_partial_line = bool(last_line.strip()) and parse_record(last_line) is None
                end = size - len(last_line) if position.has_partial_line else size
                self._read(file, position.offset, end)
                position.offset = end
                position.before = _read_before(file, end)
                position.version = version
        except OSError:  # The report then says that this rank has no records.
            self._reset()

    def _reset(self) -> None:
        self._position = _Position()
        self.records: list[Record] = []

    @abstractmethod
    def _read(self, file: BinaryIO, begin: int, end: int) -> None:
        """Add the lines between two offsets to `records`."""

    def _parse(self, line: bytes) -> Record | None:
        """Return a line's record if the report uses it, and count the line if it is damaged."""
        if not line.strip():
            return None
        record = parse_record(line)
        if record is None or not _has_valid_types(record):
            self._position.unreadable += 1
            return None
        if isinstance(record, EventRecord):
            return replace(record, detail=upgrade_event_detail(record.event, str(record.text), record.detail))
        return None if isinstance(record, LogRecord) else record


class _Course(_Follower):
    """Keeps a rank's records in order, but of its steps only a sample and the first of each attempt."""

    _spacing = 1

    def set_spacing(self, spacing: int) -> None:
        """Keep one in `spacing` steps, also of those that have been read."""
        previous = self._spacing
        self._spacing = spacing
        if spacing < previous:
            self._reset()
        elif spacing > previous:
            self._attempt = None
            self.records = [
                each
                for each in self.records
                if not isinstance(each, StepRecord) or self._keeps(each.attempt, each.step)
            ]

    def _reset(self) -> None:
        super()._reset()
        self.step_count = 0
        self._attempt: int | None = None

    def _keeps(self, attempt: int, step: int) -> bool:
        is_first = attempt != self._attempt
        self._attempt = attempt
        return is_first or _is_sampled(step, self._spacing)

    def _read(self, file: BinaryIO, begin: int, end: int) -> None:
        file.seek(begin)
        for line in file:
            if begin >= end:
                break
            begin += len(line)
            if self._spacing > 1 and self._skips(line):
                continue
            record = self._parse(line)
            if isinstance(record, StepRecord):
                self.step_count += 1
                if not self._keeps(record.attempt, record.step):
                    continue
            if record is not None:
                self.records.append(record)

    def _skips(self, line: bytes) -> bool:
        """Return whether a line's first bytes show that it need not be parsed."""
        prefix = _STEP_PREFIX.match(line)
        if prefix is None:
            return line.startswith(_LOG_PREFIX)
        if int(prefix[1]) != self._attempt or _is_sampled(int(prefix[2]), self._spacing):
            return False
        self.step_count += 1
        return True


class _Tail(_Follower):
    """Keeps a rank's last `steps` steps with the events among them, and the start of its latest attempt."""

    steps = MAX_RECENT_STEPS

    def _reset(self) -> None:
        super()._reset()
        self.start: StartRecord | None = None

    def _read(self, file: BinaryIO, begin: int, end: int) -> None:
        lines = (line for line in lines_backward(file, begin, end) if not line.startswith(_LOG_PREFIX))
        newest_first: list[Record] = []
        steps = 0
        for record in itertools.chain(filter(None, map(self._parse, lines)), reversed(self.records)):
            if not isinstance(record, StartRecord):
                newest_first.append(record)
            elif self.start is None or self.start.attempt < record.attempt:
                self.start = record
            steps += isinstance(record, StepRecord)
            if steps == self.steps:
                break
        self.records = newest_first[::-1]
        attempt = newest_first[0].attempt if newest_first else 0
        if attempt > (self.start.attempt if self.start else 0):
            start = read_start(file, find_attempt(file, attempt, end), end)
            self.start = start if start is not None and _has_valid_types(start) else None


def _read_before(file: BinaryIO, offset: int) -> bytes:
    size = min(offset, COMPARED_BYTES)
    return os.pread(file.fileno(), size, offset - size)


def _has_valid_types(record: Record) -> bool:
    """Check a record's value types. A damaged line can still be valid JSON."""
    numbers: list[Any] = [record.attempt, record.time_s]
    if isinstance(record, StepRecord):
        tables = [record.phases, record.hidden]
        numbers += [record.step, record.tokens, record.wire_bytes, record.step_s]
        numbers += [record.flops or 0, record.peak_gpu_bytes]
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
    try:
        return all(isinstance(table, dict) for table in tables) and all(map(math.isfinite, numbers))
    except TypeError, OverflowError:
        return False
