"""The layout of a run folder. Each disk of a multi-host run has its own copy.

recipe.toml             resolved recipe                  written by the CLI, read by resume / eval / export / report
metrics/rank-*.jsonl    one record per line              written by each rank, read by the report
decisions.jsonl         automatic choices, with reasons  written by rank 0
output.log              what the command printed         written by the launcher, read by status
logs/rank-*.log         log lines and native stderr      written by each rank
outcomes/rank-*.json    how each rank ended              written by each rank, read by the CLI for its exit code
timeline/rank-*.json    trace of one step                written by each rank, read by the report and by Perfetto
snapshots/step-*/       checkpoints, manifest last       written by recovery
phase-start/            an earlier run's snapshot        linked and deleted at the start of a phase
.lock                   held by the running job          taken by the disk's first rank and the launcher
stop                    a request to save and stop       created by `stop`, removed after the stop
.needs-*                a save waits for disk space      touched by its ranks, read by status, stop and the launcher
journal/rank-*/         steps since a snapshot           written by each rank, read by resume and recover
journal/run-id          ties the journal to snapshots    written by rank 0, read by resume
choices.json            autotuning results               written by each host's first rank, read by resume
skips.json              batches to skip                  written by recover, read by the loop
history.json            run ID and rollbacks             compared between hosts with separate disks
branches.json           the branches of an open run      written by each disk's first rank, compared at a join
hosts.json              this host's place in the run     written by the launcher, read by resume and join
script.json             the command of a script          written by the launcher, read by resume and join
job.json                the progress of a `launch` job   written by the launcher, read by status
.command-state          what the command does now        written by the launcher, read by status
.worker-wait            why a worker takes no steps      written by that worker, read by status
work/                   a received script, its outputs   written by join and by the script
unfinished              a command has yet to complete    written and removed by the launcher, read by status
best-checkpoint/        link to a Trainer's best one     written by the script's worker, copied by spares
precision.json          number format of each layer      written by rank 0, read by another run's precision.policy
preprocessing/          tokenizer or image processor     written at the start, read by export
tracker-id              the run's ID in trackers         written by rank 0, read by resume
copied-step             a step that other hosts have too written after a save or a leave, read by clean
written.jsonl           received files, script's outputs written by their writers, read by clean
aside/                  undone steps and lost branches   written by recover and at a join, kept for inspection
bucket.json             what the run's bucket holds      written by each disk's first rank, read by status
outbox/                 links to files being uploaded    written and removed by the uploading ranks
answers.json            answers before and after         written after a fine-tune, read by the report
report.html             the HTML report                  written by report
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.errors import RunFolderError
from trainingkit.core.files import write_atomic
from trainingkit.core.folderlock import hold, is_held, reserve_path

_FREE_SPACE = "Free space on that disk and resume, or start a new run with run.folder on another disk."
_REMEDIES = {errno.ENOSPC: _FREE_SPACE, errno.EDQUOT: _FREE_SPACE}


@dataclass(frozen=True)
class RunFolder:
    """The paths inside one run folder. Constructing it does not access the disk."""

    root: Path

    @property
    def recipe(self) -> Path:
        """The resolved recipe."""
        return self.root / "recipe.toml"

    @property
    def decisions(self) -> Path:
        """The log of settings that were chosen automatically, with the reasons."""
        return self.root / "decisions.jsonl"

    @property
    def formats(self) -> Path:
        """The precision policy: the measured compute dtype of each layer."""
        return self.root / "precision.json"

    @property
    def choices(self) -> Path:
        """The file of autotuning results that affect numerics. A resumed run reuses them."""
        return self.root / "choices.json"

    @property
    def snapshots(self) -> Path:
        """Folder of the snapshots."""
        return self.root / "snapshots"

    @property
    def phase_start(self) -> Path:
        """Folder of the earlier run's snapshot, while a phase loads it."""
        return self.root / "phase-start"

    @property
    def journal(self) -> Path:
        """The folder of the journal, which records the steps since the last snapshot."""
        return self.root / "journal"

    @property
    def skips(self) -> Path:
        """The list of batches to skip after a rollback."""
        return self.root / "skips.json"

    @property
    def history(self) -> Path:
        """The run's ID and its rollbacks."""
        return self.root / "history.json"

    @property
    def bucket(self) -> Path:
        """The file that says which snapshots are safe in the run's bucket."""
        return self.root / "bucket.json"

    @property
    def outbox(self) -> Path:
        """The folder of hard links to the files that are being uploaded."""
        return self.root / "outbox"

    @property
    def hosts(self) -> Path:
        """The file that records this host's position in a run started with `--hosts`."""
        return self.root / "hosts.json"

    @property
    def script(self) -> Path:
        """The file that records the command of a script that the launcher runs."""
        return self.root / "script.json"

    @property
    def job(self) -> Path:
        """The file that records the progress of a job of `launch --hosts N`, and marks the folder as a job's."""
        return self.root / "job.json"

    @property
    def command_state(self) -> Path:
        """The file in which the launcher notes that it waits, starts workers or has failed."""
        return self.root / ".command-state"

    @property
    def worker_wait(self) -> Path:
        """The file in which a worker notes why it takes no steps."""
        return self.root / ".worker-wait"

    @property
    def work(self) -> Path:
        """The working folder of a script that this host has received."""
        return self.root / "work"

    @property
    def stop(self) -> Path:
        """The file that a user creates to make the run save and stop."""
        return self.root / "stop"

    @property
    def report(self) -> Path:
        """The HTML report."""
        return self.root / "report.html"

    @property
    def output(self) -> Path:
        """What `train`, `resume` and `join` have printed on this host."""
        return self.root / "output.log"

    @property
    def answers(self) -> Path:
        """The model's answers before and after fine-tuning."""
        return self.root / "answers.json"

    @property
    def metrics_folder(self) -> Path:
        """The folder of each rank's metrics file."""
        return self.root / "metrics"

    @property
    def arrivals(self) -> Path:
        """The file that holds the number of connected hosts that do not train yet, while there are any."""
        return self.root / "arrivals"

    @property
    def unfinished(self) -> Path:
        """The file that exists from the start of a script or an open run until its command succeeds."""
        return self.root / "unfinished"

    @property
    def best_checkpoint(self) -> Path:
        """The folder that holds a Trainer's best checkpoint, or a link to it, named by its step."""
        return self.root / "best-checkpoint"

    @property
    def outcomes_folder(self) -> Path:
        """The folder of the files that record how each rank ended."""
        return self.root / "outcomes"

    @property
    def logs_folder(self) -> Path:
        """Folder of the logs."""
        return self.root / "logs"

    @property
    def timeline_folder(self) -> Path:
        """Folder of the timelines."""
        return self.root / "timeline"

    def timeline(self, rank: int) -> Path:
        """Return the path of a rank's step trace."""
        return self.timeline_folder / f"rank-{rank}.json"

    def metrics(self, rank: int) -> Path:
        """Return the path of a rank's metrics."""
        return self.metrics_folder / f"rank-{rank}.jsonl"

    def log(self, rank: int) -> Path:
        """Return the path of a rank's log."""
        return self.logs_folder / f"rank-{rank}.log"

    def outcome(self, rank: int) -> Path:
        """Return the path of a rank's outcome."""
        return self.outcomes_folder / f"rank-{rank}.json"

    def record_copied_step(self, step: int) -> None:
        """Note that another host has the state of `step` too. After a write error, `clean` merely refuses."""
        with contextlib.suppress(OSError):
            write_atomic(self.root / "copied-step", str(step))

    def read_copied_step(self) -> int | None:
        """Return the step of the latest `record_copied_step`, or None."""
        with contextlib.suppress(OSError, ValueError):
            return int((self.root / "copied-step").read_bytes())
        return None

    def create(self) -> None:
        """Create the folder and its subfolders. Raise `RunFolderError` if it is not writable."""
        with self.written():
            for folder in (self.metrics_folder, self.outcomes_folder, self.logs_folder, self.snapshots):
                folder.mkdir(parents=True, exist_ok=True)
            probe = self.root / f".writable.{os.getpid()}"
            probe.write_bytes(b"")
            probe.unlink(missing_ok=True)  # A rank on another host may have the same process ID.

    def remove_unused(self) -> None:
        """Remove the folder of a launch that was refused before training, unless it contains other files."""
        with contextlib.suppress(OSError):
            for file in (self.hosts, self.output, self.command_state, self.root / ".lock"):
                file.unlink(missing_ok=True)
            for folder in (*self.root.iterdir(), self.root):
                folder.rmdir()

    @contextlib.contextmanager
    def written(self) -> Iterator[None]:
        """Convert an `OSError` raised in this context into a `RunFolderError` with advice."""
        try:
            yield
        except OSError as error:
            raise RunFolderError(
                f"The run folder cannot be written: {error.strerror}.",
                field="run.folder",
                found=str(self.root),
                expected="a folder that can be created or written",
                next_step=_REMEDIES.get(error.errno or 0, "Set run.folder to another path, or change its permissions."),
            ) from error

    def locked(self, *, wait_s: float = 0.0, shared: bool = False, joins: bool = False) -> AbstractContextManager[None]:
        """Lock the folder for one job. The kernel releases the lock when its holders exit.

        Args:
            wait_s: How long to wait for another job to release it.
            shared: Allow other processes of this job to share the lock.
            joins: Share the lock that this job's launcher holds.

        Raises:
            RunFolderError: If another job holds the lock.
        """
        return hold(self.root / ".lock", wait_s=wait_s, shared=shared, joins=joins)

    def is_in_use(self) -> bool:
        """Return whether a job has locked the folder."""
        return is_held(self.root / ".lock")

    @staticmethod
    def existing(path: str | Path) -> RunFolder:
        """Return the run folder at `path`, or raise `RunFolderError` if it has no recipe.toml."""
        run = RunFolder(Path(path).resolve())
        if not run.recipe.is_file():
            raise RunFolderError(
                "This is not a run folder: it holds no recipe.toml.",
                field="RUN",
                found=str(path),
                expected="a folder that `trainingkit train` made",
                next_step="List runs with: ls runs",
            )
        return run


def list_ranks(folder: Path, suffix: str) -> list[int]:
    """Return the ranks that have an entry such as `rank-7.json` in a folder, in ascending order."""
    pattern = re.compile(rf"rank-(0|[1-9][0-9]*){re.escape(suffix)}")
    try:
        names = os.listdir(folder)  # noqa: PTH208  Thousands of `Path` objects would take longer.
    except FileNotFoundError, NotADirectoryError:
        return []
    return sorted(int(match[1]) for match in map(pattern.fullmatch, names) if match)


def new_run_path(parent: Path, name: str) -> Path:
    """Reserve an unused path in `parent`, made of the name, the time and, if needed, a counter."""
    stem = f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"
    path = parent / stem
    count = 2
    with contextlib.suppress(OSError):  # an invalid name is reported when the folder is created
        while path.exists() or not reserve_path(path):
            path = parent / f"{stem}-{count}"
            count += 1
    return path
