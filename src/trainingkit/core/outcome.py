"""Record how each rank ended, and combine the outcomes into one verdict.

A failed worker writes an outcome file and exits with 0, because the worker pool treats any other code as a crash. The
command line reads the files to choose its message and exit code.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import socket
import time
import traceback
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core import exitcodes
from trainingkit.core.errors import (
    PeerLost,
    SavedElsewhere,
    TrainingKitError,
    explain_broken_import,
    explain_out_of_memory,
)
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder

SAVED_ELSEWHERE = "saved elsewhere"
"""The status of a verdict on a host that lacks the run's last snapshot, which other hosts have."""
SCRIPT_UNFINISHED = "Training is complete and saved, but the script has not run to its end."
MAX_NAME_CHARS = 64
_STEP_ATTRIBUTE = "trainingkit_step"


@dataclass(frozen=True)
class Outcome:
    """Describes how one rank ended.

    Args:
        status: "done", "preempted" or "failed".
        secondary: Whether this rank failed only because another one did.
        advised: Whether the message includes a next step.
        traceback: The traceback of an unexpected exception. Empty for a `TrainingKitError`.
        saved_elsewhere: Whether only other disks have the last snapshot, as the message explains. On those disks, the
            rank does not count as failed.
        stop_requester: The machine that asked the run to stop, on the ranks that received its request themselves.
    """

    rank: int
    status: str
    exit_code: int
    step: int
    message: str = ""
    traceback: str = ""
    secondary: bool = False
    advised: bool = False
    host: str = dataclasses.field(default_factory=socket.gethostname)
    pid: int = dataclasses.field(default_factory=os.getpid)
    time_s: float = dataclasses.field(default_factory=time.time)
    saved_elsewhere: bool = False
    stop_requester: str = ""

    def write(self, run: RunFolder) -> None:
        """Write the outcome to the run folder."""
        write_atomic(run.outcome(self.rank), json.dumps(dataclasses.asdict(self), indent=1))


@dataclass(frozen=True)
class Verdict:
    """The result of the whole run: the exit code, and the message of the first rank that failed.

    Args:
        step: The number of steps completed before the failure.
        advised: Whether the message includes a next step.
    """

    exit_code: int
    status: str
    message: str
    rank: int | None = None
    step: int = 0
    advised: bool = False


def failed(rank: int, step: int, error: BaseException) -> Outcome:
    """Build the outcome of a rank that raised `error`. The step of an earlier `write_failure` takes precedence."""
    step = getattr(error, _STEP_ATTRIBUTE, 0) or step
    error = explain_broken_import(explain_out_of_memory(error))
    is_user_error = isinstance(error, TrainingKitError)
    message = str(error) if is_user_error else f"{type(error).__name__}: {error}"
    code = error.exit_code if isinstance(error, TrainingKitError) else exitcodes.FAILED
    secondary = isinstance(error, PeerLost)
    trace = "" if is_user_error else "".join(traceback.format_exception(error))
    advised = isinstance(error, TrainingKitError) and error.next_step is not None
    return Outcome(
        rank,
        "failed",
        code,
        step,
        message,
        trace,
        secondary,
        advised,
        saved_elsewhere=isinstance(error, SavedElsewhere),
    )


def write_failure(run: RunFolder, rank: int, step: int, error: BaseException) -> Outcome:
    """Write and return the outcome of a rank that raised `error`.

    A failure to write, for example on a full disk, is only logged so that it does not hide `error`.
    """
    outcome = failed(rank, step, error)
    try:
        outcome.write(run)
    except OSError as write_error:
        vars(error)[_STEP_ATTRIBUTE] = outcome.step  # The callers that report it instead do not know the step.
        LOG.error("the outcome of rank %d cannot be written: %s", rank, write_error)
    return outcome


def write_setup_failure(run: RunFolder, rank: int, error: BaseException) -> None:
    """Record an error before the first step. Ctrl-C leaves no outcome, so that `status` reports an interruption."""
    if not isinstance(error, KeyboardInterrupt):
        write_failure(run, rank, 0, error)


