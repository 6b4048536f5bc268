"""A handle to a program on a lab's host, similar to `subprocess.Popen`."""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
from collections.abc import Callable
from typing import IO

from trainingkit.core.errors import ClusterError
from trainingkit.netlab.plan import host_name

Signaller = Callable[[int, int, bool], None]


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

    def __init__(self, host: int, pid: int, status: int, signaller: Signaller, pipes: dict[str, IO[bytes]]) -> None:
        self.host = host
        self.pid = pid
        self.returncode: int | None = None
        self.stdin = pipes.get("stdin")
        self.stdout = pipes.get("stdout")
        self.stderr = pipes.get("stderr")
        self._status: int | None = status
        self._signaller = signaller

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when the program exits. It is closed once `poll` sees that."""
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
        self._signaller(self.pid, number, group)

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
        ready, _, _ = select.select((self._status,), (), (), timeout_s)
        if ready:
            message = os.read(self._status, 64)
            self.returncode = json.loads(message) if message else -signal.SIGKILL
            os.close(self._status)
            self._status = None
        return self.returncode

    def __del__(self) -> None:
        if self._status is not None:
            os.close(self._status)
