"""Run the command line in its own session with a deadline, capture its output and find leftover processes.

It is forked from a process that has everything imported (`ranks.zygote`), and so are workers that it launches; with
`fresh=True` all start from scratch.

run = start_cli(["train", "tiny.toml"], cwd=folder)
until(lambda: "step 3" in run.stdout(), deadline_s=60, what="step 3")
run.signal(signal.SIGTERM)
assert run.wait(deadline_s=30).code == 75
assert not orphans(run.marker)
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import time
import uuid
import weakref
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import psutil

from ranks import faults as planned
from ranks import stacks
from ranks.commands import parse_command
from ranks.faults import Fault
from ranks.forking import Child
from ranks.pidfd import pidfd_open
from ranks.processes import PRELOAD, shared_zygote
from trainingkit.core.system import memfd_create

COMMAND = (sys.executable, "-m", "trainingkit")
MARKER = "RANKS_CLI_RUN"
EXIT_S = 10.0
_PF_EXITING = 0x4
_TESTS = str(Path(__file__).parents[1])
_RUNS: weakref.WeakSet[CliRun] = weakref.WeakSet()


@dataclass(frozen=True)
class Finished:
    """The exit code and output of a finished command.

    Args:
        code: exit code; negative is a signal.
        seconds: from start to end.
        marker: pass it to `orphans`.
    """

    code: int
    stdout: str
    stderr: str
    seconds: float
    marker: str


@dataclass(eq=False)
class CliRun:
    """A running command. `marker` identifies its processes, and `out` and `err` are its output file descriptors."""

    process: subprocess.Popen[bytes] | Child
    marker: str
    out: int
    err: int
    folder: Path
    started_s: float = field(default_factory=time.monotonic)

    def stdout(self) -> str:
        """Return what the command has written to stdout so far."""
        return _read_output(self.out)

    def stderr(self) -> str:
        """Return what the command has written to stderr so far."""
        return _read_output(self.err)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the command itself, as `kill PID` does."""
        self.process.send_signal(number)

    def interrupt(self) -> None:
        """Send SIGINT to the command's process group, as Ctrl-C in a terminal does."""
        os.killpg(self.process.pid, signal.SIGINT)

    def wait(self, deadline_s: float) -> Finished:
        """Wait for the command to exit.

        Raises:
            TimeoutError: it did not end in time. The message is that of `explain_hang`.
        """
        try:
            code = self.process.wait(deadline_s)
        except subprocess.TimeoutExpired:
            text = explain_hang()
            raise TimeoutError(f"{self.process.args} did not end within {deadline_s:g} s\n{text}") from None
        return Finished(code, self.stdout(), self.stderr(), time.monotonic() - self.started_s, self.marker)

    def kill(self) -> None:
        """Send SIGKILL to every process of the run. If a timeout is the reason, print `explain_hang` first."""
        error = sys.exception()
        if isinstance(error, TimeoutError) or "Timeout" in str(error):  # pytest-timeout raises an ordinary failure.
            print(explain_hang())
        self._kill()

    def _kill(self) -> None:
        for process in orphans(self.marker):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self.process.wait()


def explain_hang() -> str:
    """Kill all running commands. Return their output, their logs, and the stacks of all their processes."""
    running = sorted((run for run in _RUNS if run.process.poll() is None), key=lambda run: run.started_s)
    frozen = {run: stacks.freeze(orphans(run.marker)) for run in running}
    parts = []
    for run, headings in frozen.items():
        parts.append(f"=== {run.process.args} in {run.folder}\nstdout:\n{run.stdout()}\nstderr:\n{run.stderr()}")
        parts += stacks.read_logs(run.folder)
        for process, heading in headings.items():
            parts += [heading, stacks.dump_stacks(process, run.stderr)]
        run._kill()
    return "\n".join(parts)


def start_cli(
    arguments: Sequence[str],
    *,
    cwd: Path,
    env: Mapping[str, str] | None = None,
    faults: Iterable[Fault] = (),
    command: Sequence[str] = COMMAND,
    fresh: bool = False,
) -> CliRun:
    """Start `command` with `arguments` in a session of its own. The folder `tests` is importable there.

    Args:
        env: added to this process's environment.
        faults: passed on as `RANKS_FAULTS` (see `ranks.faults.from_environment`).
        fresh: start from scratch, where the start itself is the point.
    """
    marker = uuid.uuid4().hex
    path = os.pathsep.join(filter(None, [str(cwd), _TESTS, os.environ.get("PYTHONPATH")]))
    environment = os.environ | {
        "PYTHONPATH": path,
        "PYTHONFAULTHANDLER": "1",
        "PYTHONUNBUFFERED": "1",
        "COLUMNS": "200",
    }
    environment |= {planned.VARIABLE: planned.to_text(faults), MARKER: marker} | dict(env or {})
    out, err = memfd_create("stdout"), memfd_create("stderr")
    process = _start([*command, *arguments], str(cwd), environment, out, err, fresh)
    run = CliRun(process, marker, out, err, Path(cwd))
    _RUNS.add(run)
    for descriptor in (out, err):
        weakref.finalize(run, os.close, descriptor)
    return run


def _start(
    words: Sequence[str], folder: str, environment: dict[str, str], out: int, err: int, fresh: bool
) -> subprocess.Popen[bytes] | Child:
    """Fork the command from the fork server, or spawn it if `fresh` is set or the server cannot run it."""
    found = None if fresh else parse_command(words, folder, environment)
    with open(os.devnull, "rb") as nothing:
        if found is not None:
            return shared_zygote(PRELOAD).start(replace(found, starts_others=True), nothing.fileno(), out, err)
        return subprocess.Popen(
            words, cwd=folder, env=environment, stdin=nothing, stdout=out, stderr=err, start_new_session=True
        )


def run_cli(
    arguments: Sequence[str],
    *,
    cwd: Path,
    deadline_s: float = 120.0,
    env: Mapping[str, str] | None = None,
    faults: Iterable[Fault] = (),
    command: Sequence[str] = COMMAND,
    fresh: bool = False,
) -> Finished:
    """Start a command and wait for it. An exception kills all of its processes."""
    run = start_cli(arguments, cwd=cwd, env=env, faults=faults, command=command, fresh=fresh)
    try:
        return run.wait(deadline_s)
    except BaseException:
        run.kill()
        raise


def orphans(marker: str) -> list[psutil.Process]:
    """Return the live processes of the run with this marker, excluding the current process."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if process.pid != os.getpid() and process.environ().get(MARKER) == marker:
                found.append(process)
                continue
        _wait_if_exiting(process.pid)
    return found


def _wait_if_exiting(pid: int) -> None:
    """Wait for a process that Linux is tearing down. It has lost its environment, but still holds locks and ports."""
    with contextlib.suppress(OSError, IndexError):
        flags = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[6])
        if flags & _PF_EXITING:
            poller, descriptor = select.poll(), pidfd_open(pid)
            poller.register(descriptor, select.POLLIN)
            poller.poll(1000 * EXIT_S)
            os.close(descriptor)


def _read_output(descriptor: int) -> str:
    return os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode(errors="replace")
