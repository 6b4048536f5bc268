"""A folder through which a command and its workers communicate. Its contents survive a worker's crash.

spec.json        The job description, written by the command.
progress.jsonl   Progress reports and requests to change the link rate, appended by rank 0.
done-*           Created by the command when it has carried out a request.
measured.json    The measurements so far, written by rank 0 after each benchmark round or at the end.
"""

from __future__ import annotations

import contextlib
import json
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.core.errors import ClusterError
from trainingkit.core.files import write_atomic

POLL_S = 0.05
REQUEST = "request"
OnReport = Callable[..., None]
"""Receives the keyword arguments that were passed to `JobFolder.report`."""


@dataclass(frozen=True)
class JobFolder:
    """The folder through which a command exchanges files with its workers."""

    path: Path

    @property
    def spec(self) -> Path:
        """The job description file."""
        return self.path / "spec.json"

    @property
    def progress(self) -> Path:
        """The file of rank 0's progress reports."""
        return self.path / "progress.jsonl"

    @property
    def measured(self) -> Path:
        """The file of rank 0's measurements so far."""
        return self.path / "measured.json"

    def save_measurements(self, measured: str) -> None:
        """Save the measurements so far."""
        write_atomic(self.measured, measured)

    def report(self, **line: Any) -> None:
        """Append a line of progress."""
        with open(self.progress, "a", encoding="utf-8") as handle:
            handle.write(json.dumps(line) + "\n")

    def reports(self, start: int) -> tuple[list[dict[str, Any]], int]:
        """Return the complete reports from byte offset `start`, and the offset at which to continue."""
        if not self.progress.exists():
            return [], start
        data = self.progress.read_bytes()[start:]
        complete = data[: data.rfind(b"\n") + 1]
        return [json.loads(line) for line in complete.splitlines()], start + len(complete)

    def request_rate(self, rate: str, *, timeout_s: float) -> None:
        """Ask the command to change the rate of all links, and wait. Raise `ClusterError` on timeout."""
        name = f"done-{uuid.uuid4().hex}"
        self.report(request=name, rate=rate)
        end = time.monotonic() + timeout_s
        while not (self.path / name).exists():
            if time.monotonic() > end:
                raise ClusterError(
                    f"The links were not set to {rate} within {timeout_s:.0f} s.",
                    field="netlab",
                    next_step="Check that the benchmark command is still running, or start it again.",
                )
            time.sleep(POLL_S)

    def fulfill(self, request: str) -> None:
        """Mark a request as completed."""
        (self.path / request).touch()

    def follow(self, on_report: OnReport, is_over: Callable[[], bool]) -> None:
        """Forward rank 0's reports until the job ends."""
        offset = 0
        has_ended = False
        while not has_ended:
            has_ended = is_over()  # It is asked before reading, so that the last reports are not missed.
            lines, offset = self.reports(offset)
            for line in lines:
                on_report(**line)
            if not has_ended:
                time.sleep(POLL_S)

    @contextlib.contextmanager
    def followed(self, on_report: OnReport) -> Iterator[None]:
        """Forward reports from a background thread, because a `WorkerPool` needs the main thread for signals."""
        over = threading.Event()
        thread = threading.Thread(target=self.follow, args=(on_report, over.is_set), name="progress", daemon=True)
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join()


@contextlib.contextmanager
def job_folder(spec: str) -> Iterator[JobFolder]:
    """Create a temporary job folder that contains the job description."""
    with tempfile.TemporaryDirectory(prefix="trainingkit-job-") as name:
        folder = JobFolder(Path(name))
        folder.spec.write_text(spec, encoding="utf-8")
        yield folder
