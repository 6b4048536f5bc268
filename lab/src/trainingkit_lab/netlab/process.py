"""A handle to a program on a lab's host, similar to `subprocess.Popen`, and the program's standard streams."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from multiprocessing.connection import wait
from typing import IO, Any

from trainingkit.core.errors import ClusterError
from trainingkit_lab.netlab.spec import host_name

SendSignal = Callable[[int, int, bool], None]

Stream = int | IO[Any] | None
_INHERITED = {"stdout": 1, "stderr": 2}


class HostProcess:
    """One program on one host.

    Attributes:
        host: The index of the host.
        pid: The process ID in the lab's PID namespace, which is not valid outside it.
        returncode: The exit code, the negated number of the signal that killed it, or None while it runs. It is -9 if
            the lab shut down first.
        stdin, stdout, stderr: A binary file for each stream opened as PIPE, and otherwise None. The caller must close
            them.
    """

    def __init__(self, host: int, pid: int, status: int, signaller: SendSignal, pipes: dict[str, IO[bytes]]) -> None:
        self.host = host
        self.pid = pid
        self.returncode: int | None = None
        self.stdin = pipes.get("stdin")
        self.stdout = pipes.get("stdout")
        self.stderr = pipes.get("stderr")
        self._status: int | None = status
        self._send = signaller

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when the program exits. `poll` closes it after the exit."""
        assert self._status is not None, "the program has ended"
        return self._status

    def poll(self) -> int | None:
        """Return the exit code, or None if the program is still running."""
        return self._read_status(0.0)

    def wait(self, timeout_s: float | None = None) -> int:
        """Wait for the program and return its exit code. Raise `ClusterError` after `timeout_s`."""
        code = self._read_status(timeout_s)
        if code is None:
            raise ClusterError(
                f"A program on {host_name(self.host)} did not exit in time.",
                field="timeout_s",
                found=f"still running after {timeout_s} s",
                next_step="Wait longer, or end it with kill().",
            )
        return code

    def send_signal(self, number: int, *, group: bool = False) -> None:
        """Signal the program or its process group. Does nothing if it has exited."""
        self._send(self.pid, number, group)

    def kill(self) -> None:
        """Send SIGKILL to the program's process group."""
        self.send_signal(signal.SIGKILL, group=True)

    def close(self) -> None:
        """Close the pipes without stopping the program."""
        for pipe in (self.stdin, self.stdout, self.stderr):
            if pipe is not None:
                with contextlib.suppress(BrokenPipeError):
                    pipe.close()

    def _read_status(self, timeout_s: float | None) -> int | None:
        if self._status is None:
            return self.returncode
        if wait([self._status], timeout_s):
            message = os.read(self._status, 64)
            self.returncode = json.loads(message) if message else -signal.SIGKILL
            os.close(self._status)
            self._status = None
        return self.returncode

    def __del__(self) -> None:
        if self._status is not None:
            os.close(self._status)


@dataclass
class Streams:
    """The file descriptors needed to start one program.

    Args:
        theirs: The program's stdin, stdout, stderr and status pipe. Those opened here are closed once it has started.
        ours: The caller's pipe ends by name, including "status". They are closed unless `keep` was called.
    """

    theirs: list[int] = field(default_factory=list)
    ours: dict[str, int] = field(default_factory=dict)
    opened: list[int] = field(default_factory=list)

    def keep(self) -> tuple[int, dict[str, IO[bytes]]]:
        """Transfer ownership of the status descriptor and the pipe ends to the caller, after a successful start."""
        ends, self.ours = self.ours, {}
        status = ends.pop("status")
        return status, {name: os.fdopen(end, "wb" if name == "stdin" else "rb") for name, end in ends.items()}

    def add(self, name: str, stream: Stream) -> None:
        """Set up the stream `name`, interpreting `stream` as `subprocess.Popen` does."""
        if stream == subprocess.PIPE:
            self._add_pipe(name)
        elif stream == subprocess.STDOUT:
            self.theirs.append(self.theirs[1])
        elif stream == subprocess.DEVNULL or (stream is None and name == "stdin"):
            self._add_owned_descriptor(os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC))
        elif stream is None:
            self.theirs.append(_INHERITED[name])
        else:
            self.theirs.append(stream if isinstance(stream, int) else stream.fileno())

    def _add_pipe(self, name: str) -> None:
        reading, writing = os.pipe()
        theirs, self.ours[name] = (reading, writing) if name == "stdin" else (writing, reading)
        self._add_owned_descriptor(theirs)

    def _add_owned_descriptor(self, file: int) -> None:
        self.opened.append(file)
        self.theirs.append(file)


@contextlib.contextmanager
def open_streams(stdin: Stream, stdout: Stream, stderr: Stream) -> Iterator[Streams]:
    """Open a program's streams. On exit, close all descriptors that `Streams.keep` has not taken."""
    streams = Streams()
    try:
        streams.add("stdin", stdin)
        streams.add("stdout", stdout)
        streams.add("stderr", stderr)
        streams.add("status", subprocess.PIPE)
        yield streams
    finally:
        for file in (*streams.opened, *streams.ours.values()):
            os.close(file)
