"""Check TrainingKit on this machine's GPUs, and print a short report to paste into a bug report.

Needs one GPU and uses two if it can. Needs neither root nor a network, and aims at five minutes. Each check runs in its
own processes, so the others continue if it fails, crashes or hangs. Four of them stream between two invited hosts on
loopback, under `train` and `launch`. The JSON file has all measurements and the workers' output.

--all adds the comparisons of speed. The last one is a short `bench finetune`, which downloads a 270 MB model, and is
skipped without TRL or access to the Hugging Face Hub.

Examples:
  trainingkit bench gpu
  trainingkit bench gpu --only kernels,launch-21m --quick

Exits with 1 if a check fails, and with 0 otherwise. A low speed is not a failure.
"""

from __future__ import annotations

import faulthandler
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import Field

from trainingkit.cluster.worker_exit import die_with_parent
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import capture_output
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Flag, Settings, one_of
from trainingkit_lab.bench.result import Result, make_result
from trainingkit_lab.bench.suite.gpu.report import CHECKS, OUTPUT_LINES, CheckResult, Report
from trainingkit_lab.bench.suite.gpu.streaming_checks import QUICK_SIZE, check_streaming
from trainingkit_lab.bench.workers import GRACE_S, STOPPED, Worker, prepare_call

STACK_DUMP_LEAD_S = 2.0
"""How long before its deadline a worker prints its stacks, so that the report shows where it hung."""


class GpuSettings(Settings):
    """The options of `bench gpu`."""

    only: tuple[Annotated[str, one_of(CHECKS)], ...] | None = Field(default=None, min_length=1)
    """Comma-separated checks: devices, training, precision, kernels, memory, shortage, resume, sharding, train-21m,
    launch-21m, train-124m, launch-124m, and those of --all."""
    all: Flag = False
    """Also run bandwidth, int8, steps, compile, scripts and finetune. This doubles the default time limit."""
    quick: Flag = False
    """Use one codec and tiny tensors. The timings are then meaningless."""
    minutes: float = Field(default=9.0, gt=0, le=24 * 60)
    """Total time limit. A check that exceeds its share fails."""
    json_: Path | None = Path("gpu-report.json")
    """Write the report to this file."""


@dataclass(frozen=True)
class CheckJob:
    """One check, and the value of `time.monotonic` at which its workers are killed."""

    name: str
    quick: bool
    deadline_s: float


def measure(settings: GpuSettings, context: Context) -> Report:
    """Run the checks, each within a share of the time limit, and rewrite the report after each.

    Raises:
        ConfigError: If there is no GPU or the report cannot be written.
    """
    if settings.only:
        settings.refuse_unused({"all": "cannot be combined with --only"})
    minutes = settings.minutes
    if settings.all and "minutes" not in settings.model_fields_set:
        minutes *= 2
    deadline_s = time.monotonic() + 60 * minutes
    gpus = _count_gpus()
    selected = settings.only or [name for name, spec in CHECKS.items() if spec.is_default or settings.all]
    names = [name for name in CHECKS if name in selected]
    report = Report.start(context.command, names)
    if not settings.only:  # Earlier releases ran all checks by default, so programs may look any of them up.
        omitted = CheckResult(status="skipped", summary="needs --all")
        report.checks = {name: report.checks.get(name, omitted) for name in CHECKS}
    report.write(settings.json_)
    try:
        for index, name in enumerate(names):
            context.show(Status(name, index / len(names), text=f"check {index + 1} of {len(names)}"))
            share = CHECKS[name].time_share / sum(CHECKS[later].time_share for later in names[index:])
            limit_s = share * max(0.0, deadline_s - time.monotonic())
            report.checks[name] = _launch_check(name, gpus, settings.quick, limit_s)
            report.write(settings.json_)
    except KeyboardInterrupt:
        report.interrupted = True
        report.write(settings.json_)
    return report


