"""The list of GPU checks, and the JSON report of their outcomes."""

from __future__ import annotations

import collections
import os
import platform
import time
from dataclasses import dataclass
from typing import Any, Literal

from pydantic import BaseModel

from trainingkit.cluster.machine import NUMERIC_PACKAGES, describe_machine, describe_versions
from trainingkit.core.units import format_bytes

OUTPUT_LINES = 120
INT4 = "all|int4(block=64)"
VARIABLES = ("CUDA_VISIBLE_DEVICES", "NCCL_SOCKET_IFNAME", "NCCL_P2P_DISABLE", "PYTORCH_ALLOC_CONF", "CC")
"""The only environment variables that the report includes, because it is meant to be shared."""


@dataclass(frozen=True)
class CheckSpec:
    """The function and the resources of one check.

    Attributes:
        time_share: Its weight when the remaining time is divided among the remaining checks.
        function: What each rank calls with its `CheckJob`, as "module:name". A check on two hosts has none.
        ranks: The number of workers, if there are that many GPUs.
        min_gpus: With fewer GPUs, the check is skipped.
        shares_gpu: Whether its workers may share one GPU if there are no more.
        streams: For a check on two hosts, its command and the size of its model.
        kills_worker: Whether it is the check of recovery, which also starts its own hosts.
    """

    time_share: int
    function: str = ""
    ranks: int = 1
    min_gpus: int = 1
    shares_gpu: bool = False
    streams: tuple[str, str] | None = None
    kills_worker: bool = False


CHECKS = {
    "devices": CheckSpec(2, "trainingkit.gpu_check.checks:check_devices"),
    "training": CheckSpec(3, "trainingkit.gpu_check.checks:check_against_cpu"),
    "precision": CheckSpec(2, "trainingkit.gpu_check.checks:check_default_precision"),
    "kernels": CheckSpec(5, "trainingkit.gpu_check.checks:check_bits"),
    "memory": CheckSpec(2, "trainingkit.gpu_check.memory_checks:check_memory"),
    "shortage": CheckSpec(2, "trainingkit.gpu_check.checks:check_shortage"),
    "resume": CheckSpec(3, "trainingkit.gpu_check.checks:check_resume", ranks=2),
    "sharding": CheckSpec(2, "trainingkit.gpu_check.checks:check_sharding", ranks=2, min_gpus=2),
    "recovery": CheckSpec(8, kills_worker=True),
    "train-21m": CheckSpec(6, streams=("train", "21M")),
    "launch-21m": CheckSpec(6, streams=("launch", "21M")),
    "train-124m": CheckSpec(8, streams=("train", "124M")),
    "launch-124m": CheckSpec(8, streams=("launch", "124M")),
}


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
            date=time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime()),
            machine=describe_machine(),
            versions=describe_versions((*NUMERIC_PACKAGES, "triton")),
            environment={name: os.environ[name] for name in VARIABLES if name in os.environ},
            checks={name: CheckResult(status="not run") for name in names},
        )

    def format_for_bug_report(self) -> list[str]:
        """Return the versions, the GPUs, the failures and the streaming figures, in a few lines."""
        versions = ", ".join(f"{name} {version}" for name, version in self.versions.items())
        lines = [versions, f"{platform.system()} {platform.release()} on {platform.machine()}"]
        if (devices := self.checks.get("devices")) and devices.details:
            facts = devices.details
            gpus = ", ".join(f"{gpu['name']} ({format_bytes(gpu['memory_bytes'])})" for gpu in facts["gpus"])
            driver = facts["driver"].partition("\n")[0]
            lines.append(f"{gpus}; CUDA {facts['cuda'] or facts['hip']}; driver {driver}")
        lines += [f"{name}={value}" for name, value in self.environment.items()]
        others = collections.defaultdict[str, list[str]](list)
        for name, check in self.checks.items():
            if check.status == "failed":
                lines.append(f"{name} FAILED: {check.summary}")
            elif check.status == "passed" and name in CHECKS and CHECKS[name].streams:
                lines.append(f"{name} passed: {check.summary}")
            else:
                others[check.status].append(name)
        return lines + [f"{status}: {', '.join(names)}" for status, names in others.items()]
