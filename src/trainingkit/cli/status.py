"""`trainingkit status`: list this machine's runs, and what each is doing."""

from __future__ import annotations

import json
import shlex
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from trainingkit.cli.options import Flag, Location, resolve_name, run_folder
from trainingkit.cli.output import print_text
from trainingkit.core import run_index
from trainingkit.core.files import short_path
from trainingkit.core.logging import is_verbose, print_line, set_verbose
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_plural, format_seconds
from trainingkit.core.urls import is_url

if TYPE_CHECKING:
    from trainingkit.report.status import RunStatus

ENDED_RUNS_SHOWN = 10
COLUMNS = ("RUN", "STATE", "STEP", "LOSS", "HOSTS", "TIME LEFT", "UPDATED")


def status(
    run: Location = None,
    *,
    as_json: Annotated[bool, Parameter(name="--json", negative="")] = False,
    show_all: Annotated[bool, Parameter(name="--all", negative="")] = False,
    verbose: Flag = False,
) -> None:
    """List this machine's runs with their state, step, loss, hosts and time left, or what they wait for.

    It works in any folder, and never affects a run.

    Examples:
      trainingkit status
      trainingkit status runs/finetune-20261130-120000
      trainingkit status --json

    Parameters
    ----------
    run
        A run folder, its name or its URL. Shows only this run: whether its model is improving, whether the other
        machines help, which are missing, and the commands that come next.
    as_json
        Print a JSON list with one object per run.
    show_all
        List all runs. Default: the active ones and the ten newest others, or all with --json.
    verbose
        With a run, also show its device, precision and speed-ups, or under `launch`, its link and traffic.
    """
    set_verbose(verbose)
    from trainingkit.report.status import find_runs, read_status, starting_commands

    runs = find_runs() if run is None else [_find_run(run)]
    limit = len(runs) if show_all or as_json else sum(map(run_index.is_active, runs)) + ENDED_RUNS_SHOWN
    statuses = [*(starting_commands() if run is None else ()), *map(read_status, runs[:limit])]
    if as_json:
        print_line(json.dumps([asdict(each) for each in statuses], indent=2, default=str))
    elif not statuses:
        print_line("No runs were found on this machine. Start one with: trainingkit train quickstart")
    else:
        details = [*_details(runs[0], statuses[0]), *_hosts(statuses[0])] if run else []
        print_text("\n".join([*_table(statuses, summarize=run is None), *details]))
        if runs[limit:]:
            print_line(f"Add --all for {format_plural(len(runs) - limit, 'older run')}.")


def _find_run(path: Path) -> RunFolder:
    if is_url(path):
        from trainingkit.recovery.bucket import open_run

        return open_run(path, records_only=True)
    run = RunFolder(resolve_name(path).resolve())
    return run if run.hosts.is_file() else run_folder(path)  # It has no recipe while it waits for its hosts.


def _table(statuses: list[RunStatus], *, summarize: bool) -> list[str]:
    """Return aligned rows. Nothing is wrapped, so that a folder can be copied. `summarize` adds what a run lacks."""
    header, *rows = _align([COLUMNS, *map(_cells, statuses)])
    lines = [header]
    for row, each in zip(rows, statuses, strict=True):
        notes = [each.message]
        if each.is_active and summarize:
            notes += [host.describe() for host in each.missing]
            notes.append(each.diagnosis.reason if each.diagnosis else "")
        lines += [row, *(f"  {note}" for note in notes if note)]
    return lines


def _align(rows: list[tuple[str, ...]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]


def _hosts(status: RunStatus) -> list[str]:
    from trainingkit.cluster.channel import printable
    from trainingkit.report import hosts

    if not status.host_shares:
        return []
    shares = [*status.host_shares, *map(hosts.HostShare.from_missing, status.missing)]
    rows = _align([tuple(map(str.upper, hosts.COLUMNS)), *(share.cells() for share in shares)])
    return list(map(printable, ["", *rows, "", *hosts.explain_hosts(status.host_shares, status.diagnosis)]))


def _name(status: RunStatus) -> str:
    if status.folder is None:
        return f"(process {status.pid})"
    return status.url or short_path(status.folder)


def _cells(status: RunStatus) -> tuple[str, ...]:
    return (
        _name(status),
        status.state,
        f"{status.step}/{status.total_steps}" if status.total_steps else str(status.step or "-"),
        "-" if status.loss is None else f"{status.loss:.4f}",
        str(status.hosts or "-"),
        "-" if status.left_s is None else format_seconds(max(1, round(status.left_s))),
        "-" if status.updated_s is None else f"{format_seconds(max(1, round(time.time() - status.updated_s)))} ago",
    )


def _details(run: RunFolder, status: RunStatus) -> list[str]:
    """Return the run's summary, the commands that come next, and its files."""
    from trainingkit.core.bucket_state import is_view
    from trainingkit.launch.hosts.host_record import HostRecord
    from trainingkit.report.commands import next_commands

    if is_view(run):  # The commands and the files of its machines are not available here.
        return [f"  {sentence}" for sentence in status.describe()]
    details = next_commands(run, status)
    if status.is_active:
        if HostRecord.read(run).invited:
            from trainingkit.launch.hosts.invitations import saved_path

            details["invitation"] = f"cat {shlex.quote(str(saved_path(run.root)))}"
        details["process"] = str(status.pid or "unknown")
    for name, path in (("output", run.output), ("report", run.report)):
        if path.exists():
            details[name] = short_path(path)
    lines = [f"  {sentence}" for sentence in status.describe()]
    if status.uses and is_verbose():
        lines += ["  uses:", *(f"    {name}: {text}" for name, text in status.uses.items())]
    return [*lines, *(f"  {name + ':':<12}{text}" for name, text in details.items())]