def _count_gpus() -> int:
    from trainingkit.device import find_cuda

    cuda = find_cuda()
    if not cuda.count:
        raise ConfigError(
            "There is no GPU to check.",
            field="bench gpu",
            found=cuda.problem or "no CUDA device that PyTorch can use",
            next_step="Run this on a machine with a GPU and a CUDA build of PyTorch, and check CUDA_VISIBLE_DEVICES.",
        )
    return cuda.count


def _launch_check(name: str, gpus: int, quick: bool, limit_s: float) -> CheckResult:
    """Run a check as a separate job, because a CUDA error or a hang leaves a process unusable."""
    from trainingkit.launch.workers.pool import launch

    spec, began_s = CHECKS[name], time.monotonic()
    if gpus < spec.min_gpus:
        return CheckResult(status="skipped", summary=f"needs {spec.min_gpus} GPUs")
    if spec.streams is not None:
        entry, size = spec.streams
        if quick and size != "21M":  # It would repeat the smaller check.
            return CheckResult(status="skipped", summary="not part of --quick")
        result = check_streaming(entry, QUICK_SIZE if quick else size, gpus, limit_s)
        return result.model_copy(update={"seconds": round(time.monotonic() - began_s, 1)})
    with prepare_call(run_check, CheckJob(name, quick, began_s + limit_s)) as call:
        ended = launch(
            ("-u", *call.arguments),
            workers=spec.ranks if spec.shares_gpu else min(spec.ranks, gpus),
            threads=1,
            grace_s=GRACE_S,
            should_kill=lambda: time.monotonic() - began_s > limit_s,
        )
        if ended.signal is not None:
            raise KeyboardInterrupt
        output = {
            log.stem: log.read_text(encoding="utf-8", errors="replace").splitlines()[-OUTPUT_LINES:]
            for log in sorted(call.files.path.glob("rank-*.log"))
        }
        problems = [line["error"] for line in call.files.reports(0)[0]]
        problems += [f"rank {rank}: {how}" for rank, how in ended.crashed.items()]
        result = call.partial()
    if problems or result is None:
        timeout = f"did not finish within {limit_s:.0f} s; --minutes raises the limit"
        result = CheckResult(status="failed", summary=problems[0] if problems else timeout)
    return result.model_copy(update={"seconds": round(time.monotonic() - began_s, 1), "output": output})


def run_check(job: CheckJob, worker: Worker) -> CheckResult:
    """Run a GPU check on this rank with its output captured. An exception on any rank is reported."""
    die_with_parent()
    capture_output(worker.folder / f"rank-{worker.rank}.log", keep_stdout=False)
    faulthandler.enable()
    faulthandler.dump_traceback_later(max(1.0, job.deadline_s - time.monotonic() - STACK_DUMP_LEAD_S))
    os.environ.setdefault("NCCL_DEBUG", "WARN")
    try:
        from trainingkit_lab.bench.suite.gpu.checks import run_named_check

        return run_named_check(job.name, worker.folder, quick=job.quick)
    except Exception as error:
        first_line = str(error).strip().partition("\n")[0]
        worker.files.report(error=f"rank {worker.rank}: {type(error).__name__}: {first_line}")
        raise


def summarize(settings: GpuSettings, report: Report) -> Result:
    """Build one row per check."""
    rows = [
        {"check": name, "status": check.status, "time": f"{check.seconds:.0f} s", "result": check.summary}
        for name, check in report.checks.items()
    ]
    facts = {"title": "GPU checks"} | ({STOPPED: True} if report.interrupted else {})
    notes = ["To report a problem, paste these lines:", "```", *report.format_for_bug_report(), "```"]
    return make_result("gpu", checks=[], rows=rows, facts=facts, notes=notes)


BENCHMARK = Benchmark(
    GpuSettings,
    measure,
    summarize,
    smallest="--quick --only devices",
    passed=lambda result: all(row["status"] != "failed" for row in result.rows),
    writes_report=True,
)
