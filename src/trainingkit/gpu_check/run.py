"""Run the GPU checks in turn. Each is a separate job, because a CUDA error or a hang leaves a process unusable."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from trainingkit.core.errors import ConfigError
from trainingkit.core.status import ShowStatus, Status
from trainingkit.device import find_cuda
from trainingkit.gpu_check.recovery_check import check_recovery
from trainingkit.gpu_check.report import OUTPUT_LINES, CheckResult, CheckSpec
from trainingkit.gpu_check.streaming_checks import QUICK_SIZE, check_streaming
from trainingkit.gpu_check.worker import CheckJob
from trainingkit.launch.workers.pool import launch

WORKER = "trainingkit.gpu_check.worker"
GRACE_S = 5.0


def count_gpus() -> int:
    """Return the number of GPUs. Raise `ConfigError` if there is none."""
    cuda = find_cuda()
    if not cuda.count:
        raise ConfigError(
            "There is no GPU to check.",
            field="bench gpu",
            found=cuda.problem or "no CUDA device that PyTorch can use",
            next_step="Run this on a machine with a GPU and a CUDA build of PyTorch, and check CUDA_VISIBLE_DEVICES.",
        )
    return cuda.count


def run_checks(
    checks: Mapping[str, CheckSpec], gpus: int, limit_s: float, *, quick: bool, show: ShowStatus
) -> Iterator[tuple[str, CheckResult]]:
    """Run each check within its share of the remaining time, and yield its result."""
    deadline_s = time.monotonic() + limit_s
    shares = [spec.time_share for spec in checks.values()]
    for index, (name, spec) in enumerate(checks.items()):
        show(Status(name, index / len(checks), text=f"check {index + 1} of {len(checks)}"))
        share = spec.time_share / sum(shares[index:])
        began_s = time.monotonic()
        result = _run_check(spec, gpus, share * max(0.0, deadline_s - began_s), quick=quick)
        yield name, result.model_copy(update={"seconds": round(time.monotonic() - began_s, 1)})


def _run_check(spec: CheckSpec, gpus: int, limit_s: float, *, quick: bool) -> CheckResult:
    if gpus < spec.min_gpus:
        return CheckResult(status="skipped", summary=f"needs {spec.min_gpus} GPUs")
    if spec.kills_worker:
        return check_recovery(gpus, limit_s)
    if spec.streams is not None:
        entry, size = spec.streams
        if quick and size != "21M":  # It would repeat the smaller check.
            return CheckResult(status="skipped", summary="not part of --quick")
        return check_streaming(entry, QUICK_SIZE if quick else size, gpus, limit_s)
    with tempfile.TemporaryDirectory(prefix="trainingkit-job-") as folder:
        job = CheckJob(function=spec.function, quick=quick, folder=Path(folder), deadline_s=time.monotonic() + limit_s)
        return _launch_job(job, spec.ranks if spec.shares_gpu else min(spec.ranks, gpus), limit_s)


def _launch_job(job: CheckJob, workers: int, limit_s: float) -> CheckResult:
    ended = launch(
        ("-u", "-m", WORKER, job.model_dump_json()),
        workers=workers,
        threads=1,
        grace_s=GRACE_S,
        should_kill=lambda: time.monotonic() > job.deadline_s,
    )
    if ended.signal is not None:
        raise KeyboardInterrupt

    problems = _read_lines(job.errors_file) if job.errors_file.exists() else []
    problems += [f"rank {rank}: {how}" for rank, how in ended.crashed.items()]
    if problems:
        result = CheckResult(status="failed", summary=problems[0])
    elif job.result_file.exists():
        result = CheckResult.model_validate_json(job.result_file.read_bytes())
    else:
        summary = f"did not finish within {limit_s:.0f} s; --minutes raises the limit"
        result = CheckResult(status="failed", summary=summary)
    output = {log.stem: _read_lines(log)[-OUTPUT_LINES:] for log in sorted(job.folder.glob("rank-*.log"))}
    return result.model_copy(update={"output": output})


def _read_lines(path: Path) -> list[str]:
    return path.read_text(encoding="utf-8", errors="replace").splitlines()
