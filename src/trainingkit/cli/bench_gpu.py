"""`trainingkit bench gpu`: check this machine's GPUs, and print a report."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter, validators

from trainingkit.cli.lab_modules import INSTALL, import_lab_module
from trainingkit.cli.options import Flag
from trainingkit.cli.output import print_table, write_json_file
from trainingkit.cli.progress import progress
from trainingkit.core.choices import match_choice, nearest
from trainingkit.core.errors import ConfigError
from trainingkit.core.exitcodes import DONE, FAILED, INTERRUPTED
from trainingkit.core.logging import set_verbose

if TYPE_CHECKING:
    from trainingkit.gpu_check.report import CheckSpec, Report

DEFAULT_MINUTES = 11.0


def bench_gpu(
    *,
    only: str | None = None,
    all_: Annotated[Flag, Parameter(name="--all")] = False,
    quick: Flag = False,
    minutes: Annotated[float | None, Parameter(validator=validators.Number(gt=0, lte=24 * 60))] = None,
    json_: Annotated[Path, Parameter(name="--json")] = Path("gpu-report.json"),
) -> int:
    """Check TrainingKit on this machine's GPUs, and print a short report to paste into a bug report.

    Needs one GPU and uses up to three. Needs neither root nor a network, and aims at five minutes. Each check runs in
    its own processes, so the others continue if it fails, crashes or hangs. One kills a worker and lets its replacement
    join. Four stream between two invited hosts on loopback, under `train` and `launch`. The JSON file has all
    measurements and the workers' output.

    Examples:
      trainingkit bench gpu
      trainingkit bench gpu --only kernels,launch-21m --quick

    Exits with 1 if a check fails, and with 0 otherwise. A low speed is not a failure.

    Parameters
    ----------
    only
        Checks, separated by commas: devices, training, precision, kernels, memory, shortage, resume, sharding,
        recovery, train-21m, launch-21m, train-124m, launch-124m, and those of --all.
    all_
        Also run bandwidth, int8, steps, compile and scripts, which mainly compare speeds. They need the lab.
    quick
        Use one codec and tiny tensors. The timings are then meaningless.
    minutes
        Total time limit. A check that exceeds its share fails. Default: 11, or 22 with --all.
    json_
        Write the report to this file.
    """
    from trainingkit.gpu_check.report import Report
    from trainingkit.gpu_check.run import count_gpus, run_checks

    checks = _select_checks(only, all_)
    gpus = count_gpus()
    limit_s = 60 * (minutes or DEFAULT_MINUTES * (2 if all_ else 1))
    report = Report.start(shlex.join(["trainingkit", *sys.argv[1:]]), list(checks))

    def save() -> None:
        write_json_file(json_, report.model_dump_json(indent=1) + "\n")

    set_verbose(True)  # The report quotes the details that the checks' commands print.
    save()
    try:
        with progress() as show:
            for name, result in run_checks(checks, gpus, limit_s, quick=quick, show=show):
                report.checks[name] = result
                save()
    except KeyboardInterrupt:
        report.interrupted = True
        save()

    _print_report(report, json_)
    if report.interrupted:
        return INTERRUPTED
    return FAILED if any(check.status == "failed" for check in report.checks.values()) else DONE


def _select_checks(only: str | None, runs_all: bool) -> dict[str, CheckSpec]:
    """Return the chosen checks, in the order in which they run."""
    from trainingkit.gpu_check.report import CHECKS

    if runs_all:
        if only is not None:
            raise ConfigError("--all cannot be combined with --only.", field="--all", next_step="Remove it.")
        if not (added := _load_lab_checks()):
            raise ConfigError("--all needs the lab, which is not installed.", field="--all", next_step=INSTALL)
        return CHECKS | added
    if only is None:
        return CHECKS

    words = [word.strip() for word in only.strip(", ").split(",")]
    added = {} if all(match_choice(word, CHECKS) for word in words) else _load_lab_checks()
    checks = CHECKS | added
    chosen = set()
    for typed in words:
        name = match_choice(typed, checks)
        if name is None:
            closest = nearest(typed, checks)
            advice = f"Did you mean {closest!r}?" if closest else "Choose one of these."
            raise ConfigError(
                f"`--only` has no choice called {typed!r}.",
                field="--only",
                found=repr(typed),
                expected=f"one of {', '.join(checks)}",
                next_step=advice if added else f"{advice} The checks of --all need the lab. {INSTALL}",
            )
        chosen.add(name)
    return {name: spec for name, spec in checks.items() if name in chosen}


def _load_lab_checks() -> dict[str, CheckSpec]:
    """Return the checks that the lab adds, or none if it is not installed."""
    listing = import_lab_module("cli.gpu_checks")
    return {} if listing is None else listing.CHECKS


def _print_report(report: Report, path: Path) -> None:
    from trainingkit.report.tables import Table

    rows = tuple((name, check.status, f"{check.seconds:.0f} s", check.summary) for name, check in report.checks.items())
    print_table(Table("GPU checks", ("check", "status", "time", "result"), rows, ""))
    lines = ["To report a problem, paste these lines:", "```", *report.format_for_bug_report(), "```"]
    sys.stdout.write("\n".join([*lines, f"Report: {path}"]) + "\n")
