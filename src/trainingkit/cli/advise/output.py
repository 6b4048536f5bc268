"""Advice on the screen and as JSON."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trainingkit.advise.link_rate import STATED, wire_bps
from trainingkit.cli.advise.train_options import list_settings_to_delete, overrides_of, paste_line, script_line
from trainingkit.cli.json_file import write_json_file
from trainingkit.cli.tables import print_table
from trainingkit.core.units import format_bytes, format_count, format_seconds
from trainingkit.netlab.rates import format_rate
from trainingkit.report.tables import Table
from trainingkit.sync.auto.levels import PLAIN

if TYPE_CHECKING:
    from trainingkit.sync.auto.advice import Advice, Row
    from trainingkit.sync.auto.forecast import Link
    from trainingkit.sync.auto.levels import Level
    from trainingkit.sync.section import SyncSection

COLUMNS = ("", "compression", "sent/step", "step", "waits", "vs plain", "speed kept", "hides", "extra steps")
BEYOND = "*"
BEST, OWN = "best", "recipe's own"
COMPARED = "The best level has the shortest step after counting its extra steps to a loss, which are rough estimates."
FORMAT = 1


def print_advice(advice: Advice, notes: Mapping[str, Any], sync: SyncSection) -> None:
    """Print the measurements, a table of compression levels, and the recommended changes to the recipe's `sync`."""
    sys.stdout.write("\n".join(_situation(advice, notes)) + "\n\n")
    own = advice.situation.own
    unrated = own.index if own is not None and own.added else None
    rows = tuple(_cells(row, best=at == advice.best, unrated=at == unrated) for at, row in enumerate(advice.rows))
    note = "" if all(row.allowed for row in advice.rows) else f"{BEYOND} is used only once a run has proved stable"
    print_table(Table("Predicted time of a step with each compression", COLUMNS, rows, note))
    options = [] if advice.keeps_own else [line(advice.chosen.level, sync) for line in (script_line, paste_line)]
    sys.stdout.write("\n".join([COMPARED, *advice.sentences, *options]) + "\n")


def write_advice(advice: Advice, notes: Mapping[str, Any], sync: SyncSection, path: Path) -> None:
    """Write the advice as JSON, or raise `ConfigError` if the file is not writable."""
    write_json_file(path, json.dumps(to_table(advice, notes, sync), indent=1) + "\n")


def to_table(advice: Advice, notes: Mapping[str, Any], sync: SyncSection) -> dict[str, Any]:
    """Convert the advice to JSON values. Key names include their units."""
    situation = advice.situation
    rows = [{**_level(row.level), **{n: v for n, v in asdict(row).items() if n != "level"}} for row in advice.rows]
    return {
        "format": FORMAT,
        "best": advice.best,
        "rho": advice.rho,
        "sentences": list(advice.sentences),
        "keeps_own": advice.keeps_own,
        "set": [] if advice.keeps_own else overrides_of(advice.chosen.level, sync),
        "take_out": [] if advice.keeps_own else list_settings_to_delete(advice.chosen.level, sync),
        "ranks": situation.ranks,
        "none_s": situation.none_s,
        "rest_s": situation.rest_s,
        "window": asdict(situation.window),
        "link": asdict(situation.link),
        "rungs": rows,
        "notes": dict(notes),
    }


def _level(level: Level) -> dict[str, Any]:
    """Describe a compression level with the JSON file's released key names."""
    rounds = {"every": level.every, "tau": level.tau} if level.local_steps else {}
    return {"rung": level.codec, "normalise": level.normalise, **rounds, "extra_steps": level.extra_steps}


def _situation(advice: Advice, notes: Mapping[str, Any]) -> list[str]:
    situation, window, link = advice.situation, advice.situation.window, advice.situation.link
    parameters = format_count(notes["parameters"])
    return [
        f"model   {parameters} parameters in {notes['buckets']} buckets, {situation.ranks} ranks",
        f"step    {format_seconds(situation.none_s)} without communication; "
        f"gradients are ready over the last {format_seconds(window.hide_s)} of it",
        f"link    {_rate(link, notes)}, {format_seconds(link.latency_s)} per collective; {notes['link']}",
        f"rho     {advice.rho:.3g}: sending fp32 gradients takes {advice.rho:.3g} times as long as computing a step",
    ]


def _rate(link: Link, notes: Mapping[str, Any]) -> str:
    """Format the link rate. A rate given by the user is shown with its payload rate after headers."""
    payload = format_rate(8 * link.bytes_per_s)
    if notes["link"] != STATED:
        return f"{payload} per rank"
    return f"{format_rate(wire_bps(link))} per rank ({payload} after headers)"


def _cells(row: Row, *, best: bool, unrated: bool) -> tuple[str, ...]:
    marks = [mark for mark, holds in ((BEST, best), (OWN, row.own)) if holds]
    return (
        ", ".join(marks),
        _name(row),
        format_bytes(row.sent_bytes),
        format_seconds(row.step_s),
        format_seconds(row.exposed_s),
        f"{row.vs_plain:.2f}",
        f"{row.kept_share:.1%}",
        "yes" if row.hides else "no",
        "?" if unrated else f"{row.level.extra_steps:.0%}",
    )


def _name(row: Row) -> str:
    if row.level.codec == PLAIN:
        return "plain DDP, fp32"
    name = row.own or str(row.level)
    return name if row.allowed else f"{name} {BEYOND}"
