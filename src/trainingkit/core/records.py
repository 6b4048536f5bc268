"""Run metrics, stored in `metrics/rank-*.jsonl` as one JSON object per line.

The files are append-only. A resumed run writes a higher `attempt`, and the latest attempt wins for repeated steps.
A file grows with every step, so a start reads only its end, or finds an attempt in it by bisection.
"""

from __future__ import annotations

import bisect
import dataclasses
import hashlib
import json
import math
import os
import socket
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, BinaryIO

from trainingkit.core.files import SEEK_BUFFER_BYTES, end_last_line

PHASES = ("input", "forward", "backward", "encode", "wire", "decode", "stall", "update", "other")
"""The phases of a step, in order. They do not overlap, and add up to `step_s`.

`stall` is the wait for peers or the network after this rank's backward pass. `encode`, `wire` and `decode` count only
time that did not overlap with the backward pass; overlapped time is recorded in `hidden`.
"""
SPEED_EVENT = "speed"
"""The event whose `detail` has the fields of a `core.summary.Speedup`, once one has been measured."""
HOSTS_EVENT = "hosts"
"""The periodic event whose `detail` describes the links and the work of invited hosts."""
EXPERTS_EVENT = "experts"
"""The periodic event whose `detail` has the `least` and the `most` tokens of any expert, as parts of an equal share.

`layers` has both figures for each layer.
"""
LENGTH_EVENT = "length"
"""The event whose `detail` corrects the `total_steps` of its attempt, as streamed text is counted."""


@dataclass(frozen=True)
class StartRecord:
    """The configuration and hardware of one rank, written at the start of each attempt.

    Args:
        stages: With pipeline parallelism, the split into stages and this rank's position (`place`).
        disks: The number of separate copies of the run folder.
        branch: In an open run, the ID of the branch that this attempt trains.
        writer: Identifies the host and the folder in which the record was first written (`writer_id`).
    """

    attempt: int
    time_s: float
    rank: int
    world_size: int
    host: str
    pid: int
    threads: int
    start_step: int
    total_steps: int | None
    model: dict[str, Any] = field(default_factory=dict)
    data: dict[str, Any] = field(default_factory=dict)
    machine: dict[str, Any] = field(default_factory=dict)
    versions: dict[str, str] = field(default_factory=dict)
    sync: dict[str, Any] = field(default_factory=dict)
    stages: dict[str, Any] = field(default_factory=dict)
    branch: str = ""
    disks: int = 1
    writer: str = ""


def writer_id(folder: Path) -> str:
    """Return the value by which a host tells its own records in a run folder from those that it has received."""
    return hashlib.sha256(os.fsencode(f"{socket.gethostname()}:{folder.resolve()}")).hexdigest()[:12]


@dataclass(frozen=True)
class StepRecord:
    """The metrics of one optimizer step on one rank.

    Args:
        step: The step number, counted from 1.
        time_s: Unix time at the end of the step.
        loss: Mean loss over this rank's samples, or None if it was NaN or Inf.
        tokens: Tokens that this rank processed, or samples if the model has no tokens.
        step_s: Wall-clock duration of the step in seconds.
        phases: Seconds spent in each of `PHASES`. A missing phase took no time.
        hidden: Seconds of encoding, communication and decoding that overlapped with other phases.
        wire_bytes: Bytes this rank sent for the step's exchange, and to other pipeline stages.
        computed_tokens, real_tokens: The tokens that a pipeline computed, and those of its samples without padding.
        committed: False when the step was aborted, with `reason`.
        branch: As in `StartRecord`.
        flops: This rank's model FLOPs, or None if they are unknown.
        peak_gpu_bytes: The most memory that tensors have taken on its GPU in this attempt.
    """

    attempt: int
    step: int
    time_s: float
    loss: float | None
    tokens: int
    step_s: float
    phases: dict[str, float]
    wire_bytes: int
    lr: float
    grad_norm: float | None = None
    committed: bool = True
    reason: str | None = None
    hidden: dict[str, float] = field(default_factory=dict)
    branch: str = ""
    computed_tokens: int = 0
    real_tokens: int = 0
    flops: float | None = None
    peak_gpu_bytes: int = 0


@dataclass(frozen=True)
class EvalRecord:
    """One evaluation, written by rank 0. `metrics` has `loss`, and may have `bits_per_byte` and `accuracy`."""

    attempt: int
    step: int
    time_s: float
    metrics: dict[str, float]
    samples: int
    seconds: float


USAGE_EVENT = "usage"
"""The event whose detail has a `rank`, and under `uses` its device, precision and speed-ups."""


@dataclass(frozen=True)
class EventRecord:
    """An event for the report, such as `snapshot`, `abort`, `preempted`, `resume`, `early_stop` or `error`."""

    attempt: int
    step: int
    time_s: float
    event: str
    text: str
    detail: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class LogRecord:
    """The custom metrics of one call of `kit.log`. NaN and Inf are read back as None."""

    attempt: int
    step: int
    time_s: float
    values: dict[str, float]


Record = StartRecord | StepRecord | EvalRecord | EventRecord | LogRecord
KINDS: dict[str, type[Record]] = {
    "start": StartRecord,
    "step": StepRecord,
    "eval": EvalRecord,
    "event": EventRecord,
    "log": LogRecord,
}
_NAMES = {kind: name for name, kind in KINDS.items()}
_FIELDS = {kind: frozenset(each.name for each in dataclasses.fields(kind)) for kind in KINDS.values()}
END_BYTES = 1 << 14
"""The size of what counts as the end of a file or an attempt: about 40 steps."""
_ENCODE = json.JSONEncoder(allow_nan=False).encode


