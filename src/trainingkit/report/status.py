"""Summarize a run from its folder, for its last screen, `trainingkit status`, the HTML report and the Python API.

The summary answers five questions. Is the model improving? When does the run end? Do the other machines help? Is one
missing? `report.commands` answers the last: What do I do next?
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import numpy as np

from trainingkit.core import outcome, run_index
from trainingkit.core.bucket_state import BucketState, run_url
from trainingkit.core.records import writer_id
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.space_wait import describe_space_wait
from trainingkit.core.summary import MissingHost, Speedup, describe_finish, format_rough_time
from trainingkit.core.units import format_plural
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.report import steptable
from trainingkit.report.diagnosis import Diagnosis
from trainingkit.report.history import FOR_STATUS
from trainingkit.report.hosts import (
    MISSING_ROLE,
    Contribution,
    HostShare,
    describe_hosts,
    missing_hosts,
    own_contribution,
    own_departure,
)
from trainingkit.report.rundata import RunData, read_run
from trainingkit.report.sentences import loss_trend_sentence
from trainingkit.report.steptable import StepTable
from trainingkit.report.summary import LossChange, loss_change, measured_speedup

State = Literal["starting", "training", "waiting", "finishing", "finished", "stopped", "failed", "interrupted"]
RECENT_STEPS = 50
"""The number of steps from which the remaining time is estimated."""
OVERDUE_S = 15.0
"""A run is waiting if its next step is this much later than twice the slowest recent step."""
TAIL_BYTES = 8192
_NO_MESSAGE = re.compile(r" |train |Page: |Step \d+ of \d+ |Step \d+ loss ")
"""The start of an indented line, a progress bar or the report's path."""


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
        host_shares: In an invited run, each present host's role, share of the samples and link.
        diagnosis: What limits an invited run, and the change that would help most.
        loss_change: The first and the latest validation loss, or without two evaluations, the training loss.
        elapsed_s: The seconds of training since the first step, without pauses.
        speedup: The speed of the current machines, or of the whole job once it has finished, relative to one machine.
        missing: The machines that have left or do not answer.
        contribution: On a machine that has joined another one's run, what it has trained.
        url: Where the run is uploaded.
        safe_step: The newest step whose snapshot is complete there.
        uploads: A sentence on that step's age, and on what delays the next upload.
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
    loss_change: LossChange | None = None
    elapsed_s: float | None = None
    speedup: Speedup | None = None
    missing: tuple[MissingHost, ...] = ()
    contribution: Contribution | None = None
    url: str | None = None
    safe_step: int | None = None
    uploads: str = ""

    @property
    def is_active(self) -> bool:
        """Whether the run's command is still running."""
        return self.state in ("starting", "training", "waiting", "finishing")

    @property
    def is_for_another_host(self) -> bool:
        """Whether this machine has trained for another one, which also has the result because none is missing."""
        return self.contribution is not None and not self.missing

    def describe(self) -> list[str]:
        """Return the summary as lines of plain sentences. It has only what is known."""
        lines = [self.describe_progress()]
        if self.contribution is not None:
            lines.append(self.contribution.describe())
        if self.loss_change is not None:
            lines.append(loss_trend_sentence(self.loss_change))
        if self.speedup is not None and self.state != "finished":
            lines.append(f"The run {'is' if self.is_active else 'was'} {self.speedup.describe()}.")
        lines += [host.describe() for host in self.missing]
        lines.append(self.uploads)
        return [line for line in lines if line]

    def describe_progress(self) -> str:
        """Return a sentence on when the run ends or how long it has taken, or "" if that does not apply."""
        if self.state == "finished" and self.step:
            return describe_finish(self.step, self.elapsed_s, self.speedup)
        if self.state != "training":
            return ""
        if self.left_s is None:
            return f"It is at step {self.step}. Only the script knows how many steps are left."
        return f"It is at step {self.step} of {self.total_steps}, with about {format_rough_time(self.left_s)} left."


def read_status(run: RunFolder, *, is_active: bool | None = None) -> RunStatus:
    """Read the status of a run folder in which any file may be missing.

    Args:
        is_active: Whether the run continues. By default, it does while its command runs.
    """
    if is_active is None:
        is_active = run_index.is_active(run) or BucketState.read(run).alive_s is not None
    data = read_run(run, FOR_STATUS)
    return build_status(run, data, steptable.build(data.ranks), is_active=is_active)


