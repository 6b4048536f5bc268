"""Make a command independent of the terminal or the program that has started it.

    command and workers  --pipe or pseudo-terminal-->  console_tee  -->  the original output, while it lasts
                                                                    -->  RUN/output.log

Details (see `core.logging`) take the same path with a mark, which keeps their order in the log and hides them.
The command keeps its process ID, its signals and its exit code. With `--detach`, it continues in a fork, and the
original process waits only until `detach` is called. A process has one console, so its state is global.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import termios
import tty
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from trainingkit.cluster.rank import find_place
from trainingkit.core import command_state, run_index
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.files import short_path
from trainingkit.core.logging import TEE_VARIABLE, print_line, stream_identity
from trainingkit.core.runfolder import RunFolder

RESULT_VARIABLE = "TRAININGKIT_RESULT_FILE"
"""Names the file through which a command reports its run folder and its error to the Python API, as JSON lines."""
FINISH_S = 10.0
"""How long an ending command waits for a stalled terminal. The tee process delivers the rest afterward."""


@dataclass
class _Console:
    """The state of this process's console. `originals` holds duplicates of the replaced descriptors."""

    tee: subprocess.Popen[bytes] | None = None
    originals: dict[int, int] = field(default_factory=dict)
    detaches: bool = False
    run: RunFolder | None = None
    log: Path | None = None


_console = _Console()


