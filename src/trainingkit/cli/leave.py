"""`trainingkit leave` frees this machine, and `trainingkit clean` deletes what a joined run has left on it."""

from __future__ import annotations

import contextlib
import shlex
import time
from collections.abc import Callable
from pathlib import Path

from trainingkit.cli.options import Flag, active_runs, only_run, resolve_name, run_folder
from trainingkit.core import exitcodes, run_index
from trainingkit.core.errors import ClusterError, RunFolderError
from trainingkit.core.files import cache_folder, short_path
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes, format_names, format_seconds, parse_seconds

POLL_S = 0.2
MAX_NAMED_FILES = 5


def leave(run: Path | None = None, *, wait: str = "10min") -> int:
    """Free this machine after the current step. The run continues on its other machines.

    This machine saves its state, and can join again later. To stop all machines instead, use `trainingkit stop`.

    Examples:
      trainingkit leave
      trainingkit leave runs/finetune-20261130-120000 --wait 0s

    Exit codes: 0 this machine is free, 1 it has not left in time, 2 nothing is running, or the run needs this machine.

    Parameters
    ----------
    run
        The run folder, or its name. Default: the only active run.
    wait
        How long to wait until this machine has left. With 0s, the command only makes the request.
    """
    from trainingkit.report.next_step import newest_step, return_command
    from trainingkit.report.status import read_status

    wait_s = parse_seconds(wait, field="--wait")
    if run is None and not active_runs() and (pid := _only_starting_join()):
        return _free_machine(pid, wait_s, lambda: pid in run_index.list_startup_logs())
    folder = only_run(active_runs(), "active") if run is None else RunFolder(resolve_name(run).resolve())
    _free_machine(_find_launcher(folder), wait_s, lambda: run_index.is_active(folder))
    if not wait_s:
        return exitcodes.DONE
    if newest_step(folder) is not None and read_status(folder).state != "finished":
        print_line(f"  to return: {return_command(folder)}")
    print_cleanup_line(folder)
    return exitcodes.DONE


def _only_starting_join() -> int | None:
    """Return the process of a `join` that has no run folder yet, as during its downloads, if there is exactly one."""
    import psutil

    joins = []
    for pid in run_index.list_startup_logs():
        with contextlib.suppress(psutil.Error):
            words = psutil.Process(pid).cmdline()
            command = next((word for word in words if word in ("join", "train", "resume", "launch")), "")
            if command == "join":
                joins.append(pid)
    return joins[0] if len(joins) == 1 else None


def _find_launcher(run: RunFolder) -> int:
    """Return the process ID of the run's command. Raise an error unless it is running and may leave."""
    from trainingkit.launch.hosts.leaving import can_leave

    if not run_index.is_active(run):
        raise RunFolderError(
            "No job on this machine is using this run folder.",
            field="RUN",
            found=str(run.root if run.hosts.is_file() else run_folder(run.root, may_be_job=True).root),
            next_step="To list this machine's runs: trainingkit status",
        )
    pid = run_index.running_launcher(run)
    if pid is None or not can_leave(run):
        problem = "The other machines cannot continue this run without this one, so it has not left."
        raise RunFolderError(
            problem if pid and not run.job.is_file() else "This job cannot be left with this command.",
            field="RUN",
            found=str(run.root),
            next_step=f"To stop all machines: trainingkit stop {shlex.quote(short_path(run.root))}",
        )
    return pid


def _free_machine(pid: int, wait_s: float, is_active: Callable[[], bool]) -> int:
    from trainingkit.launch.hosts.leaving import ask_to_leave

    request = ask_to_leave(pid)
    print_line("Asked this machine to finish its step, save and leave the run.")
    if not wait_s:
        return exitcodes.DONE
    deadline = time.monotonic() + wait_s
    while is_active():
        if time.monotonic() > deadline:
            raise ClusterError(
                f"This machine has not left within {format_seconds(wait_s)}. The request still holds.",
                field="--wait",
                next_step=f"To leave at once, without saving: kill {pid}",
            )
        time.sleep(POLL_S)
    if request is not None:
        request.unlink(missing_ok=True)
    print_line("This machine is free.")
    return exitcodes.DONE


def print_cleanup_line(run: RunFolder) -> None:
    """Print the command that deletes what `join` has left of a run, if it has left anything."""
    from trainingkit.launch.hosts.leftovers import has_leftovers
    from trainingkit.report.only_copy import describe_only_copy

    if has_leftovers(run):
        if reason := describe_only_copy(run):
            print_line(f"Warning: This machine may have the only copy, so `clean` refuses to delete it. {reason}")
        folder = short_path(run.root)
        folder = f"./{folder}" if folder.startswith("-") else folder
        print_line(f"To delete this machine's copy: trainingkit clean {shlex.quote(folder)}")


def clean(run: Path, *, force: Flag = False) -> int:
    """Delete what `trainingkit join` has left of a run on this machine.

    That is the run folder with its snapshots (checkpoints) and a script's outputs, the saved invitation, and the files
    that were downloaded from the run. Files that you have added or changed are kept, as are downloads that another run
    uses. A run that this machine has started is never deleted. The command refuses while this machine may have the only
    copy of the newest step.

    Example: trainingkit clean runs/finetune-20261130-120000

    Parameters
    ----------
    run
        The run folder, as `join` has printed it.
    force
        Also delete steps and outputs that no other machine is known to have. Your own files are still kept.
    """
    from trainingkit.launch.hosts.leftovers import delete_leftovers, require_leftovers
    from trainingkit.report.only_copy import describe_only_copy

    folder = RunFolder(run.resolve())
    shown = short_path(folder.root)
    require_leftovers(folder)
    if not force and (reason := describe_only_copy(folder)):
        raise RunFolderError(
            f"{reason} Nothing was deleted.",
            field="RUN",
            found=shown,
            next_step="Give the run's owner a copy of this folder, or the result of `trainingkit export`. Once they "
            "have what they need, repeat this command with --force.",
        )
    result = delete_leftovers(folder, keeps_undelivered=not force)
    print_line(f"Deleted {format_bytes(result.deleted_bytes)} of the run {shown}.")
    if folder.root.is_dir() and (kept := sorted(path.name for path in folder.root.iterdir())):
        print_line(f"Kept in {shown}, because it may be yours or the only copy: {format_names(kept, MAX_NAMED_FILES)}")
    if result.undelivered:
        names = format_names(result.undelivered, MAX_NAMED_FILES)
        print_line(f"The job wrote these files only on this machine. Delete them if its owner needs none: {names}")
    if result.shared:
        paths = format_names([short_path(path) for path in result.shared], MAX_NAMED_FILES)
        print_line(f"Kept, because another run uses it: {paths}")
    print_line(
        f"All runs share the tokenized data in {short_path(cache_folder(''))} and the models in Hugging Face's cache, "
        "so those remain."
    )
    return exitcodes.DONE
