"""The list of GPU checks, the sizes of their workloads, and the JSON report of their outcomes."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel

from trainingkit.bench.result import utc_now, write_output
from trainingkit.cluster.machine import NUMERIC_PACKAGES, describe_machine, describe_versions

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
    """

    time_share: int
    ranks: int = 1
    min_gpus: int = 1
    shares_gpu: bool = False


CHECKS = {
    "devices": CheckSpec(2),
    "training": CheckSpec(3),
    "precision": CheckSpec(2),
    "kernels": CheckSpec(5),
    "bandwidth": CheckSpec(2),
    "int8": CheckSpec(2),
    "steps": CheckSpec(4, ranks=2, shares_gpu=True),
    "memory": CheckSpec(2),
    "shortage": CheckSpec(2),
    "resume": CheckSpec(3, ranks=2),
    "sharding": CheckSpec(2, ranks=2, min_gpus=2),
    "compile": CheckSpec(8),
    "scripts": CheckSpec(8),
    "finetune": CheckSpec(6),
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
            date=utc_now(),
            machine=describe_machine(),
            versions=describe_versions((*NUMERIC_PACKAGES, "triton")),
            environment={name: os.environ[name] for name in VARIABLES if name in os.environ},
            checks={name: CheckResult(status="not run") for name in names},
        )

    def write(self, path: Path | None) -> None:
        """Write the report to `path` atomically, unless `path` is None. Raise `ConfigError` on failure."""
        if path is not None:
            text = self.model_dump_json(indent=1) + "\n"
            write_output(path, text, problem="The report cannot be written", option="--json FILE")
