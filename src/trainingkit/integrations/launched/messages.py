"""Tell the user what a launched worker does, and the launcher what it refuses."""

from __future__ import annotations

import functools
import os
from typing import NoReturn

from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import Detail, print_line
from trainingkit.integrations.scripts.jobs.job_reports import LAUNCH_LABEL, WorkerSettings
from trainingkit.launch.json_files import write_report


@functools.cache
def notify(text: str) -> None:
    """Print a line once on each host."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        print_line(text)


def labeled_detail(text: str, brief: str) -> Detail:
    """Return a line for the log, whose `brief` form, if any, is marked as ours among the script's own output."""
    return Detail(text, LAUNCH_LABEL + brief if brief else "")


def refuse(problem: str, *, found: str | None = None, next_step: str) -> NoReturn:
    """End the job on all hosts. The launchers print the error, even if the script catches the exit."""
    error = ConfigError(problem, found=found, next_step=next_step)
    write_report(WorkerSettings.from_environment().refusal_file, str(error))
    raise SystemExit(error.exit_code)


def report_difference(problem: str, found: str, next_step: str, *, is_certain: bool) -> None:
    """Refuse a difference between the ranks, or warn of it if the script may intend it or the user allows it."""
    if is_certain and not WorkerSettings.from_environment().options.allow_differences:
        refuse(problem, found=found, next_step=f"{next_step} If the difference is intended, add --allow-differences.")
    notify(f"Warning: {problem} Found: {found}. {next_step}")
