"""`trainingkit report` writes the HTML report of one run or compares several, and `watch` serves it during training."""

from __future__ import annotations

import contextlib
import math
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from trainingkit.cli.options import Location, active_runs, choose_run, only_run
from trainingkit.cli.output import print_table, print_text, write_file
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import check_local_path
from trainingkit.core.logging import print_line
from trainingkit.core.output_paths import check_page_file
from trainingkit.core.runfolder import RunFolder

if TYPE_CHECKING:
    from trainingkit.report.live import LiveReport, ReportServer

DEFAULT_PORT = 8642
COMPARISON_FILE = Path("comparison.html")


def report(
    run: Location = None, *others: Location, output: Path | None = None, price_per_hour: float | None = None
) -> None:
    """Write a run's report as a single HTML file that works offline, or compare several runs.

    The report shows the loss, a breakdown of step time, the slowest rank and the settings. It also works for runs that
    are in progress, have failed or have lost files, and it lists anything that is missing.

    A comparison shows the loss against steps, time and bytes, and what each run has needed for the same loss.

    Examples:
      trainingkit report runs/stdlib-20261130-120000
      trainingkit report runs/plain runs/int4

    Parameters
    ----------
    run
        The run folder, its name or its URL. Default: the only run below the current folder.
    others
        Further runs, which are compared with the first.
    output
        The file to write. It may replace only an earlier page. Default: RUN/report.html, or comparison.html.
    price_per_hour
        The price of all machines together, in any currency. Adds the cost.
    """
    from trainingkit.report import write

    _check_price(price_per_hour)
    runs = [choose_run(path, may_be_job=True) for path in (run, *others)]
    if others:
        page = _compare(runs, output or COMPARISON_FILE, price_per_hour)
    else:
        page = write(runs[0], output, price_per_hour=price_per_hour)
    sys.stdout.write(f"The page is {page}\n")


def _compare(runs: list[RunFolder], output: Path, price_per_hour: float | None) -> Path:
    """Write the page of a comparison, print its tables, and return its path."""
    from trainingkit.report.comparison import RunComparison
    from trainingkit.report.page import list_inputs

    if repeated := [run for run in runs if runs.count(run) > 1]:
        advice = "Name each run once. To choose the page's file, use --output."
        raise ConfigError("A run is named twice.", field="RUN", found=str(repeated[0].root), next_step=advice)
    check_local_path(output, field="--output")
    check_page_file(output, "--output", [path for run in runs for path in list_inputs(run)])
    comparison = RunComparison(runs)
    write_file(output, comparison.render(price_per_hour), "--output", subject="report")
    for table in comparison.tables(price_per_hour):
        print_table(table)
    for warning in comparison.warnings():
        print_text(f"Warning: {warning}")
    return output


def _check_price(price_per_hour: float | None) -> None:
    """Raise ConfigError if a price is given that is negative or not finite."""
    if price_per_hour is not None and not 0 <= price_per_hour < math.inf:
        raise ConfigError(
            "The price is not valid.",
            field="--price-per-hour",
            found=price_per_hour,
            expected="a finite number, 0 or more",
            next_step="Pass the hourly price of all machines together, such as 2.40.",
        )


def watch(run: Path | None = None, *, port: int | None = None, price_per_hour: float | None = None) -> None:
    """Serve a run's report on 127.0.0.1 and update it during training.

    The report shows the loss, throughput, network wait, compression level and hosts. Ctrl-C stops the server and does
    not affect training. For a remote machine, forward the port: ssh -L 8642:127.0.0.1:8642 HOST

    The printed address holds a random token. Without it, other users of this machine cannot read the report.

    Example: trainingkit watch runs/finetune-20261130-120000 --price-per-hour 2.40

    Args:
        run: The run folder, or its name. Default: the only active run, or the only run below the current folder.
        port: The port to listen on. Default: 8642, or a free port if that one is in use.
        price_per_hour: The price of all machines together, in any currency. Adds the cost per million tokens.
    """
    from trainingkit.report.live import LiveReport

    _check_price(price_per_hour)
    if run is None and (active := active_runs()):
        run = only_run(active, "active").root
    with (
        _listen(LiveReport(choose_run(run, may_be_job=True), price_per_hour), port) as server,
        contextlib.suppress(KeyboardInterrupt),
    ):
        print_line(f"The live report is at {server.url} (Ctrl-C stops the server).")
        server.serve_forever()


def _listen(report: LiveReport, port: int | None) -> ReportServer:
    from trainingkit.report.live import ReportServer

    if port is None:
        with contextlib.suppress(OSError):
            return ReportServer(report, DEFAULT_PORT)
    try:
        return ReportServer(report, port or 0)
    except (OSError, OverflowError) as error:
        raise ConfigError(
            f"The port cannot be opened: {getattr(error, 'strerror', 'it is out of range')}.",
            field="--port",
            found=port,
            expected="a free port from 1024 to 65535",
            next_step="Choose another port, or omit --port.",
        ) from error
