"""Decide the state of a run. The terminal, `status`, the live page, the report and the Python API all ask this module.

The evidence is the same for a recipe, a script and a job of `launch`: whether the command is alive, what it has noted
(`core.command_state`), when the last step ended, and the ranks' outcomes. No state is inferred from a message.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from trainingkit.core import outcome, run_index
from trainingkit.core.bucket_state import BucketState
from trainingkit.core.command_state import CommandState, WorkerWait, mask_credentials
from trainingkit.core.records import writer_id
from trainingkit.core.space_wait import describe_space_wait
from trainingkit.report.hosts import last_own_step_s, own_departure
from trainingkit.report.rundata import RunData, read_tail
from trainingkit.report.steptable import StepTable

State = Literal["starting", "training", "waiting", "finishing", "finished", "stopped", "failed", "interrupted"]
Awaited = Literal["hosts", "disk space", "recall", "step"]
"""What a waiting run needs. A spare waits for its recall, and a stalled run for an overdue step."""

RECENT_STEPS = 50
"""The number of steps that show the current pace."""
OVERDUE_S = 15.0
"""A run has stalled if its next step is this much later than twice the slowest recent step."""
NO_OUTCOME_REASON = "it recorded no outcome, so it was killed or its machine went down"


@dataclass(frozen=True)
class Finding:
    """A run's state. `message` is the whole explanation, which may have several lines."""

    state: State
    message: str = ""
    waits_for: Awaited | None = None


@dataclass(frozen=True)
class Position:
    """How far a run has come.

    Args:
        stepped_s: The Unix time of the last step, or 0.
        slowest_s: The duration of the slowest recent step, or None if no step was timed.
    """

    step: int
    total_steps: int | None
    stepped_s: float
    slowest_s: float | None

    @staticmethod
    def of(data: RunData, table: StepTable) -> Position:
        """Return the position of a run. `table` must cover all of `data.ranks`."""
        slowest_s = float(table.step_s[-RECENT_STEPS:].max()) if len(table) else None
        if data.job is not None:  # Its step records lag behind, and an elastic job has none.
            return Position(data.job.steps, data.job.total_steps, data.job.stepped_s, slowest_s)
        restored_step = data.last_start.start_step if data.last_start else 0
        if not len(table):
            return Position(restored_step, data.total_steps, 0.0, None)
        step = max(int(table.step[-1]), restored_step)
        return Position(step, data.total_steps, float(table.time_s[-1]), slowest_s)


def decide_state(data: RunData, position: Position, *, has_ended: bool = False) -> Finding:
    """Return the state of a run.

    Args:
        has_ended: Whether the caller has just ended the training, although its own command is still running.
    """
    run = data.folder
    if has_ended:
        return _ended_state(data, position.step)
    if run_index.is_active(run) or BucketState.read(run).alive_s is not None:
        return _active_state(data, position)
    finding = _ended_state(data, position.step)
    if finding.state == "finished" and run.unfinished.exists() and run.script.is_file():
        command = _current_command(data)
        if command is not None and command.stage == "failed":
            return Finding("failed", command.message)
        return Finding("interrupted", outcome.SCRIPT_UNFINISHED)
    return finding


def _active_state(data: RunData, position: Position) -> Finding:
    if message := describe_space_wait(data.folder):
        return Finding("waiting", message, "disk space")
    command = data.command
    if command is not None and _is_note_of_running_command(data, command):
        if command.has_ended:
            return _ended_state(data, position.step)
        if command.stage == "waiting":
            return Finding("waiting", command.message or last_line(data.folder.output), "hosts")
    return _workers_state(data, position)