def build_status(run: RunFolder, data: RunData, table: StepTable, *, is_active: bool) -> RunStatus:
    """Return the status of a run whose records the caller has already read. `table` must cover all of `data.ranks`."""
    if data.job is not None:
        status = _read_job_status(run, table, is_active=is_active)
    else:
        status = _read_kit_status(run, data, table, is_active=is_active)
    start = data.last_start
    has_all_steps = len(table) > 0 and table.step[0] == 1
    has_losses = len(data.evals) > 1 or np.isfinite(table.loss).sum() > 1
    has_joined = HostRecord.read(run).has_joined
    if url := run_url(run):
        bucket = BucketState.read(run)
        status = replace(status, url=url, safe_step=bucket.safe_step, uploads=bucket.describe(url))
    return replace(
        status,
        loss=next(filter(math.isfinite, table.loss[::-1][:RECENT_STEPS].tolist()), None),
        loss_change=loss_change(data, table) if has_losses else None,
        elapsed_s=float(table.elapsed_s[-1]) if has_all_steps else None,
        speedup=measured_speedup(data, attempt=start.attempt if start else None),
        missing=tuple(missing_hosts(data)),
        contribution=own_contribution(data, writer_id(run.root)) if has_joined else None,
    )


def _read_kit_status(run: RunFolder, data: RunData, table: StepTable, *, is_active: bool) -> RunStatus:
    launched_s, pid = run_index.latest_launch(run)
    start = data.last_start
    step = max([*table.step[-1:].tolist(), start.start_step if start else 0])
    total = data.total_steps
    stepped_s, recent = (float(table.time_s[-1]) if len(table) else 0.0), table.step_s[-RECENT_STEPS:]
    now_s = BucketState.read(run).alive_s or time.time()  # Records from a bucket are up to a minute old.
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
    elif spare := own_departure(data, writer_id(run.root)):
        state, message = "waiting", spare.text
    elif now_s - stepped_s > OVERDUE_S + 2 * recent.max():
        state, message = "waiting", last_message(run.output)
    else:
        state = "training"
        left_s = _recent_step_s(table) * (total - step) if total else None
    names = {each.host for each in data.starts if start and each.attempt == start.attempt}
    shares, diagnosis = describe_hosts(data)
    if state == "training":
        message = _describe_arrivals(run, spares=sum(bool(share.reason) for share in shares))
    return RunStatus(
        folder=run.root,
        state=state,
        step=step,
        total_steps=total,
        validation_loss=data.evals[-1].metrics.get("loss") if data.evals else None,
        hosts=max(len(names), start.disks) if start else None,
        workers=start.world_size if start else None,
        left_s=left_s,
        message=message,
        updated_s=max(stepped_s, launched_s) or None,
        pid=pid if is_active else None,
        uses=data.uses,
        host_shares=tuple(share for share in shares if share.role != MISSING_ROLE),
        diagnosis=diagnosis,
    )


def _recent_step_s(table: StepTable) -> float:
    """Return the recent seconds per step, including the pauses between steps. `table` must not be empty."""
    rows = np.flatnonzero(table.attempt == table.attempt[-1])[-RECENT_STEPS:]
    steps = table.step[rows[-1]] - table.step[rows[0]]
    step_s = (table.time_s[rows[-1]] - table.time_s[rows[0]]) / steps if steps else table.step_s[-1]
    return max(0.0, float(step_s))


def _describe_arrivals(run: RunFolder, spares: int) -> str:
    with contextlib.suppress(OSError, ValueError):
        count = int(run.arrivals.read_bytes()) - spares
        if count > 0:
            return f"Connected, and still loading: {format_plural(count, 'more host')}."
    return ""


def _read_job_status(run: RunFolder, table: StepTable, *, is_active: bool) -> RunStatus:
    """Read the status of a job of `launch --hosts N`. Its length is known only if a transformers Trainer runs it."""
    from trainingkit.launch.job_status import JobStatus

    job = JobStatus.read(run) or JobStatus("starting")
    status = RunStatus(
        run.root,
        job.state,
        job.steps,
        job.total_steps,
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
    if job.state == "training" and job.total_steps and len(table):
        status = replace(status, left_s=_recent_step_s(table) * max(0, job.total_steps - job.steps))
    return replace(status, pid=run_index.latest_launch(run)[1])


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
        line = next((each for each in lines if each.strip() and not _NO_MESSAGE.match(each)), "")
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
