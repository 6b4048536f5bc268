"""Run metrics, stored in `metrics/rank-*.jsonl` as one JSON object per line.

The files are append-only. A resumed run writes a higher `attempt`, and the latest attempt wins for repeated steps.
"""

from __future__ import annotations

import dataclasses
import json
import math
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from trainingkit.core.files import end_last_line

PHASES = ("input", "forward", "backward", "encode", "wire", "decode", "stall", "update", "other")
"""The phases of a step, in order. They do not overlap, and add up to `step_s`.

`stall` is the wait for peers or the network after this rank's backward pass. `encode`, `wire` and `decode` count only
time that did not overlap with the backward pass; overlapped time is recorded in `hidden`.
"""
SPEED_EVENT = "speed"
HOSTS_EVENT = "hosts"
"""The periodic event whose `detail` describes the links and the work of invited hosts."""


@dataclass(frozen=True)
class StartRecord:
    """The configuration and hardware of one rank, written at the start of each attempt.

    Args:
        stages: With pipeline parallelism, the split into stages and this rank's position (`place`).
        disks: The number of separate copies of the run folder.
        branch: In an open run, the ID of the branch that this attempt trains.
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


def read_records(path: Path) -> tuple[list[Record], int]:
    """Return a file's records and its number of unreadable lines. A killed rank leaves at most one."""
    records: list[Record] = []
    bad = 0
    if not path.exists():
        return records, bad
    for line in path.read_text(encoding="utf-8", errors="replace").splitlines():
        if not line.strip():
            continue
        try:
            row = json.loads(line)
            kind = KINDS[row.pop("kind")]
            known = {f.name for f in dataclasses.fields(kind)}
            records.append(kind(**{k: v for k, v in row.items() if k in known}))
        except (ValueError, KeyError, TypeError, AttributeError):
            bad += 1
    return records, bad


def _nonfinite_to_none(value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {key: _nonfinite_to_none(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_nonfinite_to_none(item) for item in value]
    return value
