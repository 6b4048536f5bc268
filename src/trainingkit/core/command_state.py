"""What a run's processes say about themselves, because no step record or outcome shows it.

The command that holds a run folder notes when it waits for hosts, starts its workers, and fails. A worker notes why it
takes no steps. `report.state` combines both with the records, and is the only code that decides a run's state.
Training must neither wait for these small files nor fail with them, so write errors are ignored.
"""

from __future__ import annotations

import contextlib
import json
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Literal

from trainingkit.core.files import open_atomic
from trainingkit.core.records import writer_id
from trainingkit.core.runfolder import RunFolder

Stage = Literal["starting", "training", "waiting", "finished", "stopped", "failed"]


@dataclass(frozen=True)
class CommandState:
    """The latest change of the command that holds a run folder.

    Args:
        stage: "waiting" is always for other hosts. A command whose workers leave outcomes notes no end but "failed".
        message: What it waits for, or how it has ended.
        time_s: The Unix time of the change.
    """

    stage: Stage
    message: str = ""
    time_s: float = 0.0

    @property
    def has_ended(self) -> bool:
        """Whether this is the command's last change."""
        return self.stage in ("finished", "stopped", "failed")


@dataclass(frozen=True)
class WorkerWait:
    """A worker's latest notice about a wait.

    Args:
        is_spare: Whether it takes no steps until the others recall it.
        writer: Its host's `writer_id`, because a shared folder has the notices of all hosts.
    """

    message: str
    is_spare: bool
    time_s: float
    writer: str


@dataclass
class _Command:
    """A process runs one command, so its folder and its latest state are global."""

    run: RunFolder | None = None
    state: CommandState | None = None


_command = _Command()


def begin(run: RunFolder | None) -> None:
    """Note that this process's command starts in `run`. With None, another host maintains the shared folder."""
    _command.run = run
    _command.state = None
    note("starting")


def note(stage: Stage, message: str = "") -> None:
    """Record a change of this process's command. Before `begin`, and in a worker, nothing happens."""
    earlier = _command.state
    is_repeated = earlier is not None and (earlier.stage, earlier.message) == (stage, message)
    if _command.run is None or is_repeated:
        return
    _command.state = CommandState(stage, message, time.time())
    if stage == "failed":  # The error may quote a script's output, and the report shows it to anyone.
        message = mask_credentials(message)
    _write(_command.run.command_state, replace(_command.state, message=message))


def note_workers_start() -> None:
    """Record that new workers start, so that the steps of earlier ones no longer count as progress."""
    begin(_command.run)


def note_worker_wait(run: RunFolder, message: str, *, is_spare: bool = False) -> None:
    """Record why this worker waits. Any thread may call this."""
    _write(run.worker_wait, WorkerWait(message, is_spare, time.time(), writer_id(run.root)))


def mask_credentials(text: str) -> str:
    """Hide the tokens, invitations and values of secret variables that an error quotes."""
    from trainingkit.core.gate import Gate  # --help must not wait for its imports.

    return Gate().redact(text.encode(errors="replace")).decode(errors="replace")


def _write(path: Path, record: CommandState | WorkerWait) -> None:
    with contextlib.suppress(OSError), open_atomic(path, durable=False) as file:
        file.write(json.dumps(asdict(record)).encode())
