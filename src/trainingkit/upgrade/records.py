"""Convert the details of a run's records."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

_STATED_SPEEDUP = re.compile(r"(\d{1,6}\.\d\d) times that of the fastest host \((.{1,255}?)\) alone")
_NO_MESSAGE = re.compile(r" |train |Page: |Step \d+ of \d+ |Step \d+ loss ")
"""The start of an indented line, a progress bar or the report's path."""


def upgrade_event_detail(event: str, text: str, detail: dict[str, Any]) -> dict[str, Any]:
    """Return an event's detail with the values that used to be only in its text."""
    if detail:
        return detail
    if event == "speed":
        return read_stated_speedup(text) or detail
    if event == "resume" and text.startswith("Continuing after step"):
        return {"continues": True}
    return detail


def read_stated_speedup(text: str) -> dict[str, Any] | None:
    """Return the table of the `Speedup` that a stored text states, if any."""
    match = _STATED_SPEEDUP.search(text)
    return {"factor": float(match[1]), "fastest_host": match[2]} if match else None


def read_logged_failure(output: str, time_s: float) -> dict[str, Any] | None:
    """Return the table of a `CommandState` if `output.log` ends with an error, which used to be its only record."""
    lines = (line for line in reversed(output.splitlines()) if line.strip() and not _NO_MESSAGE.match(line))
    last = next(lines, "")
    if not last.startswith("error: "):
        return None
    return {"stage": "failed", "message": last.removeprefix("error: "), "time_s": time_s}


def upgrade_traffic(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table of a `Traffic` whose plan says whether each host sends one message."""
    topology, algorithm, owners, *by_host = stored["plan"]
    return {**stored, "plan": [topology, algorithm, owners, any(by_host)]}


def upgrade_host_record(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table of a `HostRecord` whose `part` says whether this host has started or joined its open run."""
    if stored["part"] or not stored["is_open"]:
        return dict(stored)
    return {**stored, "part": "first" if stored["listen"] or stored["origin"] else "joined"}
