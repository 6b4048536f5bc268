"""Format benchmark results as text tables for the terminal, HTML and Markdown."""

from __future__ import annotations

from typing import Any

from trainingkit.bench.result import INTERVAL, Check, Result
from trainingkit.core.units import format_seconds
from trainingkit.report.tables import Table, facts

WORDS = {"rung": "compression level", "steps_to_rung": "steps_to_level", "said_mb": "reported_mb"}
"""Display names for columns and checks whose stored keys use older terms."""


def checks_table(result: Result) -> Table:
    """Build the table of checks with their bounds, goals and outcomes."""
    rows = tuple(
        (
            _shown(claim.name),
            f"{claim.value:.3f}",
            bounds_text(claim),
            claim.unit,
            claim.goal,
            holds_text(claim, result),
        )
        for claim in result.checks
    )
    kinds = list(dict.fromkeys(claim.bounds for claim in result.checks)) or [INTERVAL]
    columns = ("check", "value", kinds[0] if len(kinds) == 1 else "bounds", "unit", "goal", "holds")
    return Table("Checks", columns, rows, _bounds_note(result) if rows else "This benchmark has no checks.")


def _bounds_note(result: Result) -> str:
    names: dict[str, list[str]] = {}
    for claim in result.checks:
        names.setdefault(claim.bounds, []).append(_shown(claim.name))
    return "" if len(names) == 1 else " ".join(f"Bounds of {', '.join(of)}: {kind}." for kind, of in names.items())


def bounds_text(check: Check) -> str:
    """Format a check's bounds, such as '0.951 to 0.982'."""
    return interval_text(check.low, check.high)


def interval_text(low: float | None, high: float | None) -> str:
    """Format an interval, or say that there were too few trials for one."""
    return "too few trials" if low is None or high is None else f"{low:.3f} to {high:.3f}"


def holds_text(check: Check, result: Result) -> str:
    """Return 'yes', 'no', or a note that the machine was too noisy to tell."""
    if not result.quiet:
        return "not judged: noisy machine" if check.holds else "no"
    return "yes" if check.holds else "no"


def rows_table(result: Result) -> Table:
    """Build the generic table of a result's rows."""
    names = list(dict.fromkeys(name for row in result.rows for name in row))
    rows = tuple(tuple(_plain(name, row.get(name)) for name in names) for row in result.rows)
    columns = tuple(_shown(name).replace("_", " ") for name in names)
    return Table(result.facts.get("title", "Rows"), columns, rows, "" if rows else "No rows.")


def _shown(name: str) -> str:
    """Return the display name of a key, keeping any "@" suffix."""
    word, at, about = name.partition("@")
    return f"{WORDS.get(word, word)}{at}{about}"


def facts_table(result: Result) -> Table:
    """Build the table of the command and its settings."""
    shown = {name: value for name, value in result.facts.items() if value is not None}
    return facts(
        "What was run", {"command": result.command, "date": result.date, **shown}, "No settings were recorded."
    )


def machine_table(result: Result) -> Table:
    """Build the table of hardware and package versions."""
    return facts("Machine", {**result.machine, **result.versions}, "No machine was recorded.")


def aa_sentence(result: Result) -> str:
    """Describe the outcome of the A/A noise test."""
    aa = result.aa
    if not aa:
        return "This benchmark has no A/A noise test."
    verdict = "quiet enough" if result.quiet else "too noisy for reliable checks"
    shown = "nothing" if aa["value"] is None else f"{aa['value']:.3f} ({interval_text(aa['low'], aa['high'])})"
    return f"A/A ({aa['of']}, {aa['rounds']} rounds) shows {shown}; the machine is {verdict}."


def _plain(name: str, value: Any) -> str:
    if isinstance(value, float):
        return format_seconds(value) if name.endswith("_s") and not name.endswith("per_s") else f"{value:.4g}"
    return "-" if value is None else str(value)
