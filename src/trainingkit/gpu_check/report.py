"""The list of GPU checks, the sizes of their workloads, and the JSON report of their outcomes."""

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
    """The resources of one check.

    Attributes:
        time_share: Its weight when the remaining time is divided among the remaining checks.
        ranks: The number of workers, if there are that many GPUs.
        min_gpus: With fewer GPUs, the check is skipped.
        shares_gpu: Whether its workers may share one GPU if there are no more.
        is_default: Whether it runs without `--all`. The others mainly compare speeds, and take minutes.
        streams: For a check on two hosts, its command and the size of its model.
    """

    time_share: int
    ranks: int = 1
    min_gpus: int = 1
    shares_gpu: bool = False
    is_default: bool = True
    streams: tuple[str, str] | None = None


CHECKS = {
    "devices": CheckSpec(2),
    "training": CheckSpec(3),
    "precision": CheckSpec(2),
    "kernels": CheckSpec(5),
    "bandwidth": CheckSpec(2, is_default=False),
    "int8": CheckSpec(2, is_default=False),
    "steps": CheckSpec(4, ranks=2, shares_gpu=True, is_default=False),
    "memory": CheckSpec(2),
    "shortage": CheckSpec(2),
    "resume": CheckSpec(3, ranks=2),
    "sharding": CheckSpec(2, ranks=2, min_gpus=2),
    "train-21m": CheckSpec(6, streams=("train", "21M")),
    "launch-21m": CheckSpec(6, streams=("launch", "21M")),
    "train-124m": CheckSpec(8, streams=("train", "124M")),
    "launch-124m": CheckSpec(8, streams=("launch", "124M")),
    "compile": CheckSpec(8, is_default=False),
    "scripts": CheckSpec(8, is_default=False),
}


@dataclass(frozen=True)
class Workload:
    """The sizes that the checks use.

    Attributes:
        codecs: The codecs whose kernels are checked and timed. None selects each check's full list.
        tensor_bytes: The size of the tensor on which kernels are timed.
        layers, hidden, batch, seq_len: The decoder and the batch on which steps are timed.
        warmup_steps: Steps before the timing, in which kernels compile and "auto" measures.
        rounds: Timed trials per contender.
    """

    codecs: tuple[str, ...] | None
    tensor_bytes: int
    layers: int
    hidden: int
    batch: int
    seq_len: int
    warmup_steps: int
    rounds: int


FULL = Workload(None, 256 << 20, layers=6, hidden=512, batch=8, seq_len=256, warmup_steps=30, rounds=15)
QUICK = Workload((INT4,), 1 << 20, layers=1, hidden=64, batch=2, seq_len=16, warmup_steps=1, rounds=3)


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
            elif check.status == "passed" and CHECKS[name].streams:
                lines.append(f"{name} passed: {check.summary}")
            else:
                others[check.status].append(name)
        return lines + [f"{status}: {', '.join(names)}" for status, names in others.items()]
