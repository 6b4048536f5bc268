"""Summarize the state of a run from its folder, for `trainingkit status` and the Python API."""

from __future__ import annotations

import contextlib
import math
import os
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import numpy as np

from trainingkit.core import outcome, run_index
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.space_wait import describe_space_wait
from trainingkit.core.units import format_plural
from trainingkit.report import steptable
from trainingkit.report.diagnosis import Diagnosis
from trainingkit.report.history import FOR_STATUS
from trainingkit.report.hosts import HostShare, describe_hosts
from trainingkit.report.rundata import RunData, read_run

State = Literal["starting", "training", "waiting", "finishing", "finished", "stopped", "failed", "interrupted"]
RECENT_STEPS = 50
"""The number of steps from which the remaining time is estimated."""
OVERDUE_S = 15.0
"""A run is waiting if its next step is this much later than twice the slowest recent step."""
TAIL_BYTES = 8192


@dataclass(frozen=True)
class RunStatus:
    """The state of a run on this machine. A value that is not known is None.

    Attributes:
        folder: The run folder, or None while the command is still checking its inputs or connecting.
        state: While its command runs, "starting", "training", "waiting" or "finishing". Afterward "finished",
            "stopped" (on request, with a snapshot), "failed", or "interrupted" (by a kill or a reboot).
        step: The last completed step.
        loss: The latest training loss. With separate disks, it may cover only this host's samples.
        left_s: The estimated seconds until the last step.
        message: What the run is waiting for, or why it has failed.
        updated_s: The Unix time of the last step, or of the launch.
        pid: The process ID of the running command.
        uses: The device, the precision and the state of each speed-up, as observed in training.
        host_shares: In an invited run, each host's role, share of the samples and link.
        diagnosis: What limits an invited run, and the change that would help most.
    """

    folder: Path | None
    state: State
    step: int = 0
    total_steps: int | None = None
    loss: float | None = None
    validation_loss: float | None = None
    hosts: int | None = None
    workers: int | None = None
    left_s: float | None = None
    message: str = ""
    updated_s: float | None = None
    pid: int | None = None
    uses: dict[str, str] = field(default_factory=dict, hash=False)
    host_shares: tuple[HostShare, ...] = ()
    diagnosis: Diagnosis | None = None

    @property
    def is_active(self) -> bool:
        """Whether the run's command is still running."""
        return self.state in ("starting", "training", "waiting", "finishing")


def read_status(run: RunFolder) -> RunStatus:
    """Read the status of a run folder in which any file may be missing."""
    is_active, (launched_s, pid) = run_index.is_active(run), run_index.latest_launch(run)
    if run.job.is_file():
        return _read_job_status(run, pid, is_active=is_active)
    data = read_run(run, FOR_STATUS)
    table, start = steptable.build(data.ranks), data.last_start
    step = max([*table.step[-1:].tolist(), start.start_step if start else 0])
    total = start.total_steps if start else None
    stepped_s, recent = (float(table.time_s[-1]) if len(table) else 0.0), table.step_s[-RECENT_STEPS:]
    state: State
    message, left_s = "", None
    if not is_active:
        state, message = _final_state(data, step)
        if state == "finished" and run.unfinished.exists() and run.script.is_file():
            state = "interrupted"
            message = outcome.SCRIPT_UNFINISHED
        if state == "finished":  # A host that has copied the result may lack the last records.
            step = max(each.step for each in data.outcomes.values())
        elif (last := last_message(run.output)).startswith("error: "):
            state, message = "failed", last.removeprefix("error: ")  # Only the launcher knows why a worker has died.
    elif message := describe_space_wait(run):
        state = "waiting"
    elif stepped_s <= launched_s:
        message = last_message(run.output)
        state = "waiting" if "waiting" in message.lower() or "This host is a spare" in message else "starting"
    elif total and step >= total:
        state = "finishing"
    elif spare := next((each for each in data.events if each.detail.get("has_left") and each.time_s > stepped_s), None):
        state, message = "waiting", spare.text
    elif time.time() - stepped_s > OVERDUE_S + 2 * recent.max():
        state, message = "waiting", last_message(run.output)
    else:
        state = "training"
        rows = np.flatnonzero(table.attempt == table.attempt[-1])[-RECENT_STEPS:]
        steps = table.step[rows[-1]] - table.step[rows[0]]
        step_s = (table.time_s[rows[-1]] - table.time_s[rows[0]]) / steps if steps else recent[-1]
        left_s = max(0.0, float(step_s)) * (total - step) if total else None
    names = {each.host for each in data.starts if start and each.attempt == start.attempt}
    shares, diagnosis = describe_hosts(data)
    if state == "training":
        message = _describe_arrivals(run, spares=sum(bool(share.reason) for share in shares))
    return RunStatus(
        folder=run.root,
        state=state,
        step=step,
        total_steps=total,
        loss=next(filter(math.isfinite, table.loss[::-1][:RECENT_STEPS].tolist()), None),
        validation_loss=data.evals[-1].metrics.get("loss") if data.evals else None,
        hosts=max(len(names), start.disks) if start else None,
        workers=start.world_size if start else None,
        left_s=left_s,
        message=message,
        updated_s=max(stepped_s, launched_s) or None,
        pid=pid if is_active else None,
        uses=data.uses,
        host_shares=tuple(shares),
        diagnosis=diagnosis,
    )


