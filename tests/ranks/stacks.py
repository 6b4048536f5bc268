"""Make hung processes explain themselves: what each one is, where its threads are, and what it has logged."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import psutil

from ranks.polling import until

DUMP_S = 3.0
LOG_CHARS = 3000
_DUMP_START = "Fatal Python error"


def freeze(processes: Sequence[psutil.Process]) -> dict[psutil.Process, str]:
    """Stop the processes, so that none reacts to the end of another. Return their headings, children first."""
    found = []
    for process in processes:
        with contextlib.suppress(psutil.Error):
            command = " ".join(process.cmdline()[1:]).strip()
            if "console_tee" not in command:  # It must pass on the stacks of the others.
                heading = f"--- process {process.pid}, {process.name()}, {process.status()}: {command[:200]}"
                # Workers exit with their launcher, and with the tunnel's agent.
                depth = len(process.parents()) - (0.5 if "tunnel.agent" in command else 0)
                found.append((depth, process, heading))
                process.suspend()
    return {process: heading for _, process, heading in sorted(found, key=lambda each: -each[0])}


def dump_stacks(process: psutil.Process, read_stderr: Callable[[], str]) -> str:
    """Abort a frozen process, and return what Python's fault handler writes to its log or its command's stderr."""
    with contextlib.suppress(psutil.Error, OSError, TimeoutError):
        target = Path(f"/proc/{process.pid}/fd/2").readlink()

        def read() -> str:
            return target.read_text(errors="replace") if target.is_file() else read_stderr()

        start = len(read())
        is_python = "python" in process.exe()
        process.send_signal(signal.SIGABRT)
        process.resume()
        with contextlib.suppress(psutil.NoSuchProcess):
            until(lambda: process.status() == psutil.STATUS_ZOMBIE, deadline_s=DUMP_S, what="the exit")
        if is_python and target != Path("/dev/null"):
            until(lambda: _DUMP_START in read()[start:], deadline_s=DUMP_S, what="the stacks")
            return read()[start:].partition("Extension modules")[0]
    return "It has written no stack."


def read_logs(folder: Path) -> Iterator[str]:
    """Yield the end of each worker's log below a command's working folder."""
    for pattern in ("*/logs/*.log", "*/*/logs/*.log"):
        for log in sorted(folder.glob(pattern)):
            yield f"--- {log}\n{log.read_text(errors='replace')[-LOG_CHARS:]}"
