"""Build the report's tables from records in which any field may be missing."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from trainingkit.core.decisions import LAYER_FORMAT, TUNED
from trainingkit.core.records import EXPERTS_EVENT, HOSTS_EVENT, LENGTH_EVENT, StartRecord
from trainingkit.core.units import format_bytes, format_count
from trainingkit.report.rundata import MAX_NAMES, RunData
from trainingkit.report.sentences import format_timestamp

MAX_ROWS = 300


@dataclass(frozen=True)
class Table:
    """A titled table of strings. `note` is shown below it, or in its place if there are no rows."""

    title: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    note: str = ""


def value_text(name: str, value: Any) -> str:
    """Format a value, inferring its unit from its name."""
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if is_number and name.endswith("_bytes"):
        return format_bytes(value)
    if is_number and name == "parameters":
        return f"{format_count(value)} ({value:,})".replace(",", " ")
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, (list, tuple)) and all(isinstance(item, str) for item in value):
        return "; ".join(value)
    return json.dumps(value, ensure_ascii=False) if isinstance(value, (dict, list, tuple)) else str(value)


def facts(title: str, values: Mapping[str, Any], empty: str) -> Table:
    """Build a two-column table from a flat mapping."""
    rows = tuple((name.replace("_", " "), value_text(name, value)) for name, value in values.items())
    return Table(title, ("what", "value"), rows, "" if rows else empty)


def machine_table(run: RunData) -> Table:
    """Describe the hosts of the latest attempt, one per column."""
    last = [s for s in run.starts if s.attempt == run.starts[-1].attempt]
    hosts: dict[str, list[StartRecord]] = {}
    for start in last:
        hosts.setdefault(str(start.host), []).append(start)
    described = {host: _describe_machine(starts) for host, starts in list(hosts.items())[:MAX_NAMES]}
    names = list(dict.fromkeys(name for values in described.values() for name in values))
    rows = tuple((name.replace("_", " "), *(d.get(name, "") for d in described.values())) for name in names)
    note = "" if rows else "No machine information was recorded."
    if len(hosts) > MAX_NAMES:
        note = f"The first {MAX_NAMES} of {len(hosts)} hosts are shown."
    return Table("Machine", ("what", *described), rows, note)


def memory_table(run: RunData) -> Table:
    """List each rank's persistent memory and its mesh coordinates."""
    axes = list(dict.fromkeys(axis for each in run.timelines for axis in each.place))
    parts = list(dict.fromkeys(name for each in run.timelines for name in each.memory))
    rows = (
        (
            str(each.rank),
            *(str(each.place.get(axis, "")) for axis in axes),
            *(format_bytes(each.memory[name]) if name in each.memory else "" for name in parts),
        )
        for each in run.timelines
    )
    return _truncated_table("Memory by rank", ("rank", *axes, *parts), rows, "No memory usage was recorded.")


def _describe_machine(starts: list[StartRecord]) -> dict[str, str]:
    ranks = ", ".join(str(s.rank) for s in starts)
    threads = ", ".join(sorted({str(s.threads) for s in starts}))
    values = {"ranks": ranks, "threads per worker": threads}
    values |= {name: value_text(name, value) for name, value in starts[0].machine.items()}
    return values | {name: str(version) for name, version in starts[0].versions.items()}


def attempts_table(run: RunData) -> Table:
    """List each start of the run, and each change of its workers without a restart."""
    first = {s.attempt: s for s in reversed(run.starts)}
    changed = {event.attempt for event in run.member_changes}
    rows = []
    number = 0
    for attempt, start in sorted(first.items()):
        if attempt in changed:
            change = "workers changed"
        else:
            number += 1
            change = f"start {number}"
        rows.append((change, format_timestamp(start.time_s), str(start.world_size), str(start.start_step)))
    note = f"{run.repeated_steps} step(s) were repeated after a resume; the report shows the later results."
    columns = ("change", "when", "workers", "after step")
    return Table("Starts and changes of workers", columns, tuple(rows), note if run.repeated_steps else "")


def decisions_table(run: RunData) -> Table:
    """List the automatic decisions and their reasons."""
    rows = (
        (str(d.get("step", "")), str(d.get("choice", "")), value_text("", d.get("value")), str(d.get("reason", "")))
        for d in run.decisions
        if not str(d.get("choice", "")).startswith((LAYER_FORMAT, TUNED))  # these have their own tables
    )
    columns = ("step", "choice", "value", "reason")
    return _truncated_table("Decisions", columns, rows, "No automatic choice was recorded.")


def tuning_table(rows: Iterable[Mapping[str, Any]]) -> Table | None:
    """List the autotuning results and their speedups, or return None if there are none."""
    last = {str(d.get("choice", "")): d.get("value") for d in rows}
    winners = [value for name, value in last.items() if name.startswith(TUNED) and isinstance(value, dict)]
    if not winners:
        return None
    cells = tuple(
        (
            str(value.get("choice", "")),
            str(value.get("taken", "")),
            str(value.get("instead_of") or "-"),
            _format_speedup(value),
        )
        for value in winners
    )
    return _truncated_table("Chosen by timing", ("choice", "selected", "instead of", "speedup"), cells, "")


def _format_speedup(winner: Mapping[str, Any]) -> str:
    speedup = winner.get("speedup")
    if not winner.get("instead_of") or not isinstance(speedup, (int, float)):
        return "no valid alternative"
    return f"{speedup:.3g} times as fast"


def formats_table(run: RunData) -> Table | None:
    """List each layer's final precision with the step and reason of the choice, or return None."""
    last = {str(d.get("choice", "")): d for d in run.decisions}
    layers = {name.removeprefix(LAYER_FORMAT): d for name, d in last.items() if name.startswith(LAYER_FORMAT)}
    if not layers:
        return None
    default = last.get("compute type", {})
    rows = [
        (name, value_text("", d.get("value")), str(d.get("step", "")), str(d.get("reason", "")))
        for name, d in [*layers.items(), ("everything else", {"step": 0, **default})]
    ]
    return _truncated_table("Number formats", ("layer", "format", "since step", "why"), rows, "")


def events_table(run: RunData) -> Table:
    """List events such as snapshots, skipped steps and resumes in order."""
    events = (event for event in run.events if event.event not in (EXPERTS_EVENT, HOSTS_EVENT, LENGTH_EVENT))
    rows = ((format_timestamp(e.time_s), str(e.step), str(e.event).replace("_", " "), str(e.text)) for e in events)
    return _truncated_table("Events", ("when", "step", "event", "what happened"), rows, "No event was recorded.")


def evaluations_table(run: RunData) -> Table:
    """List the evaluations, with a column per metric."""
    metrics = list(dict.fromkeys(name for e in run.evals for name in e.metrics))
    rows = (
        (str(e.step), *(_format_metric(e.metrics.get(name)) for name in metrics), str(e.samples), f"{e.seconds:.2f}")
        for e in run.evals
    )
    columns = ("step", *(name.replace("_", " ") for name in metrics), "samples", "seconds")
    return _truncated_table("Evaluations", columns, rows, "No evaluation on held-out data is recorded.")


def _format_metric(value: Any) -> str:
    return f"{value:.4f}" if isinstance(value, (int, float)) else "not finite"


def _truncated_table(title: str, columns: tuple[str, ...], rows: Iterable[tuple[str, ...]], empty: str) -> Table:
    all_rows = tuple(rows)
    note = empty if not all_rows else ""
    if len(all_rows) > MAX_ROWS:
        note = f"The last {MAX_ROWS} of {len(all_rows)} are shown; the run folder holds all."
    return Table(title, columns, all_rows[-MAX_ROWS:], note)