def _describe_arrivals(run: RunFolder, spares: int) -> str:
    with contextlib.suppress(OSError, ValueError):
        count = int(run.arrivals.read_bytes()) - spares
        if count > 0:
            return f"Connected, and still loading: {format_plural(count, 'more host')}."
    return ""


def _read_job_status(run: RunFolder, pid: int | None, *, is_active: bool) -> RunStatus:
    """Read the status of a job of `launch --hosts N`, whose loss and length only the script knows."""
    from trainingkit.launch.workers.job_reports import JobStatus

    job = JobStatus.read(run) or JobStatus("starting")
    status = RunStatus(
        run.root,
        job.state,
        job.steps,
        hosts=job.hosts,
        workers=job.workers,
        message=job.message,
        updated_s=job.updated_s,
        uses=job.summary,
    )
    if not status.is_active:
        return status
    if not is_active:
        return replace(status, state="interrupted", message="")
    if job.state != "training" and not job.message:
        status = replace(status, message=last_message(run.output))
    return replace(status, pid=pid)


def starting_commands() -> list[RunStatus]:
    """Return the status of each command that has no run folder yet."""
    logs = run_index.list_startup_logs()
    return [RunStatus(None, "starting", message=last_message(log), pid=pid) for pid, log in sorted(logs.items())]


def find_runs() -> list[RunFolder]:
    """Return the runs that this user has launched and those in ./runs: the active ones first, then the newest."""

    def order(run: RunFolder) -> tuple[bool, float]:
        with contextlib.suppress(OSError):
            return run_index.is_active(run), run.root.stat().st_mtime
        return False, 0.0

    nearby = (RunFolder(recipe.parent.resolve()) for recipe in Path("runs").glob("*/recipe.toml"))
    return sorted({*run_index.list_runs(), *nearby}, key=order, reverse=True)


def last_message(log: Path) -> str:
    """Return the last line of a command's output, without indented details and progress."""
    with contextlib.suppress(OSError), open(log, "rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
        lines = reversed(file.read().decode(errors="replace").splitlines())
        line = next((each for each in lines if each.strip() and not each.startswith((" ", "train ", "Page: "))), "")
        return "" if line.startswith("step ") or line.endswith(" ran with:") else line
    return ""


def _final_state(data: RunData, step: int) -> tuple[State, str]:
    """Return how a run has ended, and why if it has failed or continues without this host."""
    # A worker that has dropped out of an elastic run leaves an outcome of an earlier step.
    outcomes = {rank: each for rank, each in data.outcomes.items() if each.step >= step}
    outcomes = outcomes or {
        rank: each for rank, each in data.outcomes.items() if each.status == "failed" or each.advised
    }
    if not outcomes:
        return "interrupted", ""
    verdict = outcome.verdict(outcomes, 0, {})
    if verdict.status not in ("done", "preempted"):
        return "failed", " ".join(verdict.message.splitlines()[:2])
    if verdict.status == "done":
        return "finished", ""
    return "stopped", verdict.message if verdict.advised else ""
