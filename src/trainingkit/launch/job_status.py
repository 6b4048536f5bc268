"""The state of a `launch` job in job.json, which `status`, `stop` and the report read."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from trainingkit.core.runfolder import RunFolder
from trainingkit.core.summary import MissingHost
from trainingkit.launch.json_files import read_report

JobState = Literal["starting", "training", "waiting", "finished", "stopped", "failed"]


@dataclass(frozen=True)
class JobStatus:
    """The state of a job on this host. `summary` describes its link, its traffic and its pace.

    Args:
        missing: The hosts that do not answer, or that were lost.
        total_steps: The value that `steps` will reach, if the script's framework knows it.
    """

    state: JobState
    message: str = ""
    steps: int = 0
    hosts: int | None = None
    workers: int | None = None
    summary: dict[str, str] = field(default_factory=dict)
    updated_s: float | None = None
    missing: list[MissingHost] = field(default_factory=list)
    total_steps: int | None = None

    @staticmethod
    def read(run: RunFolder) -> JobStatus | None:
        """Return the stored status, or None if the folder does not belong to such a job."""
        return read_report(JobStatus, run.job)
