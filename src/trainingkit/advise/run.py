"""Launch the measuring ranks on this host or in netlab, and read their results."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path

from trainingkit.advise.facts import Facts
from trainingkit.advise.rank import Request
from trainingkit.advise.worker import LOG, RECIPE
from trainingkit.cluster.jobfolder import job_folder
from trainingkit.cluster.launch import launch
from trainingkit.cluster.threads import threads_per_worker
from trainingkit.config.recipe import Recipe, resolved_text
from trainingkit.core.errors import ClusterError
from trainingkit.core.files import write_atomic
from trainingkit.core.status import Pace, Show
from trainingkit.netlab import Lab, LabSpec

WORKER = "trainingkit.advise.worker"
LAB_DEADLINE_S = 900.0
CRASH = "Fatal Python error"
"""The first words of Python's crash report."""


def on_this_host(recipe: Recipe, request: Request, *, workers: int, show: Show) -> Facts:
    """Measure with `workers` local processes. Raise ClusterError if one fails."""

    def start(folder: Path) -> None:
        threads = threads_per_worker(workers, wanted=recipe.run.threads)
        result = launch(("-m", WORKER, str(folder)), workers=workers, threads=threads, grace_s=5.0)
        if result.signal is not None:
            raise KeyboardInterrupt
        if result.crashed:
            rank, end = next(iter(result.crashed.items()))
            raise _failed(f"rank {rank}: {end}", folder, rank)

    return _ask(recipe, request, start, show)


def in_a_lab(recipe: Recipe, request: Request, spec: LabSpec, *, show: Show) -> Facts:
    """Measure on netlab hosts. Raise ClusterError if the lab cannot be created or a rank fails."""

    def start(folder: Path) -> None:
        with Lab(spec) as lab:
            result = lab.launch([sys.executable, "-m", WORKER, str(folder)], deadline_s=LAB_DEADLINE_S, check=False)
        if result.first_failed is not None:
            end = result.first_failed
            raise _failed(f"rank {end.rank}: exit code {end.code}", folder, end.rank)
        result.check()

    return _ask(recipe, request, start, show)


def _ask(recipe: Recipe, request: Request, start: Callable[[Path], None], show: Show) -> Facts:
    with job_folder(json.dumps(request.to_table())) as folder:
        write_atomic(folder.path / RECIPE, resolved_text(recipe))
        with folder.followed(Pace(show)):
            start(folder.path)
        if not folder.measured.exists():
            raise _failed("no measurements were written", folder.path, 0)
        return Facts.from_json(folder.measured.read_text(encoding="utf-8"))


def _failed(how: str, folder: Path, rank: int) -> ClusterError:
    """Return the error for a failed worker, quoting the relevant line of its log."""
    log = folder / f"{LOG}{rank}.txt"
    text = log.read_text(encoding="utf-8", errors="replace") if log.exists() else ""
    return ClusterError(
        "A measurement worker failed.",
        field="workers",
        found=f"{how}; {failure_line(text)}",
        expected="every rank to exit successfully",
        next_step="For details, run this recipe with trainingkit train --set run.steps=3. To skip measuring, pass "
        "--params 7e9 --step 2.5s --link 1gbit --ranks 8.",
    )


def failure_line(log: str) -> str:
    """Return the log's last line or, after a crash, the lines just before the stack dump."""
    before, crash, account = log.partition(CRASH)
    lines = [line.strip() for line in before.split("\n") if line.strip()]
    if crash:
        return ", ".join([*lines[-1:], crash + account.split("\n", 1)[0]])
    return lines[-1] if lines else "its log is empty"
