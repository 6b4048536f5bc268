"""Per-rank traces of one step, in the format that Perfetto and Chrome open.

Timestamps are Unix time in microseconds, so ranks with synchronized clocks line up.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from trainingkit.core.files import write_atomic

MAX_FILE_BYTES = 20_000_000
"""Larger files are not read."""
ROWS = ("step", "stages", "exchange")
"""The tracks of a trace: step phases, pipeline micro-batches, and background encoding, sending and decoding."""


@dataclass(frozen=True)
class Span:
    """A named time interval in a trace.

    Args:
        row: The track that shows it, one of `ROWS`.
        begin_s: The start as Unix time.
    """

    row: str
    name: str
    begin_s: float
    seconds: float


@dataclass(frozen=True)
class Timeline:
    """The trace of one step on one rank.

    Args:
        place: The rank's coordinates in the device mesh, if there is one.
        memory: Bytes per category.
    """

    rank: int
    host: str
    step: int
    spans: tuple[Span, ...]
    place: dict[str, int] = field(default_factory=dict)
    memory: dict[str, int] = field(default_factory=dict)


def write(path: Path, timeline: Timeline) -> None:
    """Write a timeline, replacing that of an earlier step."""
    path.parent.mkdir(exist_ok=True)
    write_atomic(path, trace([timeline]))


def trace(timelines: Iterable[Timeline]) -> str:
    """Merge timelines into one trace, with a process per rank and a thread per track."""
    events: list[dict[str, Any]] = []
    others: dict[str, Any] = {}
    for timeline in timelines:
        name = f"rank {timeline.rank} on {timeline.host}"
        events.append({"ph": "M", "name": "process_name", "pid": timeline.rank, "args": {"name": name}})
        for number, row in enumerate(ROWS):
            args = {"name": row}
            events.append({"ph": "M", "name": "thread_name", "pid": timeline.rank, "tid": number, "args": args})
        for span in timeline.spans:
            times = {"ts": round(span.begin_s * 1e6, 1), "dur": round(span.seconds * 1e6, 1)}
            events.append({"ph": "X", "name": span.name, "pid": timeline.rank, "tid": ROWS.index(span.row), **times})
        facts = {"host": timeline.host, "step": timeline.step, "place": timeline.place, "memory": timeline.memory}
        others[str(timeline.rank)] = facts
    return json.dumps({"traceEvents": events, "otherData": others}, separators=(",", ":"))


def read(path: Path) -> Timeline | None:
    """Read a timeline, or return None if the file is incomplete or invalid."""
    try:
        if path.stat().st_size > MAX_FILE_BYTES:
            return None
        content = json.loads(path.read_bytes())
        [(rank, facts)] = content["otherData"].items()
        spans = tuple(
            Span(ROWS[event["tid"]], str(event["name"]), float(event["ts"]) / 1e6, float(event["dur"]) / 1e6)
            for event in content["traceEvents"]
            if event["ph"] == "X"
        )
        numbers = {name: {str(k): int(v) for k, v in facts[name].items()} for name in ("place", "memory")}
        return Timeline(int(rank), str(facts["host"]), int(facts["step"]), spans, **numbers)
    except OSError, ValueError, KeyError, TypeError, AttributeError, IndexError, RecursionError:
        return None