def write_provisional_failure(run: RunFolder, rank: int, error: BaseException) -> None:
    """Record a failure from a background thread. An outcome that the training thread writes takes precedence."""
    with contextlib.suppress(OSError), open(run.outcome(rank), "x", encoding="utf-8") as file:
        json.dump(dataclasses.asdict(failed(rank, 0, error)), file)


def clear(run: RunFolder) -> None:
    """Remove the outcomes of an earlier attempt."""
    for path in run.outcomes_folder.glob("rank-*.json"):
        path.unlink()


def read(run: RunFolder) -> dict[int, Outcome]:
    """Return the outcomes in the run folder by rank."""
    outcomes = map(_read_file, sorted(run.outcomes_folder.glob("rank-*.json")))
    return {outcome.rank: outcome for outcome in outcomes if outcome is not None}


def read_own(run: RunFolder, rank: int) -> Outcome | None:
    """Return the outcome that this process has written. Other files are read only if it is not that of `rank`."""
    expected = _read_file(run.outcome(rank))
    if expected is not None and expected.pid == os.getpid():
        return expected
    return next((each for each in read(run).values() if each.pid == os.getpid()), None)


def _read_file(path: Path) -> Outcome | None:
    try:
        return Outcome(**json.loads(path.read_text(encoding="utf-8")))
    except ValueError, TypeError, OSError:
        return None


def trained_step(run: RunFolder) -> int:
    """Return the step after which training has finished, or 0. A script may still have to write its outputs."""
    return max((each.step for each in read(run).values() if each.status == "done"), default=0)


def request_stop(run: RunFolder, requester: str) -> None:
    """Create the run's stop file, with the name of the machine that asks."""
    try:
        write_atomic(run.stop, requester)
    except OSError:  # A full disk may still have room for an empty file.
        run.stop.touch()


def read_stop_requester(stop_file: Path) -> str:
    """Return the machine that a stop file names. An empty file, as `touch` makes it, stands for this machine."""
    with contextlib.suppress(OSError), open(stop_file, encoding="utf-8", errors="replace") as file:
        return file.readline(MAX_NAME_CHARS).strip() or socket.gethostname()
    return ""


def stop_requester(run: RunFolder) -> str:
    """Return the machine whose request has stopped the run's latest launch, or ""."""
    return next((each.stop_requester for each in read(run).values() if each.stop_requester), "")


def saved_elsewhere_verdict(outcome: Outcome) -> Verdict:
    """Return the failure result for a host that could not write the last snapshot, although other hosts have it."""
    return Verdict(exitcodes.FAILED, SAVED_ELSEWHERE, outcome.message, outcome.rank, outcome.step, advised=True)


def verdict(outcomes: dict[int, Outcome], world_size: int, crashed: dict[int, str]) -> Verdict:
    """Combine the ranks' outcomes into the run's verdict.

    Args:
        world_size: The number of ranks that were started.
        crashed: The ranks that died without an outcome, and how, such as "killed by SIGKILL".
    """
    if crashed:
        rank, how = min(crashed.items())
        return Verdict(exitcodes.FAILED, "failed", f"Rank {rank} died: {how}.", rank)
    failures = [o for o in outcomes.values() if o.status == "failed"]
    if failures:
        first = min(failures, key=lambda o: (o.secondary, o.time_s))
        if first.saved_elsewhere:
            return saved_elsewhere_verdict(first)
        is_step_known = first.step > 0 or not first.secondary  # A provisional failure has no step.
        when = f" at step {first.step}" if is_step_known else ""
        text = f"Rank {first.rank} on {first.host} failed{when}.\n{first.message}"
        if first.traceback:
            text += f"\n\n{first.traceback.rstrip()}"
        return Verdict(first.exit_code, "failed", text, first.rank, first.step, first.advised)
    missing = [rank for rank in range(world_size) if rank not in outcomes]
    if missing:
        return Verdict(exitcodes.FAILED, "failed", f"Rank {missing[0]} ended without an outcome.", missing[0])
    if any(o.status == "preempted" for o in outcomes.values()):
        step = max(o.step for o in outcomes.values())
        advice = next((o.message for o in outcomes.values() if o.advised), "")
        text = advice or f"Stopped on request after step {step}; the state is saved."
        return Verdict(exitcodes.PREEMPTED, "preempted", text, advised=bool(advice))
    return Verdict(exitcodes.DONE, "done", "")
