"""The client of `ranks.zygote`, which forks children from a process that has finished its imports."""

from __future__ import annotations

import ctypes
import os
import pickle
import signal
import socket
import subprocess
import threading
from collections.abc import Sequence
from dataclasses import replace
from multiprocessing.connection import wait
from typing import IO, Any

from ranks.commands import Command, parse_command
from ranks.lifeline import die_with_parent
from ranks.pidfd import pidfd_open

_PR_SET_CHILD_SUBREAPER = 36
_OUTPUT = (1, 2)


class Child:
    """A `Popen`-like handle for a child process that `subprocess` did not start."""

    def __init__(self, pid: int, args: Sequence[str]) -> None:
        self.pid = pid
        self.args = args
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """Return the exit code, or None while running. It is negative for a signal, and 0 if reaped elsewhere."""
        if self.returncode is None:
            try:
                ended, status = os.waitpid(self.pid, os.WNOHANG)
            except ChildProcessError:
                ended, status = self.pid, 0
            if ended:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its exit code."""
        if self.poll() is None:
            watch = pidfd_open(self.pid)
            try:
                ended = wait([watch], timeout)
            finally:
                os.close(watch)
            if not ended:
                raise subprocess.TimeoutExpired(list(self.args), timeout or 0.0)
        code = self.poll()
        assert code is not None
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, unless it has exited."""
        if self.poll() is None:
            os.kill(self.pid, number)


class Forker:
    """The client side of the fork server's socket."""

    def __init__(self, requests: socket.socket) -> None:
        self.requests = requests
        self._lock = threading.Lock()

    def ask(self, request: object, descriptors: Sequence[int] = ()) -> int:
        """Send a request, and return the integer reply."""
        with self._lock:
            socket.send_fds(self.requests, [pickle.dumps(request)], descriptors)
            return int(self.requests.recv(64))

    def start(self, command: Command, stdin: int, stdout: int, stderr: int) -> Child:
        """Run a command as a child of this process."""
        _adopt_orphans(True)
        try:
            pid = self.ask(command, (stdin, stdout, stderr))
        finally:
            _adopt_orphans(False)
        return Child(pid, command.words)


def start_fork_server(command: Command) -> Command | None:
    """Fork a server from which this process's elastic launches fork their workers.

    Returns:
        The command, in this process. In a worker: what that is to run. None in the copy, when this process has ended.
    """
    from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler
    from torch.distributed.elastic.rendezvous import dynamic_rendezvous

    from ranks.zygote import serve

    parent = os.getpid()
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        os.setsid()
        die_with_parent(parent, signal.SIGKILL)
        ours.close()
        with open(os.devnull, "r+b", buffering=0) as nothing:
            for descriptor in (0, *_OUTPUT):
                os.dup2(nothing.fileno(), descriptor)
        return serve(theirs)
    theirs.close()
    forker, start_afresh = Forker(ours), subprocess.Popen

    def start(
        args: Sequence[str], *, env: dict[str, str], stdout: IO[Any] | None, stderr: IO[Any] | None, **_: Any
    ) -> Any:
        """Stand in for `Popen`: fork Python commands from the server, and spawn all others."""
        found = parse_command(args, os.getcwd(), env)  # noqa: PTH109
        if found is None:
            return start_afresh(args, env=env, stdout=stdout, stderr=stderr, start_new_session=True)
        output = [file.fileno() if file else usual for file, usual in zip((stdout, stderr), _OUTPUT, strict=True)]
        return forker.start(found, 0, *output)

    subprocess_handler.Popen = start  # pyright: ignore[reportAttributeAccessIssue]
    # It reads the sources of the whole stack, half a second for each log record of a launch.
    dynamic_rendezvous.get_method_name = lambda depth=2: "not looked up"
    return replace(command, starts_others=False)


def _adopt_orphans(yes: bool) -> None:
    """Set whether this process adopts its orphaned descendants (Linux: PR_SET_CHILD_SUBREAPER)."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_CHILD_SUBREAPER, int(yes), 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER) failed")
