"""Run the commands that a user types as invited hosts on loopback, for the checks that need a launcher."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import psutil

from trainingkit.cluster.tunnel.invitation import INVITATION_VARIABLE
from trainingkit.core import exitcodes
from trainingkit.gpu_check.report import OUTPUT_LINES, CheckResult

INVITATION = re.compile(r"trainingkit join (\w+://\S+)\s")
POLL_S = 0.05


class JobFailed(Exception):
    """A host has exited with an error, or the time is up."""


class Host:
    """A command with its own folder and caches, which uses the GPUs with the given names and gets `variables`."""

    def __init__(self, folder: Path, gpus: Sequence[str], variables: Mapping[str, str]) -> None:
        folder.mkdir()
        self.folder = folder
        self.workers = len(gpus)
        self._log = folder.with_suffix(".log")
        self._log.touch()
        self._process: subprocess.Popen[bytes] | None = None
        self._variables = {
            "CUDA_VISIBLE_DEVICES": ",".join(gpus),
            "XDG_CACHE_HOME": f"{folder}-cache",  # The user's list of runs stays as it is.
            **variables,
        }

    @property
    def exit_code(self) -> int | None:
        """The command's exit code, or None until it has ended."""
        return self._process and self._process.poll()

    def start(self, arguments: Sequence[str], invitation: str = "") -> None:
        """Start `trainingkit ARGUMENTS`. The invitation is passed in the environment."""
        inherited = {name: value for name, value in os.environ.items() if name != INVITATION_VARIABLE}
        environment = inherited | self._variables | ({INVITATION_VARIABLE: invitation} if invitation else {})
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "trainingkit", *arguments],
                cwd=self.folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def read_output(self) -> str:
        """Return what the command has printed so far."""
        return self._log.read_text(encoding="utf-8", errors="replace")

    def read_shareable_lines(self) -> list[str]:
        """Return the output without the invitation."""
        return [line for line in self.read_output().splitlines() if "tk1://" not in line]

    def kill(self) -> None:
        """Kill the command and its workers, if they still run."""
        if self._process is None or self._process.poll() is not None:
            return
        with contextlib.suppress(psutil.Error):
            for child in psutil.Process(self._process.pid).children(recursive=True):
                with contextlib.suppress(psutil.Error):
                    child.kill()
        self._process.kill()
        self._process.wait()


def list_gpus(count: int) -> list[str]:
    """Return the names of this process's GPUs, as CUDA_VISIBLE_DEVICES takes them."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return visible.split(",")[:count] if visible else [str(index) for index in range(count)]


def run_hosts(
    arguments: Sequence[str], hosts: Sequence[Host], limit_s: float, *, exit_code: int = exitcodes.DONE
) -> None:
    """Run a command on the first host and `join` on the others, until all have ended with `exit_code`.

    Raises:
        JobFailed: If one ends otherwise, or the time is up.
    """
    deadline_s = time.monotonic() + limit_s

    def wait_for[T](condition: Callable[[], T | None]) -> T:
        while not (value := condition()):
            for host in hosts:
                if host.exit_code not in (None, exit_code):
                    raise JobFailed(f"the {host.folder.name} host exited with {host.exit_code}: {_find_error(*hosts)}")
            if time.monotonic() > deadline_s:
                raise JobFailed(f"did not finish within {limit_s:.0f} s; --minutes raises the limit")
            time.sleep(POLL_S)
        return value

    first, *others = hosts
    try:
        first.start(arguments)
        for host in others:
            invitation = wait_for(lambda: INVITATION.search(first.read_output()))[1]
            host.start(["join", "--allow-code", "--workers", str(host.workers)], invitation)
        wait_for(lambda: all(host.exit_code == exit_code for host in hosts))
    finally:
        for host in hosts:
            host.kill()


def quote_output(result: CheckResult, hosts: Sequence[Host]) -> CheckResult:
    """Add the end of each host's output to a result."""
    output = {host.folder.name: host.read_shareable_lines()[-OUTPUT_LINES:] for host in hosts}
    return result.model_copy(update={"output": output})


def _find_error(*hosts: Host) -> str:
    """Return the line that most likely names the cause of a failure."""
    lines = [line.strip() for host in hosts for line in host.read_shareable_lines() if line.strip()]
    errors = [line for line in lines if "Error: " in line or line.startswith("error: ")]
    for line in errors:
        if "CUDA" in line or "memory" in line:  # The other ranks then report only a lost connection.
            return line
    return errors[0] if errors else "".join(lines[-1:])