def outlive_terminal(command: str, *, detach: bool = False, listed: bool = True) -> None:
    """Ignore SIGHUP, and route all output through the tee process. Call this before any thread starts.

    Nothing changes under an external launcher, or in a program that calls the command as a function.

    Args:
        command: The name of the running command, such as "train".
        detach: Continue in a background process. Only that process returns from this call.
        listed: Whether `trainingkit status` shows the command as a run that is starting.
    """
    if sys.argv[1:2] != [command] or not find_place().alone or _console.tee is not None:
        if detach:
            raise ConfigError(
                "`--detach` cannot be used under torchrun, srun or mpirun, or inside another program.",
                field="--detach",
                next_step="Remove it, and run the launcher in the background, for example with sbatch or in tmux.",
            )
        return
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    _open_missing_streams()
    _flush()
    detached = _continue_in_background() if detach else None
    groups = [(1, 2)] if os.path.sameopenfile(1, 2) else [(1,), (2,)]  # one channel keeps the order of their lines
    pipes = [_open_channel(group[0], may_be_terminal=not detach) for group in groups]
    streams = [(reader, os.dup(group[0])) for group, (reader, _) in zip(groups, pipes, strict=True)]
    passed = [descriptor for stream in streams for descriptor in stream]
    if detached is not None:
        passed.append(detached)
    arguments = json.dumps([str(run_index.new_startup_log()) if listed else None, streams, detached])
    _console.tee = subprocess.Popen(
        [sys.executable, "-I", "-S", str(Path(__file__).with_name("console_tee.py")), arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        bufsize=0,
        pass_fds=passed,
        start_new_session=True,
    )
    _console.detaches = detach
    for group, (_, writer) in zip(groups, pipes, strict=True):
        for descriptor in group:
            _console.originals[descriptor] = os.open(os.devnull, os.O_WRONLY) if detach else os.dup(descriptor)
            os.dup2(writer, descriptor)
        os.close(writer)
    for descriptor in passed:
        os.close(descriptor)
    os.environ[TEE_VARIABLE] = stream_identity(1)
    _reopen_streams()
    atexit.register(_finish)


def record(run: RunFolder, *, owns_folder: bool = True) -> None:
    """Register a locked run folder for `trainingkit status`, and log all of the command's output there.

    Args:
        owns_folder: False if another host writes output.log on a shared disk.
    """
    run_index.add(run, None if _console.tee is None else os.getpid())
    command_state.begin(run if owns_folder else None)
    report_result(folder=str(run.root))
    if _console.tee is not None:
        log = run.output if owns_folder else run.output.with_name(f"output-{socket.gethostname()}.log")
        _console.run = run
        _console.log = log
        with contextlib.suppress(OSError):
            log.touch()
        _request("log", str(log.absolute()))


def detach() -> None:
    """Let a command with `--detach` return to the shell. Call it once the inputs are checked and hosts can join."""
    if not _console.detaches or _console.run is None or _console.log is None:
        return
    _console.detaches = False
    from trainingkit.launch.hosts.host_record import HostRecord  # --help must not wait for pydantic.

    folder = shlex.quote(short_path(_console.run.root))
    record = HostRecord.read(_console.run)
    leave = f"  leave:     trainingkit leave {folder}\n" if record.has_joined and record.is_open else ""
    print_line(
        f"The run continues in the background, as process {os.getpid()}.\n"
        f"  progress:  trainingkit status {folder}\n"
        f"  output:    tail -f {shlex.quote(short_path(_console.log))}\n"
        f"{leave}"
        f"  stop:      trainingkit stop {folder}    (before the first step: kill {os.getpid()})"
    )
    _request("detach")


def tee_pids() -> list[int]:
    """Return the ID of the tee process, if there is one. It must survive when the workers are killed."""
    return [] if _console.tee is None else [_console.tee.pid]


def report_result(**values: Any) -> bool:
    """Send values to the Python function that has started this command, and return whether there is one."""
    with contextlib.suppress(KeyError, OSError), open(os.environ[RESULT_VARIABLE], "a", encoding="utf-8") as file:
        file.write(json.dumps(values, default=str) + "\n")
        return True
    return False


def report_error(error: TrainingKitError) -> bool:
    """Send an error to the calling Python function, which raises it. Return whether printing it is unnecessary."""
    if _console.run is not None:  # In a program that calls commands as functions, the run may be an earlier one's.
        command_state.note("failed", str(error))
    details = {name: getattr(error, name) for name in ("problem", "field", "found", "expected", "next_step")}
    classes = [each.__name__ for each in type(error).__mro__]
    return report_result(error=details, classes=classes) and _console.log is None


def _open_missing_streams() -> None:
    """Replace standard streams that were closed at the start, so that no pipe gets one of their descriptors."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)


def _reopen_streams() -> None:
    """Reopen stdout and stderr line-buffered, because the old objects may treat the new pipes as seekable files."""
    for name, descriptor in (("stdout", 1), ("stderr", 2)):
        old = getattr(sys, name)
        if old is getattr(sys, f"__{name}__"):
            encoding = old.encoding if old else "utf-8"
            setattr(sys, name, os.fdopen(descriptor, "w", 1, encoding, errors="backslashreplace", closefd=False))


def _open_channel(descriptor: int, *, may_be_terminal: bool) -> tuple[int, int]:
    """Return the (read, write) ends of a pipe to replace `descriptor`, or of a pseudo-terminal if it is a terminal."""
    if may_be_terminal and os.isatty(descriptor):
        with contextlib.suppress(OSError, termios.error):
            size = termios.tcgetwinsize(descriptor)
            reader, writer = os.openpty()
            tty.setraw(writer)
            termios.tcsetwinsize(writer, size)
            return reader, writer
    return os.pipe()


def _continue_in_background() -> int:
    """Fork, and return a pipe in the child. The parent exits when the child writes to it (with 0) or exits itself."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(reader)
        os.setsid()
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), 0)
        return writer
    os.close(writer)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _frame: os.kill(child, received))
    if os.read(reader, 1):  # The command has detached.
        code = 0
    else:
        _, status = os.waitpid(child, 0)
        code = os.waitstatus_to_exitcode(status)
    os._exit(code if code >= 0 else 128 - code)


def _flush() -> None:
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()


def _request(*words: str) -> None:
    assert _console.tee is not None and _console.tee.stdin is not None
    _flush()
    with contextlib.suppress(OSError):
        _console.tee.stdin.write(json.dumps(words).encode() + b"\n")


def _finish() -> None:
    """Restore the original output, and wait for the tee process so that the shell's prompt follows the last line."""
    assert _console.tee is not None
    _request("finish")
    for descriptor, original in _console.originals.items():
        os.dup2(original, descriptor)
    with contextlib.suppress(subprocess.TimeoutExpired, KeyboardInterrupt):
        _console.tee.communicate(timeout=FINISH_S)
