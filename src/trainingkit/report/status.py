"""Summarize a run from its folder, for its last screen, `trainingkit status`, the HTML report and the Python API.

The summary answers five questions. Is the model improving? When does the run end? Do the other machines help? Is one
missing? `report.commands` answers the last: What do I do next?
"""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from trainingkit.core import run_index
from trainingkit.core.bucket_state import BucketState, run_url
from trainingkit.core.records import writer_id
from trainingkit.core.runfolder import RunFolder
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
)
from trainingkit.report.rundata import RunData, read_run
from trainingkit.report.sentences import loss_trend_sentence
from trainingkit.report.state import RECENT_STEPS, Awaited, Position, State, decide_state, last_line
from trainingkit.report.steptable import StepTable
from trainingkit.report.summary import LossChange, loss_change, measured_speedup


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
        waits_for: In the state "waiting": "hosts", "disk space", a spare's "recall", or a stalled run's next "step".
        failure: In the state "failed", the whole error, with any traceback.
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
    waits_for: Awaited | None = None
    failure: str = ""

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


def read_status(run: RunFolder, *, has_ended: bool = False) -> RunStatus:
    """Read the status of a run folder in which any file may be missing.

    Args:
        has_ended: Whether the caller has just ended the training, although its own command is still running.
    """
    data = read_run(run, FOR_STATUS)
    return build_status(data, steptable.build(data.ranks), has_ended=has_ended)


def build_status(data: RunData, table: StepTable, *, has_ended: bool = False) -> RunStatus:
    """Return the status of a run whose records the caller has already read. `table` must cover all of `data.ranks`."""
    run = data.folder
    position = Position.of(data, table)
    finding = decide_state(data, position, has_ended=has_ended)
    launched_s, pid = run_index.latest_launch(run)
    hosts, workers = _count_hosts_and_workers(data)
    shares, diagnosis = describe_hosts(data)
    has_all_steps = len(table) > 0 and table.step[0] == 1
    has_losses = len(data.evals) > 1 or np.isfinite(table.loss).sum() > 1
    has_joined = HostRecord.read(run).has_joined
    status = RunStatus(
        folder=run.root,
        state=finding.state,
        step=position.step,
        total_steps=position.total_steps,
        loss=next(filter(math.isfinite, table.loss[::-1][:RECENT_STEPS].tolist()), None),
        validation_loss=data.evals[-1].metrics.get("loss") if data.evals else None,
        hosts=hosts,
        workers=workers,
        message=_shorten(finding.message),
        updated_s=max(position.stepped_s, launched_s) or None,
        uses=data.uses,
        host_shares=tuple(share for share in shares if share.role != MISSING_ROLE),
        diagnosis=diagnosis,
        loss_change=loss_change(data, table) if has_losses else None,
        elapsed_s=float(table.elapsed_s[-1]) if has_all_steps else None,
        speedup=measured_speedup(data),
        missing=tuple(missing_hosts(data)),
        contribution=own_contribution(data, writer_id(run.root)) if has_joined else None,
        waits_for=finding.waits_for,
        failure=finding.message if finding.state == "failed" else "",
    )
    if status.is_active:
        status = replace(status, pid=pid)
    if status.state == "training":
        status = replace(status, message=_describe_arrivals(run, spares=sum(bool(share.reason) for share in shares)))
        if position.total_steps and len(table):
            status = replace(status, left_s=_recent_step_s(table) * (position.total_steps - position.step))
    if status.state == "finished" and data.outcomes:  # A host that has copied the result may lack the last records.
        status = replace(status, step=max(each.step for each in data.outcomes.values()))
    if url := run_url(run):
        bucket = BucketState.read(run)
        status = replace(status, url=url, safe_step=bucket.safe_step, uploads=bucket.describe(url))
    return status


def _count_hosts_and_workers(data: RunData) -> tuple[int | None, int | None]:
    if data.job is not None:  # Its folder has only this host's records.
        return data.job.hosts, data.job.workers
    start = data.last_start
    if start is None:
        return None, None
    names = {each.host for each in data.starts if each.attempt == start.attempt}
    return max(len(names), start.disks), start.world_size


def _shorten(message: str) -> str:
    """Join a message's first two lines, which say who has failed and why. Indented details are left out."""
    return " ".join(line for line in message.splitlines()[:2] if line[:1].strip())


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


def starting_commands() -> list[RunStatus]:
    """Return the status of each command that has no run folder yet."""
    logs = run_index.list_startup_logs()
    return [RunStatus(None, "starting", message=last_line(log), pid=pid) for pid, log in sorted(logs.items())]


def find_runs() -> list[RunFolder]:
    """Return the runs that this user has launched and those in ./runs: the active ones first, then the newest."""

    def order(run: RunFolder) -> tuple[bool, float]:
        with contextlib.suppress(OSError):
            return run_index.is_active(run), run.root.stat().st_mtime
        return False, 0.0

    nearby = (RunFolder(recipe.parent.resolve()) for recipe in Path("runs").glob("*/recipe.toml"))
    return sorted({*run_index.list_runs(), *nearby}, key=order, reverse=True)