def _workers_state(data: RunData, position: Position) -> Finding:
    """Return the state of a run whose command has left the work to its workers."""
    run = data.folder
    started_s, _ = run_index.latest_launch(run)
    if data.command is not None and data.command.stage != "training":
        started_s = max(started_s, data.command.time_s)
    wait = data.worker_wait if data.worker_wait and data.worker_wait.time_s > started_s else None
    if message := _describe_spare(data, wait, started_s):
        return Finding("waiting", message, "recall")
    if position.stepped_s <= started_s:
        return Finding("starting", last_line(run.output))
    if position.total_steps and position.step >= position.total_steps:
        return Finding("finishing")
    now_s = BucketState.read(run).alive_s or time.time()  # Records from a bucket are up to a minute old.
    if position.slowest_s is not None and now_s - position.stepped_s > OVERDUE_S + 2 * position.slowest_s:
        return Finding("waiting", _describe_stall(data, position, wait), "step")
    return Finding("training")


def _is_note_of_running_command(data: RunData, command: CommandState) -> bool:
    """Return False for the note of an earlier command, after which torchrun or a program has resumed the run."""
    launched_s, _ = run_index.latest_launch(data.folder)
    if run_index.running_launcher(data.folder) is not None:
        return command.time_s >= launched_s
    # Another machine's launcher cannot be seen from here. An end is final, so the active command is a later one.
    return not command.has_ended and _current_command(data) is not None


def _current_command(data: RunData) -> CommandState | None:
    """Return the command's note, unless workers have started since without a launcher, as under torchrun."""
    command = data.command
    start = data.last_start
    if command is not None and start is not None and start.time_s > command.time_s:
        return None
    return command


def _describe_spare(data: RunData, wait: WorkerWait | None, started_s: float) -> str:
    """Return why this host is a spare, or "" if it is none. It may receive the others' step records meanwhile."""
    writer = writer_id(data.folder.root)
    if wait is not None and wait.is_spare and wait.writer == writer and wait.time_s > last_own_step_s(data, writer):
        return wait.message
    departure = own_departure(data, writer)
    return str(departure.text) if departure is not None and departure.time_s > started_s else ""


def _describe_stall(data: RunData, position: Position, wait: WorkerWait | None) -> str:
    notices = [(event.time_s, str(event.text)) for event in data.events if event.event == "waiting"]
    if wait is not None:
        notices.append((wait.time_s, wait.message))
    noticed_s, reason = max(notices, default=(0.0, ""))
    if noticed_s <= position.stepped_s:
        reason = "A worker may be stuck, or busy with a long evaluation or save."
    return f"Stalled after step {position.step}. {reason}"


def _ended_state(data: RunData, step: int) -> Finding:
    finding = _combine_outcomes(data, step)
    command = _current_command(data)
    # Only the launcher knows why a worker has died. A later error, such as a refused resume, does not undo a result.
    if command is not None and command.has_ended and finding.state != "finished":
        return Finding(command.stage, command.message)
    return finding


def _combine_outcomes(data: RunData, step: int) -> Finding:
    """Return how the ranks have ended, and why if they have failed or the run continues without this host."""
    # A worker that has dropped out of an elastic run leaves an outcome of an earlier step.
    outcomes = {rank: each for rank, each in data.outcomes.items() if each.step >= step}
    if not outcomes:
        outcomes = {rank: each for rank, each in data.outcomes.items() if each.status == "failed" or each.advised}
    if not outcomes:
        return Finding("interrupted")

    killed: dict[int, str] = {}
    start = data.last_start
    # A rank that has lost its peer is not the cause. With separate disks, the peer's outcome may be elsewhere.
    if start is not None and start.disks == 1 and all(each.secondary for each in outcomes.values()):
        killed = {rank: NO_OUTCOME_REASON for rank in range(start.world_size) if rank not in data.outcomes}
    verdict = outcome.verdict(outcomes, 0, killed)
    if verdict.status == "done":
        return Finding("finished")
    if verdict.status == "preempted":
        return Finding("stopped", verdict.message if verdict.advised else "")
    return Finding("failed", mask_credentials(verdict.message))


def last_line(log: Path) -> str:
    """Return the last line of a command's output that is not indented, to show what a starting command is doing."""
    return next((line for line in reversed(read_tail(log).splitlines()) if line[:1].strip()), "")
