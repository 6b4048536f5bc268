"""The worker of the parallelism benchmark: `python -m trainingkit.bench.parallel.worker FOLDER`."""

from __future__ import annotations

import contextlib
import faulthandler
import io
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import torch

from trainingkit.bench.parallel import bubble, layouts, links, memory
from trainingkit.bench.parallel.spec import Task
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.rendezvous import join
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.errors import ClusterError
from trainingkit.core.exitcodes import INTERRUPTED
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder

JOIN_S = 120.0


def main(folder: Path) -> None:
    """Run the task that the job folder describes."""
    faulthandler.enable()
    signal.signal(signal.SIGINT, lambda *_: os._exit(INTERRUPTED))  # Partial results are already saved.
    torch.set_num_threads(1)
    job = JobFolder(folder)
    task = check(Task, json.loads(job.spec.read_text(encoding="utf-8")))
    if task.part == "alone":
        with contextlib.redirect_stdout(io.StringIO()):
            job.keep(json.dumps(links.measure_alone(folder)))
        return
    joined = join(find_place(), join_s=JOIN_S, timeout_s=JOIN_S)
    if joined is None:
        raise ClusterError(
            "The benchmark worker needs a launcher.", field="RANK", next_step="trainingkit bench parallel"
        )

    def keep(measured: dict[str, Any]) -> None:
        if joined.rank == 0:
            job.keep(json.dumps(measured))

    with contextlib.redirect_stdout(io.StringIO()):  # Hide the runs' progress lines.
        if task.part == "layouts":
            keep(layouts.measure(task, folder, joined.group, keep))
        elif task.part == "links":
            links.measure(task, folder, joined.group, keep)
        else:
            keep({"memory": memory.measure, "bubble": bubble.measure}[task.part](task, folder, joined.group))


if __name__ == "__main__":
    run_and_exit(lambda: main(Path(sys.argv[1])))
