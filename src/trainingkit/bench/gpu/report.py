"""The JSON report of the GPU checks."""

from __future__ import annotations

import datetime
import os
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel

from trainingkit.cluster.machine import VERSIONED, describe_machine, describe_versions
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import write_atomic

VARIABLES = ("CUDA_VISIBLE_DEVICES", "NCCL_SOCKET_IFNAME", "NCCL_P2P_DISABLE", "PYTORCH_ALLOC_CONF", "CC")
"""The only environment variables that the report includes, because it is meant to be shared."""


class CheckResult(BaseModel):
    """The outcome of one check.

    Attributes:
        details: Its measurements. NaN and Inf are stored as null.
        output: The end of each rank's stdout and stderr.
    """

    status: Literal["passed", "failed", "skipped", "not run"]
    summary: str = ""
    seconds: float = 0.0
    details: dict[str, Any] = {}
    output: dict[str, list[str]] = {}


def make_check_result(passed: bool, summary: str, **details: Any) -> CheckResult:
    """Build the result of a check that ran to its end."""
    return CheckResult(status="passed" if passed else "failed", summary=summary, details=details)


class Report(BaseModel):
    """The machine and the result of each check."""

    command: str
    date: str
    machine: dict[str, Any]
    versions: dict[str, str]
    environment: dict[str, str]
    checks: dict[str, CheckResult]
    interrupted: bool = False

    @classmethod
    def start(cls, command: str, names: list[str]) -> Report:
        """Describe this machine, with no check run yet."""
        return cls(
            command=command,
            date=datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M UTC"),
            machine=describe_machine(),
            versions=describe_versions((*VERSIONED, "triton")),
            environment={name: os.environ[name] for name in VARIABLES if name in os.environ},
            checks={name: CheckResult(status="not run") for name in names},
        )

    def write(self, path: Path) -> None:
        """Replace the file atomically. Raise `ConfigError` if it cannot be written."""
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(path, self.model_dump_json(indent=1) + "\n")
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"The report cannot be written: {error}",
                field="--json",
                found=str(path),
                next_step="Choose a file in a writable folder.",
            ) from error