class RecordWriter:
    """Appends records to one rank's file, flushing each so that it survives a crash."""

    def __init__(self, path: Path) -> None:
        end_last_line(path)
        self._handle: IO[str] = open(path, "a", encoding="utf-8", buffering=1)  # noqa: SIM115 - closed by close()

    def write(self, record: Record) -> None:
        """Append one record."""
        row = {"kind": _NAMES[type(record)], **vars(record)}
        try:
            line = _ENCODE(row)
        except ValueError:  # JSON cannot represent NaN or Inf
            line = _ENCODE(_nonfinite_to_none(row))
        self._handle.write(line + "\n")

    def close(self) -> None:
        """Close the file."""
        self._handle.close()


def parse_record(line: bytes) -> Record | None:
    """Return the record in a line, or None if it is unreadable. Fields of newer releases are ignored."""
    try:
        row = json.loads(line.decode(errors="replace"))
        kind = KINDS[row.pop("kind")]
        if not row.keys() <= _FIELDS[kind]:
            row = {name: value for name, value in row.items() if name in _FIELDS[kind]}
        record = kind(**row)
    except ValueError, KeyError, TypeError, AttributeError:
        return None
    return record if isinstance(record.attempt, int) else None


def read_records(path: Path) -> tuple[list[Record], int]:
    """Return all of a file's records and its number of unreadable lines. A killed rank leaves at most one."""
    if not path.exists():
        return [], 0
    with open(path, "rb") as file:
        parsed = [parse_record(line) for line in file if line.strip()]
    records = [record for record in parsed if record is not None]
    return records, len(parsed) - len(records)


def lines_backward(file: BinaryIO, begin: int, end: int) -> Iterator[bytes]:
    """Yield the lines between two offsets without their line breaks, the last one first."""
    pieces: list[bytes] = []  # These belong to a line whose start is in an earlier block.
    while end > begin:
        size = min(END_BYTES, end - begin)
        end -= size
        first, *lines = os.pread(file.fileno(), size, end).split(b"\n")
        for line in reversed(lines):
            yield line + b"".join(reversed(pieces))
            pieces = []
        pieces.append(first)
    yield b"".join(reversed(pieces))


def records_backward(path: Path) -> Iterator[Record]:
    """Yield a file's readable records, the last one first. Only as much is read as the caller consumes."""
    if path.is_file():
        with open(path, "rb") as file:
            lines = lines_backward(file, 0, file.seek(0, os.SEEK_END))
            yield from filter(None, map(parse_record, lines))


def last_attempt(path: Path) -> int:
    """Return the highest attempt number at the end of a file, or 0 if the file has no records."""
    if not path.is_file():
        return 0
    with open(path, "rb") as file:
        return max((record.attempt for record in _read_end(file, file.seek(0, os.SEEK_END))), default=0)


def read_outline(path: Path) -> list[Record]:
    """Return the start record and the last records of each attempt, in order, without reading the steps between."""
    if not path.is_file():
        return []
    outline: list[Record] = []
    with open(path, "rb", buffering=SEEK_BUFFER_BYTES) as file:
        end = file.seek(0, os.SEEK_END)
        while last_records := _read_end(file, end):
            attempt = last_records[-1].attempt
            begin = find_attempt(file, attempt, end)
            start = read_start(file, begin, end)
            ending = [each for each in last_records if each.attempt == attempt and each != start]
            outline[:0] = ending if start is None else [start, *ending]
            end = begin
    return outline


def last_start(path: Path) -> StartRecord | None:
    """Return the start record of the latest attempt in a file, or None if there is none."""
    return next((each for each in reversed(read_outline(path)) if isinstance(each, StartRecord)), None)


def find_attempt(file: BinaryIO, attempt: int, end: int) -> int:
    """Return the offset of the line at which `attempt` begins. The search stops at `end`."""

    def has_begun(offset: int) -> bool:
        record = next(_read_from(file, offset, end), None)
        return record is None or record.attempt >= attempt

    if has_begun(0):
        return 0
    return _seek_line(file, bisect.bisect_left(range(end), True, key=has_begun))


def read_start(file: BinaryIO, begin: int, end: int) -> StartRecord | None:
    """Return the start record of the attempt that begins at an offset, or None if that record was lost."""
    for record in _read_from(file, begin, end):
        if not isinstance(record, EventRecord):  # A change of hosts can be announced first.
            return record if isinstance(record, StartRecord) else None
    return None


def _read_from(file: BinaryIO, begin: int, end: int) -> Iterator[Record]:
    """Yield the readable records whose lines start in the range from `begin` to `end`."""
    _seek_line(file, begin)
    while file.tell() < end and (line := file.readline()):
        if record := parse_record(line):
            yield record


def _seek_line(file: BinaryIO, offset: int) -> int:
    """Move to the first line that starts at or after an offset, and return its position."""
    file.seek(max(0, offset - 1))
    if offset:
        file.readline()
    return file.tell()


def _read_end(file: BinaryIO, end: int) -> list[Record]:
    """Return about `END_BYTES` of records that precede an offset, not counting unreadable lines."""
    records: list[Record] = []
    size = 0
    for line in lines_backward(file, 0, end):
        if record := parse_record(line):
            records.append(record)
            size += len(line)
        if size >= END_BYTES:
            break
    return records[::-1]


def _nonfinite_to_none(value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {key: _nonfinite_to_none(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_nonfinite_to_none(item) for item in value]
    return value
