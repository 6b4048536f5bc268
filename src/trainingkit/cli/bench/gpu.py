"""`trainingkit bench gpu`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed
from trainingkit.core.errors import ConfigError
from trainingkit.core.exitcodes import INTERRUPTED

if TYPE_CHECKING:
    from trainingkit.bench.suite.gpu.report import Report

MAX_MINUTES = 24 * 60


def bench_gpu(
    *,
    only: str | None = None,
    quick: Annotated[bool, Parameter(negative=())] = False,
    minutes: float = 9.0,
    json_: Annotated[Path, Parameter(name="--json")] = Path("gpu-report.json"),
) -> int:
    """Check TrainingKit on this machine's GPUs, and write one JSON file to attach to a bug report.

    Needs one GPU and uses two if it can. Needs neither root nor a network. Each check runs in its own processes, so
    the others continue if it fails, crashes or hangs. The last one is a short `bench finetune`, which downloads a
    270 MB model, and is skipped without TRL or access to the Hugging Face Hub.

    Examples:
      trainingkit bench gpu
      trainingkit bench gpu --only kernels,resume --quick

    Exits with 1 if a check fails, and with 0 otherwise. A low speed is not a failure.

    Parameters
    ----------
    only
        Checks to run, separated by commas: devices, training, kernels, bandwidth, steps, resume, sharding, finetune.
    quick
        Use one codec and tiny tensors. The timings are then meaningless.
    minutes
        Total time limit. A check that exceeds its share fails.
    json_
        Write the report to this file.
    """
    names = _select_checks(only)
    if not 0 < minutes <= MAX_MINUTES:
        raise ConfigError(
            "The time limit is out of range.",
            field="--minutes",
            found=f"{minutes:g}",
            expected=f"more than 0 and at most {MAX_MINUTES}",
            next_step="For example: --minutes 20",
        )
    from trainingkit.bench.suite.gpu.run import run
    from trainingkit.cli.progress import progress

    with progress() as show:
        report = run(names, json_, quick=quick, minutes=minutes, command=command_typed(), show=show)
    _print_report(report)
    sys.stdout.write(f"Report: {json_}\n")
    return INTERRUPTED if report.interrupted else int(any(each.status == "failed" for each in report.checks.values()))


def _select_checks(only: str | None) -> list[str]:
    from trainingkit.bench.suite.gpu.report import CHECKS

    wanted = set(CHECKS) if only is None else {name.strip().lower() for name in only.split(",")}
    if unknown := wanted - CHECKS.keys():
        raise ConfigError(
            "There is no such GPU check.",
            field="--only",
            found=", ".join(map(repr, sorted(unknown))),
            expected=", ".join(CHECKS),
            next_step="For example: --only kernels,resume",
        )
    return [name for name in CHECKS if name in wanted]


def _print_report(report: Report) -> None:
    from trainingkit.cli.output import print_table
    from trainingkit.report.tables import Table

    rows = tuple((name, each.status, f"{each.seconds:.0f} s", each.summary) for name, each in report.checks.items())
    print_table(Table("GPU checks", ("check", "status", "time", "result"), rows))
