"""Handles for the pool's processes: the fork server (zygote) and the workers."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any

from ranks.commands import ROOM
from ranks.forking import Forker
from ranks.pidfd import pidfd_open, pidfd_send_signal
from ranks.polling import until

START_S = 280.0
LEAVE_S = 5.0
TEARDOWN_S = 30.0
LOG_TAIL = 40
ROOM_BYTES = 8000
PRELOAD = (
    "torch.distributed.checkpoint",
    "torch.distributed.run",
    "torch.nn.parallel",
    "torch._dynamo",
    "transformers.models.llama.modeling_llama",
    "peft",
    "plotly.offline",
    "pytest",
    "hypothesis.strategies",
    "trainingkit.*",
    "ranks.compiled",
)
"""What is slow to import and often used; `.*` stands for all modules of a package."""
TRAINER_PRELOAD = (
    "transformers.trainer",
    "transformers.models.bert.modeling_bert",
    *(f"trl.trainer.{name}_trainer" for name in ("sft", "dpo", "grpo", "reward")),
)
"""What Trainer scripts import in addition."""


class Zygote(Forker):
    """Starts the fork server `ranks.zygote`, and asks it to fork workers and commands.

    Args:
        preload: modules that they find imported.
    """

    def __init__(self, preload: Sequence[str]) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        super().__init__(ours)
        one_thread = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        one_thread["TRAININGKIT_DEFAULT_THREADS"] = "1"  # A trainer chooses as it does in the test's own process.
        path = os.pathsep.join(filter(None, [str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH")]))
        other = {"PYTHONPATH": path, "PYTHONUNBUFFERED": "1", ROOM: "." * ROOM_BYTES}
        place = [str(os.getpid()), str(theirs.fileno()), "." * ROOM_BYTES]
        command = [sys.executable, "-m", "ranks.zygote", *place, *preload]
        self._process = subprocess.Popen(
            command,
            pass_fds=[theirs.fileno()],
            env=os.environ | one_thread | other,
            start_new_session=True,
        )
        theirs.close()
        ours.settimeout(START_S)
        self._ready = False

    def ask(self, request: object, descriptors: Sequence[int] = ()) -> int:
        """Send a request and return the reply. The first request waits for the server to finish its imports."""
        if not self._ready and self.requests.recv(64) != b"ready":
            raise RuntimeError(f"the workers' parent process did not start (exit code {self._process.wait()})")
        self._ready = True
        return super().ask(request, descriptors)

    def fork(self) -> Worker:
        """Fork a new worker that is ready for a job."""
        connection, theirs = Pipe()
        log = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as the worker
        try:
            pid = self.ask("worker", [theirs.fileno(), log.fileno()])
        finally:
            theirs.close()
        return Worker(pid, connection, log, self.status)

    def status(self, pid: int) -> int:
        """Reap a worker that has exited, and return its wait status."""
        return self.ask(("status", pid))

    def close(self) -> None:
        """End all workers and the zygote."""
        self.requests.close()
        try:
            self._process.wait(LEAVE_S)
        except subprocess.TimeoutExpired:
            self._process.terminate()
            self._process.wait()


@functools.cache
def shared_zygote(preload: Sequence[str]) -> Zygote:
    """Return the session's fork server, starting it on first use."""
    zygote = Zygote(preload)
    atexit.register(zygote.close)
    return zygote


class Worker:
    """A handle for a worker process, with its connection and log."""

    def __init__(self, pid: int, connection: Connection, log: Any, status: Callable[[int], int]) -> None:
        self.pid = pid
        self.connection = connection
        self._log = log
        self._log_start = 0
        self._status = status
        self._pidfd = pidfd_open(pid)

    def begin(self, job: object) -> None:
        """Send a job. A worker that died while idle raises OSError."""
        self._log_start = os.fstat(self._log.fileno()).st_size
        self.connection.send(job)

    def finished_teardown(self) -> bool:
        """Wait until the worker has cleaned up after its last job. Return False if it died or hangs instead."""
        try:
            return self.connection.poll(TEARDOWN_S) and self.connection.recv() == "idle"
        except EOFError, OSError:
            return False

    def said(self) -> str:
        """Return the last lines that the worker wrote to stdout and stderr during this job."""
        size = os.fstat(self._log.fileno()).st_size - self._log_start
        text = os.pread(self._log.fileno(), size, self._log_start).decode(errors="replace")
        return "\n".join(text.splitlines()[-LOG_TAIL:])

    def stopped(self) -> bool:
        """Return whether the process is stopped by a signal."""
        stat = Path(f"/proc/{self.pid}/stat").read_text()
        return stat.rpartition(")")[2].split()[0] == "T"

    def stacks(self, path: Path, number: signal.Signals) -> str:
        """Resume the worker, signal it to dump all thread stacks to `path`, and return them."""
        self.signal(signal.SIGCONT)
        self.signal(number)
        seen: list[int] = []

        def is_dump_complete() -> bool:
            seen.append(path.stat().st_size if path.exists() else 0)
            return len(seen) > 2 and seen[-1] > 0 and seen[-1] == seen[-3]

        with contextlib.suppress(TimeoutError):
            until(is_dump_complete, deadline_s=10.0, what="the stacks")
        return path.read_text(errors="replace") if path.exists() else ""

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process if it still exists."""
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(self._pidfd, number)

    def has_ended(self) -> bool:
        """Return whether the process has exited, without reaping it."""
        return bool(wait([self._pidfd], 0.0))

    def end(self, patience_s: float = 0.0) -> int:
        """Wait up to `patience_s` for an exit, kill the process and its children, and return its wait status."""
        wait([self._pidfd], patience_s)
        self.kill()
        return self._reap()

    def kill(self) -> None:
        """Send SIGKILL to the worker and its process group."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.signal(signal.SIGKILL)

    def _reap(self) -> int:
        """Reap the ended process and close what belongs to it."""
        wait([self._pidfd])
        self.connection.close()
        self._log.close()
        os.close(self._pidfd)
        return self._status(self.pid)
