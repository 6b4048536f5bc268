"""Run each GPU check in its own processes, within a share of the time limit."""

from __future__ import annotations

import json
import time
from pathlib import Path

from trainingkit.bench.suite.gpu.report import CHECKS, CheckResult, Report
from trainingkit.core.errors import ConfigError
from trainingkit.core.status import Show, Status
from trainingkit.device import find_cuda
from trainingkit.launch.jobfolder import JobFolder, job_folder
from trainingkit.launch.pool import LaunchResult, launch

WORKER = "trainingkit.bench.suite.gpu.worker"
GRACE_S = 5.0
OUTPUT_LINES = 120


def run(names: list[str], path: Path, *, quick: bool, minutes: float, command: str, show: Show) -> Report:
    """Run the named checks, and rewrite the report at `path` after each.

    Raises:
        ConfigError: If there is no GPU or the report cannot be written.
    """
    deadline_s = time.monotonic() + 60 * minutes
    gpus = _count_gpus()
    report = Report.start(command, names)
    report.write(path)
    try:
        for index, name in enumerate(names):
            show(Status(name, index / len(names), text=f"check {index + 1} of {len(names)}"))
            share = CHECKS[name].time_share / sum(CHECKS[later].time_share for later in names[index:])
            report.checks[name] = _run_check(name, gpus, quick, share * max(0.0, deadline_s - time.monotonic()))
            report.write(path)
    except KeyboardInterrupt:
        report.interrupted = True
        report.write(path)
    return report


def _count_gpus() -> int:
    cuda = find_cuda()
    if not cuda.count:
        raise ConfigError(
            "There is no GPU to check.",
            field="bench gpu",
            found=cuda.problem or "no CUDA device that PyTorch can use",
            next_step="Run this on a machine with a GPU and a CUDA build of PyTorch, and check CUDA_VISIBLE_DEVICES.",
        )
    return cuda.count


def _run_check(name: str, gpus: int, quick: bool, limit_s: float) -> CheckResult:
    spec, began_s = CHECKS[name], time.monotonic()
    if gpus < spec.min_gpus:
        return CheckResult(status="skipped", summary=f"needs {spec.min_gpus} GPUs")
    with job_folder(json.dumps({"check": name, "quick": quick, "deadline_s": began_s + limit_s})) as folder:
        ended = launch(
            ("-u", "-m", WORKER, str(folder.path)),
            workers=spec.ranks if spec.shares_gpu else min(spec.ranks, gpus),
            threads=1,
            grace_s=GRACE_S,
            should_kill=lambda: time.monotonic() - began_s > limit_s,
        )
        if ended.signal is not None:
            raise KeyboardInterrupt
        output = {
            log.stem: log.read_text(encoding="utf-8", errors="replace").splitlines()[-OUTPUT_LINES:]
            for log in sorted(folder.path.glob("rank-*.log"))
        }
        result = _read_result(folder, ended, limit_s)
    return result.model_copy(update={"seconds": round(time.monotonic() - began_s, 1), "output": output})


def _read_result(folder: JobFolder, ended: LaunchResult, limit_s: float) -> CheckResult:
    problems = [line["error"] for line in folder.reports(0)[0]]
    problems += [f"rank {rank}: {how}" for rank, how in ended.crashed.items()]
    if not folder.measured.exists():
        problems.append(f"did not finish within {limit_s:.0f} s; --minutes raises the limit")
    if problems:
        return CheckResult(status="failed", summary=problems[0])
    return CheckResult.model_validate_json(folder.measured.read_bytes())
